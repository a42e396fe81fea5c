"""Both ends of the bulk channel for tests, and the wire between them: a slot that is offered, one that is filled, a
sender in a process of its own, a wire that breaks, flips bits, slows down or freezes."""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from baftd.peers import tls
from baftd.peers.fetch import Peer
from baftd.peers.missing import Missing
from baftd.peers.part import Part
from baftd.peers.patience import Patience
from baftd.peers.server import BulkServer
from scripts.harness.daemon import ROOT
from tests.support.images import IMAGE_OFFSET, Slot, default_entries, make_slot

HASTY = Patience(silent=0.6, slow=1.2, rate=1e6)
"""What tests of silence have time for."""

_SENDER = """
import os, sys
from baftd.peers.part import Part
from baftd.peers.server import BulkServer
path, length, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
fd = os.open(path, os.O_RDONLY)
server = BulkServer("127.0.0.1:0")
address = server.start()
tickets = [server.offer(Part(fd, 4096, length), lambda why: None).hex() for _ in range(count)]
print(address, *tickets, flush=True)
sys.stdin.read()
server.close()
"""


@dataclass
class Shard:
    """A shard in a slot file, and an empty file of the same size for it to be fetched into."""

    slot: Slot
    target: Path
    source_fd: int = field(init=False)
    target_fd: int = field(init=False)

    def __post_init__(self) -> None:
        self.source_fd = os.open(self.slot.path, os.O_RDWR)
        self.target_fd = os.open(self.target, os.O_RDWR | os.O_CREAT, 0o600)
        os.posix_fallocate(self.target_fd, 0, self.slot.path.stat().st_size)

    @property
    def source(self) -> Part:
        """What is offered."""
        return Part(self.source_fd, IMAGE_OFFSET, self.slot.length)

    @property
    def part(self) -> Part:
        """Where it shall go."""
        return Part(self.target_fd, IMAGE_OFFSET, self.slot.length)

    def missing(self) -> Missing:
        """All of it."""
        return Missing([length for _, length in self.slot.chunks], self.slot.digests)

    def peer(self, address: str, ticket: bytes) -> Peer:
        """Who has it."""
        return Peer("node-b", address, ticket, f"the shard of rank {self.slot.rank}, step {self.slot.checkpoint.step}")

    @property
    def arrived(self) -> bool:
        """Whether the target holds the image."""
        return os.pread(self.target_fd, self.slot.length, IMAGE_OFFSET) == self.slot.image

    def close(self) -> None:
        """Close both files."""
        os.close(self.source_fd)
        os.close(self.target_fd)


@contextmanager
def shard(directory: Path, large: int = 0) -> Iterator[Shard]:
    """A shard with `large` bytes in one tensor, beside a few small ones."""
    made = Shard(make_slot(directory, entries=default_entries(large=large)), directory / "target")
    try:
        yield made
    finally:
        made.close()


@contextmanager
def offering(
    made: Shard,
    *,
    patience: Patience | None = None,
    limiter: Callable[[int], float] | None = None,
    encrypted: bool = False,
    allowed: Callable[[str], bool] = lambda node: True,
) -> Iterator[Offering]:
    """A server in this process."""
    certificates = [tls.make_certificate() for _ in range(2)] if encrypted else [None, None]
    server = BulkServer("127.0.0.1:0", patience=patience, limiter=limiter, certificate=certificates[0], allowed=allowed)
    server.start()
    try:
        yield Offering(made, server, certificates[1])
    finally:
        server.close()


@dataclass
class Offering:
    """A server, and why its offers have ended."""

    shard: Shard
    server: BulkServer
    own: tls.Certificate | None = None
    """Of node-a, which fetches; None: nothing is encrypted."""
    ended: queue.SimpleQueue[str] = field(default_factory=queue.SimpleQueue)

    def ticket(self, to: str = "node-a", own: tls.Certificate | None = None) -> bytes:
        """A new offer of the shard."""
        own = own or self.own
        certificate = own.public if own is not None else b""
        return self.server.offer(self.shard.source, self.ended.put, to=to, certificate=certificate)

    def peer(self, *, wire: Wire | None = None, ticket: bytes | None = None) -> Peer:
        """Who has it, directly or by a wire."""
        address = self.server.address if wire is None else wire.address
        made = self.shard.peer(address, ticket or self.ticket())
        if self.own is None:
            return made
        return replace(made, tls=tls.context(self.own, [self.server.public], server=False))


@contextmanager
def sender(made: Shard, tickets: int = 1) -> Iterator[tuple[subprocess.Popen[str], str, list[bytes]]]:
    """A process that offers the shard: (process, address, tickets)."""
    process = subprocess.Popen(
        [sys.executable, "-c", _SENDER, str(made.slot.path), str(made.slot.length), str(tickets)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        address, *said = process.stdout.readline().split()
        yield process, address, [bytes.fromhex(ticket) for ticket in said]
    finally:
        process.stdin.close()
        process.stdout.close()
        process.kill() if process.poll() is None else None
        process.wait()


class Wire:
    """Stands between the two sides; others connect to `address`. Counts and harms what comes from the sending side.

    cuts: bytes after which the first, the second, ... connection breaks; the rest hold. flip: the byte of the first
    connection in which a bit is flipped. freeze: bytes of all connections after which nothing more comes through.
    keep: what went through is in `said` (by the sending side) and `heard`.
    """

    def __init__(
        self,
        to: str,
        *,
        cuts: Sequence[int] = (),
        flip: int | None = None,
        freeze: int | None = None,
        keep: bool = False,
    ) -> None:
        host, port = to.rsplit(":", 1)
        self._to = (host, int(port))
        self._cuts = list(cuts)
        self._flip = flip
        self._freeze = freeze
        self._keep = keep
        self.said = bytearray()
        self.heard = bytearray()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._ends = threading.Event()
        self._lines: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.connections = 0
        self.passed = 0
        """Bytes that the sending side has sent and the other one could receive."""

    def __enter__(self) -> Wire:
        self._threads[0].start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._ends.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        for line in self._lines:
            with contextlib.suppress(OSError):
                line.shutdown(socket.SHUT_RDWR)
        for thread in self._threads[1:]:
            thread.join()
        for line in self._lines:
            line.close()

    def _accept(self) -> None:
        while not self._ends.is_set():
            try:
                near, _ = self._listener.accept()
            except OSError:  # the end
                return
            try:
                far = socket.create_connection(self._to)
            except OSError:  # nobody listens there any more
                near.close()
                continue
            self._lines += [near, far]
            cut = self._cuts[self.connections] if self.connections < len(self._cuts) else None
            flip = self._flip if self.connections == 0 else None
            self.connections += 1
            pair = [
                threading.Thread(target=self._up, args=(near, far)),
                threading.Thread(target=self._down, args=(far, near, cut, flip)),
            ]
            for thread in pair:
                thread.start()
            self._threads += pair

    def _up(self, near: socket.socket, far: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while said := near.recv(4096):
                far.sendall(said)
                self.heard += said if self._keep else b""
            far.shutdown(socket.SHUT_WR)

    def _down(self, far: socket.socket, near: socket.socket, cut: int | None, flip: int | None) -> None:
        at = 0
        with contextlib.suppress(OSError):
            while at != cut and (said := bytearray(far.recv(1 << 20 if cut is None else min(1 << 20, cut - at)))):
                if self._freeze is not None and self.passed + len(said) > self._freeze:
                    self._ends.wait()
                    return
                if flip is not None and at <= flip < at + len(said):
                    said[flip - at] ^= 1
                near.sendall(said)
                at += len(said)
                self.passed += len(said)
                self.said += said if self._keep else b""
        for line in (near, far):
            with contextlib.suppress(OSError):
                line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                line.shutdown(socket.SHUT_RDWR)
