"""A rank that speaks to a daemon in single messages, from within the test, which can stop at any moment of a start.

It lives in the test's process, so it does not die by itself: `leave` is what a process says that ends unfinished. One
that shall die is run as a script: it calls the methods that it reads, one a line, and writes each when it is done.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import zmq

from baft_client.snapshot.registration import wire_entry
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.recovery.salvage import boundary_chunks, boundary_digest
from baftd.checkpoint.serialization.header import plan_shard
from baftd.checkpoint.serialization.shard import DIGEST_BYTES, TensorEntry, digest_chunks, root_digest
from baftd.memory.header import NO_DIGEST, SlotHeader
from baftd.memory.slot_file import SlotFile
from baftd.system.procfs import start_time
from baftd.wire import codec
from baftd.wire.messages import (
    Ack,
    Begin,
    Committed,
    Declare,
    Declared,
    DeviceInfo,
    ErrorReply,
    Finish,
    Grant,
    Hello,
    Leave,
    Message,
    RankShard,
    Restored,
    Resume,
    ResumePlan,
    Saved,
    Seal,
    SlotShard,
    Welcome,
    WireToken,
)
from baftd.wire.messages.shard_list import ListShards, ShardList
from scripts.harness.daemon import RunDirs

T = TypeVar("T", bound=Message)

__all__ = ["Begun", "WireRank", "content_of", "image_bytes", "start_of", "tensors"]

JOB = "gpt"


def tensors(rank: int, elements: int = 5000) -> list[TensorEntry]:
    """One tensor of all ranks, cut by rows, and one of the rank alone."""
    rows = (rank * elements, (rank + 1) * elements)
    return [
        TensorEntry("w", "U8", (elements,), elements, "stable", (elements * 64,), (rows,)),
        TensorEntry(f"own.{rank}", "U8", (100,), 100),
    ]


def content_of(step: int, rank: int, length: int) -> bytes:
    """What a rank's image holds behind its header at a step."""
    return bytes((step * 31 + rank * 7 + at) % 251 for at in range(257)) * (length // 257 + 1)


@dataclass
class Begun:
    """A snapshot that has begun. `image` is what its slot holds once the copy has finished."""

    slot: int
    path: str
    header: SlotHeader
    image: bytes
    digests: bytes


class WireRank:
    """One rank of one start. Close it."""

    job = JOB

    def __init__(self, dirs: RunDirs | Path, rank: int, world: int, incarnation: str) -> None:
        """`dirs`: of the daemon, or its socket."""
        self.rank, self.world, self.incarnation = rank, world, incarnation
        self.token: WireToken | None = None
        self.plan: ResumePlan | None = None
        self.all_shards: list[RankShard] = []
        self.grants: list[Grant] = []
        self._used: list[Grant] = []
        self.committed: list[int] = []
        self.asked_to_declare = 0
        self.declared: Declared | None = None
        self.entries: list[TensorEntry] = []
        self._id = 0
        self._context = zmq.Context()
        self._socket: zmq.Socket[bytes] = self._context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.connect(f"ipc://{dirs if isinstance(dirs, Path) else dirs.socket}")

    def next_id(self) -> int:
        """Return an unused request ID."""
        self._id += 1
        return self._id

    def reconnect(self) -> None:
        """Lose the connection and its unread messages, and repeat the handshake."""
        address = self._socket.getsockopt_string(zmq.LAST_ENDPOINT)
        self._socket.close(0)
        self._socket = self._context.socket(zmq.DEALER)
        self._socket.connect(address)
        self.hello()

    def request(self, message: Message, kind: type[T], timeout: float = 20.0) -> T:
        """Send, and return the answer; an error is raised. What else comes is kept."""
        message.id = self.next_id()
        self._socket.send(codec.encode(message))
        return self.expect(kind, self._id, timeout)

    def say(self, message: Message) -> None:
        """Send what wants no answer."""
        self._socket.send(codec.encode(message))

    def expect(self, kind: type[T], id: int, timeout: float = 20.0) -> T:
        """Wait for the answer to a request."""
        deadline = time.monotonic() + timeout
        while True:
            reply = self._next(deadline, f"no {kind.__name__}")
            if isinstance(reply, ErrorReply) and (reply.id == id or (not reply.id and not reply.must_register)):
                raise codec.reply_error(reply)
            if isinstance(reply, kind) and reply.id == id:
                return reply

    def _next(self, deadline: float, what: str) -> Message:
        if not self._socket.poll(max(0, int((deadline - time.monotonic()) * 1000))):
            raise AssertionError(f"rank {self.rank}: {what} in time")
        reply: Message = codec.decode_reply(self._socket.recv_multipart())
        if isinstance(reply, Grant):
            if reply not in (*self.grants, *self._used):  # The daemon repeats grants after a reconnect.
                self.grants.append(reply)
        elif isinstance(reply, Committed) and reply.tier == "memory":
            self.committed.append(reply.step)
        elif isinstance(reply, ErrorReply) and not reply.id and reply.must_register:
            self.asked_to_declare += 1
        return reply

    # ------------------------------------------------------------ a start

    def hello(self) -> Welcome:
        """Say who this is."""
        return self.request(
            Hello(
                job=self.job, rank=self.rank, world=self.world, incarnation=self.incarnation, pid=os.getpid(),
                pid_start=start_time(os.getpid()) or 0, token=self.token, exit_wait=20.0,
            ),
            Welcome,
        )  # fmt: skip

    def resume(self, **how: bool) -> ResumePlan:
        """Take part in the rendezvous, and list all shards if the plan offers them; `hello` first."""
        self.plan = self.request(Resume(job=self.job, rank=self.rank, **how), ResumePlan)
        self.token = self.plan.token
        self.all_shards = []
        while self.plan.lists_shards and len(self.all_shards) < self.plan.world:
            message = ListShards(token=self.token, rank=self.rank, start=len(self.all_shards))
            self.all_shards += self.request(message, ShardList).shards
        return self.plan

    def restored(self, ok: bool = True, reason: str = "") -> None:
        """Say that it has loaded; answered when all have."""
        assert self.token is not None
        assert self.plan is not None
        self.request(Restored(token=self.token, rank=self.rank, step=self.plan.step, ok=ok, reason=reason), Ack)

    def declare(
        self,
        entries: Sequence[TensorEntry],
        *,
        stages: Sequence[int] = (),
        coordinates: Mapping[str, int] | None = None,
        device: DeviceInfo | None = None,
        spare_slots: int = 0,
        uncut: Sequence[int] = (),
    ) -> Declared:
        """Lay out the shard."""
        assert self.token is not None
        self.entries = list(entries)
        message = Declare(
            token=self.token,
            rank=self.rank,
            entries=[wire_entry(entry) for entry in entries],
            small_bytes=100,
            stages=list(stages),
            coordinates=dict(coordinates or {}),
            device=device,
            spare_slots=spare_slots,
            uncut=list(uncut),
        )
        self.declared = self.request(message, Declared)
        self.grants += [grant for grant in self.declared.grants if grant not in self.grants]
        return self.declared

    def snapshot(self, step: int, timeout: float = 10.0) -> None:
        """Fill the next granted slot with the state of a step and seal it."""
        self.seal(self.begin(step, timeout))

    def begin(self, step: int, timeout: float = 10.0, *, mark: bool = False) -> Begun:
        """Start a snapshot in the next granted slot. With `mark`, write all but the stable tensors for a salvage."""
        assert self.token is not None
        assert self.declared is not None
        deadline = time.monotonic() + timeout
        while not self.grants:
            self._next(deadline, "no grant")
        grant = self.grants.pop(0)
        self._used.append(grant)
        room = self.declared.small_room
        layout = plan_shard(self.entries, room, job=self.job, rank=self.rank, world=self.world)
        small = b"small state of rank %d" % self.rank
        token = FencingToken(self.token.epoch, self.token.incarnation)
        head = layout.render_header(token, step=step, updates=step, aux_length=len(small))
        length = layout.total_length(len(small))
        body = content_of(step, self.rank, length)[: length - len(head) - len(small)]
        image = head + body + small
        chunks = layout.chunks(len(small))
        digests = digest_chunks(image, chunks)
        header = SlotHeader(
            SlotState.FILLING, grant.generation, token, self.job, self.rank, self.world, step, step, length, len(small),
            layout.tree_digest, writer_pid=os.getpid(), writer_start=start_time(os.getpid()) or 0,
        )  # fmt: skip
        path = next(place.path for place in self.declared.slots if place.slot == grant.slot)
        with SlotFile.open_rw(path) as slot:
            slot.write_header(header)
            if mark:
                present = bytearray(len(digests))
                for number in boundary_chunks(layout, len(small)):
                    (offset, size), at = chunks[number], DIGEST_BYTES * number
                    slot.pwrite(image[offset : offset + size], offset)
                    present[at : at + DIGEST_BYTES] = digests[at : at + DIGEST_BYTES]
                slot.write_header(header.with_state(SlotState.FILLING, root_digest=boundary_digest(present, length)))
        self.say(Begin(token=self.token, rank=self.rank, step=step, slot=grant.slot, generation=grant.generation))
        return Begun(grant.slot, path, header, image, digests)

    def fill(self, begun: Begun, *, digests: bool = True) -> None:
        """Finish the copy and mark the slot SEALED, without telling the daemon."""
        root = root_digest(begun.digests, len(begun.image)) if digests else NO_DIGEST
        with SlotFile.open_rw(begun.path) as slot:
            slot.pwrite(begun.image, 0)
            slot.write_header(begun.header.with_state(SlotState.SEALED, root_digest=root))

    def seal(self, begun: Begun, *, digests: bool = True, busy: bool = False) -> None:
        """Finish the copy and seal the slot. A device rank sends no digests."""
        assert self.token is not None
        self.fill(begun, digests=digests)
        header = begun.header
        self.say(
            Seal(
                token=self.token, rank=self.rank, step=header.step, updates=header.updates, slot=begun.slot,
                generation=header.generation, image_length=header.image_length, small_length=header.small_length,
                digests=begun.digests if digests else b"", busy=busy,
            )
        )  # fmt: skip

    def wait_committed(self, step: int, timeout: float = 10.0) -> None:
        """Until the daemon says that all ranks' snapshots of a step are verified."""
        deadline = time.monotonic() + timeout
        while step not in self.committed:
            self._next(deadline, f"step {step} not committed")

    def wait_asked(self, timeout: float = 10.0) -> None:
        """Until the daemon has asked it to lay out anew."""
        deadline = time.monotonic() + timeout
        while not self.asked_to_declare:
            self._next(deadline, "not asked to declare")
        self.asked_to_declare = 0

    def finish(self, step: int) -> Saved:
        """Say that the rank is done; answered when all are."""
        assert self.token is not None
        return self.request(Finish(token=self.token, rank=self.rank, step=step), Saved)

    def leave(self) -> None:
        """End without finishing."""
        self.request(Leave(token=self.token, rank=self.rank, reason="the test says so"), Ack)

    def close(self) -> None:
        """Close the connection; says nothing."""
        self._socket.close(0)
        self._context.term()


@contextmanager
def start_of(dirs: RunDirs, world: int, incarnation: str, **how: bool) -> Iterator[list[WireRank]]:
    """All ranks of a start, with their restore plans: none has loaded yet. At the end connections are closed."""
    ranks = [WireRank(dirs, rank, world, incarnation) for rank in range(world)]
    try:
        for rank in ranks:
            rank.hello()
        together(ranks, lambda rank: rank.resume(**how))
        yield ranks
    finally:
        for rank in ranks:
            rank.close()


def together(ranks: Sequence[WireRank], what: object) -> list[object]:
    """Call `what(rank)` for all ranks at once; their answers come when all have asked."""
    assert callable(what)
    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(what, ranks))


def train(ranks: Sequence[WireRank], first: int, last: int) -> None:
    """Loaded, declared, and steps `first` to `last` committed, one after the other."""
    if ranks[0].declared is None:
        together(ranks, lambda rank: rank.restored())
        together(ranks, lambda rank: rank.declare(tensors(rank.rank)))
    for step in range(first, last + 1):
        for rank in ranks:
            rank.snapshot(step)
        for rank in ranks:
            rank.wait_committed(step)


def main() -> None:
    """The script. Arguments: the daemon's socket, rank, world, incarnation."""
    socket, rank, world, incarnation = sys.argv[1:]
    speaker = WireRank(Path(socket), int(rank), int(world), incarnation)
    for line in sys.stdin:
        getattr(speaker, line.strip())()
        sys.stdout.write(line)
        sys.stdout.flush()


def image_bytes(image: SlotShard) -> bytes:
    """The image in a slot, without the slot's header."""
    with open(image.path, "rb") as file:
        file.seek(image.offset)
        return file.read(image.length)
