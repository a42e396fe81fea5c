"""Test support for the bulk channel: source and target slots, a sender process, and a fault-injecting proxy."""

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
from baftd.peers.certificate import Certificate, make_certificate
from baftd.peers.fetch import Peer
from baftd.peers.file_range import FileRange
from baftd.peers.missing import MissingChunks
from baftd.peers.server import BulkServer
from baftd.peers.timeouts import TransferTimeouts
from scripts.harness.daemon import ROOT
from tests.support.images import IMAGE_OFFSET, Slot, default_entries, make_slot

SHORT_TIMEOUTS = TransferTimeouts(idle=0.6, window=1.2, rate=1e6)
"""Short timeouts for tests of idle and slow peers."""


@dataclass
class Shard:
    """A shard in a slot file, and an empty file of the same size to fetch it into."""

    slot: Slot
    target: Path
    source_fd: int = field(init=False)
    target_fd: int = field(init=False)

    def __post_init__(self) -> None:
        self.source_fd = os.open(self.slot.path, os.O_RDWR)
        self.target_fd = os.open(self.target, os.O_RDWR | os.O_CREAT, 0o600)
        os.posix_fallocate(self.target_fd, 0, self.slot.path.stat().st_size)

    @property
    def source(self) -> FileRange:
        """Return the range to offer."""
        return FileRange(self.source_fd, IMAGE_OFFSET, self.slot.length)

    @property
    def part(self) -> FileRange:
        """Return the range to fetch into."""
        return FileRange(self.target_fd, IMAGE_OFFSET, self.slot.length)

    def missing(self) -> MissingChunks:
        """Return a tracker in which every chunk is missing."""
        return MissingChunks([length for _, length in self.slot.chunks], self.slot.digests)

    def peer(self, address: str, ticket: bytes) -> Peer:
        """Return the peer that serves this shard."""
        return Peer("node-b", address, ticket, f"the shard of rank {self.slot.rank}, step {self.slot.checkpoint.step}")

    @property
    def arrived(self) -> bool:
        """Return True if the target contains the serialized shard."""
        return os.pread(self.target_fd, self.slot.length, IMAGE_OFFSET) == self.slot.image

    def close(self) -> None:
        """Close both files."""
        os.close(self.source_fd)
        os.close(self.target_fd)


@contextmanager
def shard(directory: Path, large: int = 0) -> Iterator[Shard]:
    """Yield a shard with one tensor of `large` bytes and a few small ones."""
    made = Shard(make_slot(directory, entries=default_entries(large=large)), directory / "target")
    try:
        yield made
    finally:
        made.close()


@contextmanager
def offering(
    made: Shard,
    *,
    timeouts: TransferTimeouts | None = None,
    limiter: Callable[[int], float] | None = None,
    encrypted: bool = False,
    allowed: Callable[[str], bool] = lambda node: True,
) -> Iterator[Offering]:
    """Run a server in this process."""
    certificates = [make_certificate() for _ in range(2)] if encrypted else [None, None]
    server = BulkServer("127.0.0.1:0", timeouts=timeouts, limiter=limiter, certificate=certificates[0], allowed=allowed)
    server.start()
    try:
        yield Offering(made, server, certificates[1])
    finally:
        server.close()


@dataclass
class Offering:
    """A server, and the reasons for which its offers ended."""

    shard: Shard
    server: BulkServer
    own: Certificate | None = None
    """The certificate of the fetching node, node-a, or None without TLS."""
    ended: queue.SimpleQueue[str] = field(default_factory=queue.SimpleQueue)

    def ticket(self, to: str = "node-a", own: Certificate | None = None) -> bytes:
        """Offer the shard again and return the ticket."""
        own = own or self.own
        certificate = own.public if own is not None else b""
        return self.server.offer(self.shard.source, self.ended.put, to=to, certificate=certificate)

    def peer(self, *, wire: FaultyProxy | None = None, ticket: bytes | None = None) -> Peer:
        """Return the peer to fetch from, directly or through a proxy."""
        address = self.server.address if wire is None else wire.address
        made = self.shard.peer(address, ticket or self.ticket())
        if self.own is None:
            return made
        return replace(made, tls=tls.context(self.own, [self.server.public], server=False))


@contextmanager
def sender(made: Shard, tickets: int = 1) -> Iterator[tuple[subprocess.Popen[str], str, list[bytes]]]:
    """Start a process that offers the shard, and yield (process, address, tickets)."""
    process = subprocess.Popen(
        [sys.executable, "-m", __name__, str(made.slot.path), str(made.slot.length), str(tickets)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        address, *hex_tickets = process.stdout.readline().split()
        yield process, address, [bytes.fromhex(ticket) for ticket in hex_tickets]
    finally:
        process.stdin.close()
        process.stdout.close()
        process.kill() if process.poll() is None else None
        process.wait()


class FaultyProxy:
    """A TCP proxy at `address` that counts and corrupts the sender's data.

    Args:
        to: The sender's address.
        cuts: Bytes after which the first, second, ... connection is reset. Later connections are left intact.
        flip: Offset of a byte to corrupt in the first connection.
        freeze: Total bytes after which nothing more is forwarded.
        keep: Record the traffic in `downstream` (from the sender) and `upstream`.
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
        self.downstream = bytearray()
        self.upstream = bytearray()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._ends = threading.Event()
        self._sockets: list[socket.socket] = []
        self._acceptor = threading.Thread(target=self._accept)
        self._upstream_threads: list[threading.Thread] = []
        self._downstream_threads: list[threading.Thread] = []
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.connections = 0
        self.passed = 0
        """Bytes forwarded from the sender to the receiver."""

    def __enter__(self) -> FaultyProxy:
        self._acceptor.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._listener.close()
        # `fetch` returns without waiting for a reply to its last message, which may not have been forwarded yet.
        for thread in self._upstream_threads:
            thread.join(timeout=5)
        self._ends.set()
        for sock in self._sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self._upstream_threads + self._downstream_threads:
            thread.join()
        for sock in self._sockets:
            sock.close()

    def _accept(self) -> None:
        while True:
            try:
                near, _ = self._listener.accept()
            except OSError:  # The proxy is shutting down.
                return
            try:
                far = socket.create_connection(self._to)
            except OSError:  # The sender is no longer listening.
                near.close()
                continue
            self._sockets += [near, far]
            cut = self._cuts[self.connections] if self.connections < len(self._cuts) else None
            flip = self._flip if self.connections == 0 else None
            self.connections += 1
            self._upstream_threads.append(threading.Thread(target=self._up, args=(near, far)))
            self._downstream_threads.append(threading.Thread(target=self._down, args=(far, near, cut, flip)))
            self._upstream_threads[-1].start()
            self._downstream_threads[-1].start()

    def _up(self, near: socket.socket, far: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := near.recv(4096):
                far.sendall(data)
                self.upstream += data if self._keep else b""
            far.shutdown(socket.SHUT_WR)

    def _down(self, far: socket.socket, near: socket.socket, cut: int | None, flip: int | None) -> None:
        at = 0
        with contextlib.suppress(OSError):
            while at != cut and (data := bytearray(far.recv(1 << 20 if cut is None else min(1 << 20, cut - at)))):
                if self._freeze is not None and self.passed + len(data) > self._freeze:
                    self._ends.wait()
                    return
                if flip is not None and at <= flip < at + len(data):
                    data[flip - at] ^= 1
                near.sendall(data)
                at += len(data)
                self.passed += len(data)
                self.downstream += data if self._keep else b""
        for sock in (near, far):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.shutdown(socket.SHUT_RDWR)


def _run_sender(path: str, length: int, count: int) -> None:
    """Offer the shard `count` times, print the address and tickets, and serve until stdin closes."""
    fd = os.open(path, os.O_RDONLY)
    server = BulkServer("127.0.0.1:0")
    address = server.start()
    tickets = [server.offer(FileRange(fd, IMAGE_OFFSET, length), lambda why: None).hex() for _ in range(count)]
    print(address, *tickets, flush=True)
    sys.stdin.read()
    server.close()


if __name__ == "__main__":
    _run_sender(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
