"""The replicas of other nodes' shards that this node stores for one job: lookup, buffer allocation and cleanup.

A replica stores only the chunks that no local slot has at the same step, so it depends on those slots. They are
retained while the step is being replicated or is the newest replicated one (`SlotTable.reason`).
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from math import inf

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardMetadata, StoredShard
from baftd.checkpoint.node.leftovers import Buffer
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.redundancy.replica_buffers import AUX_BUFFERS, NUM_BUFFERS, are_obsolete, choose_buffer
from baftd.checkpoint.redundancy.transfer_pace import Transfer
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import Degraded
from baftd.memory.arena import JobArena
from baftd.memory.copy_files import ChunkKey, ReplicaFiles, StoredReplica
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.file_range import FileRange
from baftd.wire.messages.job_reports import PlacementReport

__all__ = ["MAX_AUX_BYTES", "ChunkLocation", "LocalShard", "ReplicaStore"]

MAX_AUX_BYTES = 8 << 20
"""Maximum bytes per shard in an auxiliary-state replica, which costs a few milliseconds of CPU."""


def _stored_bytes(copy: StoredReplica) -> int:
    return sum(sum(copy.lengths[first:end]) for first, end in copy.stored_runs)


@dataclass(frozen=True)
class LocalShard:
    """A verified shard in a slot of this node."""

    shard: ShardMetadata
    slot: int


@dataclass(frozen=True)
class ChunkLocation:
    """The location of a chunk in a slot. `offset` is relative to the start of the serialized shard."""

    rank: int
    slot: int
    offset: int


@dataclass
class Placement:
    """What a node knows about the placement of one attempt's replicas, as their sender and as their holder.

    The replicators, the receiver and the status share it. Each attempt starts with a new one.
    """

    token: FencingToken | None
    measured: tuple[CheckpointId, asyncio.Task[tuple[int, int]]] | None = None
    """The newest result of `measure_capacity` for probes. All nodes must get the same, to agree on parity groups."""
    reports: dict[CheckpointId, PlacementReport] = field(default_factory=dict)
    """Where this node's shards of the replicated step are, and those of the next."""
    planned: tuple[str, ...] = ()
    """The nodes that should hold them, before any has refused."""
    sending_since: float | None = None
    """When this node began to place its shards of the running round, until it has."""
    sent: dict[CheckpointId, Transfer] = field(default_factory=dict)
    """Its first finished transfer in the newest round that had one."""
    is_expected_in_group: bool = False
    """Another node has asked it for parity since its last round began, so it must not stay left out."""
    left_out_until: float = -inf
    """Until when it asks for no seat in a parity group, because its link is slow."""
    bypasses_twin: bool = False
    """The shards go to another domain, although a node of this one holds all of their tensors."""
    problem: str = ""
    """The last `PlacementReport.problem` that was logged."""
    warnings: dict[str, str] = field(default_factory=dict)
    """The warnings, by kind, that the next trainer to send a heartbeat shows to the user."""
    failed_rounds: int = 0
    """The rounds that have failed on any node since the last complete one."""
    has_warned: bool = False
    """A lack of memory for replicas has been reported, and its end has not."""
    refused_bytes: int = 0
    """The buffers that this node has refused in this round, although they would fit beside fewer slots."""
    promised_bytes: int = 0
    """The buffers for which its ranks have been asked to give up slots."""
    review_at: float = 0.0
    """When to check again whether ranks with two slots can have a third."""


class ReplicaStore:
    """Stores one job's peer replicas. Use on the event loop, except for `parts` and the lists of chunks."""

    def __init__(self, machine: NodeStateMachine, arena: JobArena, slots: SlotFiles) -> None:
        self.files = ReplicaFiles(arena)
        self._machine = machine
        self._slots = slots
        self._replicas: dict[tuple[int, int], StoredReplica] = {(c.shard.rank, c.buffer): c for c in self.files.load()}
        self._filling: set[tuple[int, int]] = set()
        self._unfinished: dict[tuple[int, int], tuple[CheckpointId, int]] = {}
        """The checkpoint and allocated bytes of each buffer whose transfer was interrupted."""
        self._readers: Counter[tuple[int, int]] = Counter()
        self.requested_in: dict[int, int] = {}
        """Rank -> the epoch of the last attempt that asked this node to hold its replica."""
        self._placement = Placement(None)

    @property
    def placement(self) -> Placement:
        """Return the placement of the current attempt."""
        if self._placement.token != self._machine.token:
            self._placement = Placement(self._machine.token)
        return self._placement

    def __iter__(self) -> Iterator[StoredReplica]:
        """Iterate over the complete replicas, those whose local slots still exist."""
        return (copy for copy in self._replicas.values() if self._is_complete(copy))

    def _is_complete(self, copy: StoredReplica) -> bool:
        return all(self._machine.find_slot(rank, copy.shard.checkpoint) is not None for rank in copy.backing_ranks)

    @property
    def nbytes(self) -> int:
        """Return the bytes that the replicas occupy, excluding chunks shared with local slots."""
        return sum(map(_stored_bytes, self))

    def find(self, rank: int, checkpoint: CheckpointId, root: bytes, *, aux: bool = True) -> StoredReplica | None:
        """Return the replica of the shard with digest `root`. With `aux`, an auxiliary-state replica also matches."""
        for copy in self:
            shard = copy.shard
            same = (shard.rank, shard.checkpoint, shard.root_digest) == (rank, checkpoint, root)
            if same and (aux or copy.buffer not in AUX_BUFFERS):
                return copy
        return None

    def of_rank(self, rank: int) -> list[StoredReplica]:
        """Return a rank's replicas, including those whose local slots are gone."""
        return [copy for (owner, _), copy in self._replicas.items() if owner == rank]

    def buffer_sizes(self, rank: int) -> list[int]:
        """Return the bytes in each buffer that holds a replica of the rank, other than of its auxiliary state."""
        return [_stored_bytes(copy) for copy in self.of_rank(rank) if copy.buffer not in AUX_BUFFERS]

    def inventory(self, node: str) -> tuple[StoredShard, ...]:
        """Return all complete replicas as restore sources."""
        return tuple(
            StoredShard(copy.shard, ShardAddress("peer", node, {"copy": copy.buffer}))
            for copy in sorted(self, key=lambda one: (one.shard.rank, one.buffer))
        )

    # ------------------------------------------------------------------ receiving

    def reserve_buffer(self, shard: ShardMetadata, *, aux: bool = False) -> tuple[int, StoredReplica | None]:
        """Reserve a buffer for the next replica of this rank (see `choose_buffer`), invalidating its contents.

        Return the buffer's index, and the replica that it held if that has no readers. `aux` selects the
        auxiliary-state buffers. Raises `Degraded` if no buffer is available.
        """
        rank, machine = shard.rank, self._machine
        buffers = AUX_BUFFERS if aux else range(NUM_BUFFERS)
        held = {index: found for index, found in self._checkpoints_by_buffer(rank).items() if index in buffers}
        busy = [index for index in self._reserved_buffers(rank) if index in buffers]
        index = choose_buffer(held, busy, None if aux else machine.newest_replicated, machine.history, buffers)
        if index is None:
            raise Degraded(f"another replica of rank {rank} is still being received.")
        self._filling.add((rank, index))
        self._unfinished.pop((rank, index), None)
        old = self._replicas.pop((rank, index), None)
        return index, old if not self._readers[rank, index] else None

    def has_readers(self, rank: int, index: int) -> bool:
        """Return True if the file of a buffer is being read, and so must be replaced instead of overwritten."""
        return self._readers[rank, index] > 0

    def release_buffer(
        self, rank: int, index: int, copy: StoredReplica | None, *, begun: CheckpointId | None = None
    ) -> None:
        """End the reservation. `copy` is the finished replica, or None if the transfer failed.

        If it had `begun` to store a checkpoint, the next transfer reuses its pages. Freeing them could take longer than
        a transfer, and every allocation would wait for it.
        """
        key, file = (rank, index), self.files.buffer(rank, index)
        self._filling.discard(key)
        if copy is not None:
            self._replicas[key] = copy
        elif begun is not None:
            with suppress(FileNotFoundError):  # `shm_dir` was emptied
                self._unfinished[key] = begun, os.stat(file.path).st_blocks * 512
        else:
            file.remove()

    def prune(self) -> None:
        """Free obsolete replicas.

        These are replicas of ranks that now replicate elsewhere, and auxiliary-state replicas whose tensors are gone.
        """
        view = self._machine.last_view
        for (_, index), copy in list(self._replicas.items()):
            if index in AUX_BUFFERS and not self._is_complete(copy):
                self.drop(copy)
        for key, (checkpoint, _) in list(self._unfinished.items()):
            if view is not None and view.peer is not None and view.peer >= checkpoint:  # it succeeded elsewhere
                self.remove(*key)
        for rank in {rank for rank, _ in self._replicas}:
            if (
                view is None
                or self._reserved_buffers(rank)
                or not are_obsolete(self._checkpoints_by_buffer(rank).values(), view.peer)
            ):
                continue
            for index in (*range(NUM_BUFFERS), *AUX_BUFFERS):
                self.remove(rank, index)

    def idle_buffers(self) -> Iterator[Buffer]:
        """Iterate over the buffers that are not being read or written."""
        for (rank, index), (_, nbytes) in self._unfinished.items():
            yield Buffer("replica", rank, index, nbytes)
        for (rank, index), copy in self._replicas.items():
            if not self._readers[rank, index] and not self._reserved_buffers(rank):  # A transfer reuses their chunks.
                checkpoint = copy.shard.checkpoint if self._is_complete(copy) else None
                yield Buffer("replica", rank, index, _stored_bytes(copy), checkpoint, self.requested_in.get(rank, 0))

    def remove(self, rank: int, index: int) -> None:
        """Free a buffer."""
        self._unfinished.pop((rank, index), None)
        self._replicas.pop((rank, index), None)
        self.files.buffer(rank, index).remove()

    def drop(self, copy: StoredReplica) -> bool:
        """Remove a corrupt replica. Return False if it has already been replaced."""
        rank, index = copy.shard.rank, copy.buffer
        if self._replicas.get((rank, index)) is not copy:
            return False
        self.remove(rank, index)
        return True

    def _checkpoints_by_buffer(self, rank: int) -> dict[int, CheckpointId]:
        """Return buffer index -> checkpoint for a rank's replicas."""
        return {index: copy.shard.checkpoint for (owner, index), copy in self._replicas.items() if owner == rank}

    def _reserved_buffers(self, rank: int) -> list[int]:
        return [index for owner, index in self._filling if owner == rank]

    # ------------------------------------------------------------------ chunks in local slots

    def local_shards(self, checkpoint: CheckpointId) -> list[LocalShard]:
        """Return the verified shards of a checkpoint in this node's slots."""
        held = [self._machine.find_slot(rank, checkpoint) for rank in self._machine.tables]
        return [LocalShard(slot.shard, slot.index) for slot in held if slot is not None and slot.shard is not None]

    def chunks(self, own: Sequence[LocalShard], *, tensors: bool = False) -> dict[ChunkKey, ChunkLocation]:
        """Map (digest, length) to the location of each chunk of these shards, or of their tensors only.

        Raises `FormatError`, `OSError`.
        """
        found: dict[ChunkKey, ChunkLocation] = {}
        for one in own:
            shard = one.shard
            layout = self._slots.layout_of(shard.rank, one.slot, shard.tree_digest)
            for number, chunk in enumerate(layout.chunks(shard.small_length)):
                if tensors and not layout.header_chunks <= number < layout.aux_first_chunk:
                    continue
                digest = shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]
                found[digest, chunk.length] = ChunkLocation(shard.rank, one.slot, chunk.offset)
        return found

    def large_chunks(self, own: Sequence[LocalShard]) -> list[bytes]:
        """Return the digests of the largest tensor chunks in these shards. Blocks. Raises `FormatError`, `OSError`."""
        chunks = list(self.chunks(own, tensors=True))
        largest = max((length for _, length in chunks), default=0)
        return [digest for digest, length in chunks if 2 * length >= largest]

    # ------------------------------------------------------------------ sending

    @contextmanager
    def reading(self, copy: StoredReplica) -> Iterator[None]:
        """Keep the next replica from overwriting the file of this one."""
        self._readers[copy.shard.rank, copy.buffer] += 1
        try:
            yield
        finally:
            self._readers[copy.shard.rank, copy.buffer] -= 1

    def parts(self, copy: StoredReplica, fd: int, known: Mapping[ChunkKey, ChunkLocation]) -> list[FileRange]:
        """Return the byte ranges, in the replica's file `fd` and in local slots, that make up its serialized shard.

        Raises `Degraded` if a chunk is no longer available.
        """
        parts: list[FileRange] = []
        for (digest, length), offset, is_stored in copy.chunks():
            if is_stored:
                part = FileRange(fd, offset, length)
            elif (found := known.get((digest, length))) is not None:
                part = FileRange(self._slots.get(found.rank, found.slot).fd, IMAGE_OFFSET + found.offset, length)
            else:
                raise Degraded(
                    f"the replica of rank {copy.shard.rank}, step {copy.shard.step}, depends on slots that no "
                    "longer exist."
                )
            last = parts[-1] if parts else None
            if last is not None and last.fd == part.fd and last.offset + last.length == part.offset:
                parts[-1] = replace(last, length=last.length + length)
            else:
                parts.append(part)
        return parts
