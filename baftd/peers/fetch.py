"""Fetch a shard from another node into a local file, verifying each chunk against its digest.

Data is hashed in pieces small enough to stay in the CPU cache. A node with cores for many streams receives them
directly into the mapped file; otherwise, and with TLS, they are written from a buffer. A callback (`ChunkSink`) can
receive the data instead of a file.

Connections are added and closed as the fetch's share of the `StreamBudget` changes. A broken connection is reopened and
resumes at the first missing chunk, and a later call can resume an earlier one (`MissingChunks`).
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

import xxhash

from baftd.errors import Degraded, ProtocolError, Unreachable, VerificationFailed
from baftd.peers import tls
from baftd.peers.file_range import FileRange
from baftd.peers.frames import ABORT, HAS_ALL, REQUEST, Answer, hello
from baftd.peers.mapped import MappedHasher, map_range, resident
from baftd.peers.missing import MissingChunks, Run
from baftd.peers.streams import MIN_STREAMS, StreamBudget
from baftd.peers.timeouts import ProgressMonitor, TransferTimeouts
from baftd.peers.tls_stream import TlsStream
from baftd.settings.addresses import parse_address

__all__ = ["ChunkSink", "Peer", "fetch"]

ChunkSink: TypeAlias = Callable[[memoryview, int], None]
"""A callback that receives each verified chunk once, with its offset. It is called from several threads, and the buffer
is valid only during the call.
"""

BUFFER_BYTES = 2 << 20
"""Bytes received, hashed and written at a time. Less means more system calls, and more exceeds the CPU cache."""
BYTES_PER_CONNECTION = 32 << 20
"""A transfer has at most one connection for this many bytes."""
TICK = 0.25
"""Seconds between checks for timeouts and cancellation while waiting."""
CONNECT_TIMEOUT = 2.0
"""Connect timeout in seconds."""
RECONNECT_DELAY = 0.1
"""Seconds before reconnecting."""
_TICK = struct.pack("@ll", 0, int(TICK * 1e6))


@dataclass(frozen=True)
class Peer:
    """The source of a transfer.

    `what` describes the data in errors, such as "the shard of rank 3, step 120 of job x". `tls` comes from
    `tls.context`, or is None for an unencrypted transfer.
    """

    node: str
    address: str
    ticket: bytes
    what: str
    tls: ssl.SSLContext | None = None

    def __str__(self) -> str:
        return f"node {self.node} ({self.address})"

    @contextlib.contextmanager
    def connect(self, timeout: float) -> Iterator[socket.socket | TlsStream]:
        """Open a connection and perform the TLS handshake, if any, allowing `timeout` seconds for each.

        A receive on the connection raises `BlockingIOError` after a `TICK` without data.
        Raises `OSError`, or `ProtocolError` if the address is invalid.
        """
        try:
            sock = socket.create_connection(parse_address(self.address), timeout=timeout)
        except ValueError as error:  # The resolver also raises this for an invalid name.
            why = f"node {self.node} sent an invalid address for {self.what}: {error}."
            raise ProtocolError(why, field="address") from error
        with sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stream = TlsStream(self.tls, sock, server=False) if self.tls is not None else None
            if stream is not None:
                stream.handshake()
            sock.settimeout(None)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TICK)
            yield stream or sock


class _ConnectionLost(Exception):
    """A connection ended before its transfer was complete."""


class _Fetch:
    """The state of one `fetch` call, shared by its connections."""

    def __init__(
        self,
        peer: Peer,
        missing: MissingChunks,
        target: FileRange | ChunkSink,
        streams: StreamBudget,
        timeouts: TransferTimeouts,
        cancel: Callable[[], bool],
        progress: Callable[[int], None],
        limiter: Callable[[int], float] | None,
    ) -> None:
        self.peer = peer
        self.missing = missing
        self.target = target
        self.cancel = cancel
        self.progress = progress
        self.limiter = limiter
        self.lock = threading.Lock()
        self.timeouts = timeouts
        self.monitor = ProgressMonitor(timeouts, time.monotonic())
        self.error: BaseException | None = None
        self.last_failure = ""
        """Why the last connection failed."""
        self.received = missing.done
        """Bytes of verified chunks and of those in transit."""
        self.streams = streams
        self.connections = 1
        self.threads: list[threading.Thread] = []
        self._max_connections = -(-missing.wanted // BYTES_PER_CONNECTION)
        self.mapping: memoryview | None = None
        is_parallel = min(streams.maximum, self._max_connections) > MIN_STREAMS
        if is_parallel and isinstance(target, FileRange) and peer.tls is None:
            self.mapping = map_range(target, missing.total)

    def run_connection(self, first: Run | None = None) -> None:
        """Run the main connection, or an additional one that starts with `first`."""
        try:
            _Connection(self, first).run()
        except _ConnectionLost:  # Stopped by another connection's error.
            pass
        except BaseException as error:  # noqa: BLE001 - re-raised in the caller's thread
            with self.lock:
                self.error = self.error or error

    def grow(self) -> None:
        """Add a connection if the budget allows it. Adding one at a time keeps the server's backlog short."""
        with self.lock:
            if self.connections >= min(self._max_connections, self.streams.share) or not (run := self.missing.take()):
                return
            self.connections += 1
        thread = threading.Thread(target=self.run_connection, args=(run,), name="baftd-fetch", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # The process is at its thread limit, so the existing connections do the work.
            with self.lock:
                self._max_connections = self.connections = self.connections - 1
                self.missing.requeue(run)
        else:
            self.threads.append(thread)

    def check(self) -> None:
        """Raise if another connection has failed, the caller has canceled, or the peer has timed out."""
        if self.error is not None:
            raise _ConnectionLost
        if self.cancel():
            raise Degraded(f"fetching {self.peer.what} from {self.peer} was canceled.")
        with self.lock:
            problem = self.monitor.problem(time.monotonic(), self.streams.transfers)
        if problem:
            because = f"; the last connection {self.last_failure}" if self.last_failure else ""
            raise Unreachable(f"{self.peer} {problem} while sending {self.peer.what}{because}.")

    def record_progress(self, nbytes: int) -> None:
        with self.lock:
            now = time.monotonic()
            self.monitor.record_progress(nbytes, now)
            self.received += nbytes
        self.streams.record(nbytes, now)
        self.progress(self.received)
        self.grow()

    def throttle(self, nbytes: int) -> None:
        """Wait as long as the rate limiter requires."""
        wait = self.limiter(nbytes) if self.limiter is not None else 0.0
        if wait > 0:
            with self.lock:
                self.monitor.paused(wait)
            self.pause(wait)

    def pause(self, seconds: float) -> None:
        """Sleep, but raise as soon as the fetch has to stop."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            self.check()
            time.sleep(min(left, TICK))


class _Connection:
    """One connection of a fetch and its outstanding requests. Reconnects after a failure."""

    def __init__(self, work: _Fetch, first: Run | None) -> None:
        self._work = work
        size = BUFFER_BYTES if isinstance(work.target, FileRange) else work.missing.longest
        self._buffer = memoryview(bytearray(min(size, work.missing.total) if work.mapping is None else 1))
        self._requested: list[Run] = [first] if first else []
        """The transfer cannot complete without these runs, so its ticket stays valid while this connects."""
        self._is_additional = first is not None
        self._is_closing = False
        self._unverified = 0

    def run(self) -> None:
        """Fetch until nothing is left to request. Raise any error that ends the fetch."""
        work = self._work
        while self._requested or self._take_run():
            try:
                work.check()
                with work.peer.connect(CONNECT_TIMEOUT) as sock:
                    self._transfer(sock)
                return
            except ConnectionRefusedError as error:
                raise Unreachable(
                    f"{work.peer}, which has {work.peer.what}, refused the connection: its daemon is not running."
                ) from error
            except (_ConnectionLost, OSError) as error:
                if work.error is not None:
                    return
                if isinstance(error, ssl.SSLError) and (why := tls.permanent_failure(error)):
                    raise Unreachable(f"{work.peer}, which has {work.peer.what}, {why}.") from error
                if isinstance(error, OSError) and error.errno == errno.EFAULT:
                    raise Degraded(
                        f"{work.peer.what} cannot be written to its slot: the file was truncated, or its file system "
                        "is full.",
                        hint="Check the free space in shm_dir.",
                    ) from error
                work.last_failure = f"failed: {error}"
            finally:
                with work.lock:
                    for run in reversed(self._requested):
                        work.missing.requeue(run)
                    work.received -= self._unverified
                self._requested, self._unverified = [], 0
            work.pause(RECONNECT_DELAY)

    def _transfer(self, sock: socket.socket | TlsStream) -> None:
        sock.sendall(hello(self._work.peer.ticket))
        self._request(sock, self._requested[0])
        self._request_next(sock)  # Keep one extra request in flight so that the connection is never idle.
        self._fill(sock, self._buffer[:1], counts=False)
        if self._buffer[0] == Answer.ENCRYPTED:
            raise Unreachable(
                f"{self._work.peer}, which has {self._work.peer.what}, accepts only encrypted connections.",
                hint="Set bulk_tls to the same value on all nodes.",
            )
        if self._buffer[0] != Answer.READY:
            raise Unreachable(
                f"{self._work.peer} does not recognize the ticket for {self._work.peer.what}: it has expired.",
                hint="Retry the fetch.",
            )
        self._work.grow()
        target, mapping, starts = self._work.target, self._work.mapping, self._work.missing.starts
        while self._requested:
            run = self._requested[0]
            if not isinstance(target, FileRange):
                self._receive_chunks(sock, target)
            elif mapping is None:
                self._receive(sock, target)
            else:
                with resident(mapping[starts[run.start] : starts[run.stop]]):
                    self._receive(sock, mapping)
            self._request_next(sock)
        if self._work.missing.complete:
            with contextlib.suppress(OSError):  # The sender's offer will time out instead.
                sock.sendall(HAS_ALL)

    def _take_run(self) -> bool:
        """Take on another run. Return False if none is left, or if the fetch has too many connections."""
        work = self._work
        with work.lock:
            if self._is_additional and not self._is_closing and work.connections > work.streams.share:
                self._is_closing = True
                work.connections -= 1
            if self._is_closing or not (run := work.missing.take()):
                return False
        self._requested.append(run)
        return True

    def _request_next(self, sock: socket.socket | TlsStream) -> None:
        if self._take_run():
            self._request(sock, self._requested[-1])

    def _request(self, sock: socket.socket | TlsStream, run: Run) -> None:
        starts = self._work.missing.starts
        sock.sendall(REQUEST.pack(starts[run.start], starts[run.stop] - starts[run.start]))

    def _receive_chunks(self, sock: socket.socket | TlsStream, sink: ChunkSink) -> None:
        """Receive the oldest requested run, and pass on only verified chunks, since the sink cannot undo a write."""
        work, run = self._work, self._requested[0]
        for number in run:
            start, end = work.missing.starts[number : number + 2]
            chunk = self._buffer[: end - start]
            hasher = xxhash.xxh3_128()
            for at in range(0, len(chunk), BUFFER_BYTES):
                piece = chunk[at : at + BUFFER_BYTES]
                work.throttle(len(piece))
                self._fill(sock, piece)
                hasher.update(piece)
            self._requested[0] = range(number + 1, run.stop)
            if self._verify(number, hasher.digest()):
                sink(chunk, start)
        del self._requested[0]

    def _receive(self, sock: socket.socket | TlsStream, target: FileRange | memoryview) -> None:
        """Receive the oldest requested run into the file or its mapping."""
        work, run = self._work, self._requested[0]
        starts = work.missing.starts
        at, end, number = starts[run.start], starts[run.stop], run.start
        new_hasher = xxhash.xxh3_128 if isinstance(target, FileRange) else MappedHasher
        hasher = new_hasher()
        while at < end:
            piece = (self._buffer if isinstance(target, FileRange) else target[at:])[: min(BUFFER_BYTES, end - at)]
            work.throttle(len(piece))
            self._fill(sock, piece)
            if isinstance(target, FileRange):
                self._write(target, piece, at)
            done = 0
            while done < len(piece):
                part = piece[done : done + starts[number + 1] - at]
                hasher.update(part)
                done += len(part)
                at += len(part)
                if at == starts[number + 1]:
                    number += 1
                    self._requested[0] = range(number, run.stop)
                    self._verify(number - 1, hasher.digest())
                    hasher = new_hasher()
        del self._requested[0]

    def _verify(self, number: int, digest: bytes) -> bool:
        """Return True if a received chunk matches its digest. Otherwise queue it to be fetched again."""
        work = self._work
        length = work.missing.starts[number + 1] - work.missing.starts[number]
        self._unverified -= length
        try:
            with work.lock:
                if not (valid := work.missing.verify_chunk(number, digest)):
                    work.received -= length
        except VerificationFailed as error:
            raise VerificationFailed(f"{work.peer} sent corrupt data for {work.peer.what}: {error}") from error
        return valid

    def _fill(self, sock: socket.socket | TlsStream, piece: memoryview, *, counts: bool = True) -> None:
        """Fill `piece` from the socket. `counts` marks shard data, which counts as progress."""
        work, done = self._work, 0
        last_received = time.monotonic()
        while done < len(piece):
            work.check()
            try:
                if isinstance(sock, socket.socket):
                    got = sock.recv_into(piece[done:], 0, socket.MSG_WAITALL)
                else:
                    got = sock.recv_into(piece[done:])
            except BlockingIOError:  # The receive timed out after one tick.
                if (
                    time.monotonic() - last_received >= work.timeouts.idle / 3
                ):  # Other connections may still be progressing.
                    raise _ConnectionLost("it received no data") from None
                continue
            if got == 0:
                raise _ConnectionLost("the peer closed it")
            done += got
            last_received = time.monotonic()
            if counts:
                self._unverified += got
                work.record_progress(got)

    def _write(self, target: FileRange, piece: memoryview, at: int) -> None:
        done = 0
        try:
            while done < len(piece):
                done += os.pwrite(target.fd, piece[done:], target.offset + at + done)
        except OSError as error:
            raise Degraded(f"{self._work.peer.what} cannot be written to its slot: {error.strerror}.") from error


def fetch(
    peer: Peer,
    missing: MissingChunks,
    target: FileRange | ChunkSink,
    *,
    streams: StreamBudget | None = None,
    timeouts: TransferTimeouts | None = None,
    cancel: Callable[[], bool] = lambda: False,
    progress: Callable[[int], None] = lambda done: None,
    limiter: Callable[[int], float] | None = None,
) -> None:
    """Fetch and verify all `missing` chunks into `target`. Blocks; `target` is not valid until this returns.

    After an error, `missing` records what has arrived, so another call can resume the transfer.

    Args:
        peer: The source.
        missing: The chunks to fetch.
        target: A file range, or a callback for verified chunks.
        streams: The budget that all fetches of this node share.
        timeouts: Limits for an idle or slow peer.
        cancel: Polled; the fetch stops when it returns True.
        progress: Called with the received byte count, from several threads. It falls back when a chunk is lost.
        limiter: Called with the bytes about to be received. Returns the seconds to wait.

    Raises:
        Unreachable: The peer is down, unresponsive or too slow, or the ticket has expired.
        VerificationFailed: The data does not match its digests.
        Degraded: The fetch was canceled, or the target cannot be written.
    """
    if not missing.wanted:
        _send_end(peer, HAS_ALL)
        return
    if isinstance(target, FileRange) and missing.total > target.length:
        raise Degraded(f"{peer.what} has {missing.total} bytes, but the target holds only {target.length}.")
    streams = streams or StreamBudget(encrypted=peer.tls is not None)
    work = _Fetch(peer, missing, target, streams, timeouts or TransferTimeouts(), cancel, progress, limiter)
    with streams.transfer(time.monotonic()):
        while not missing.complete and work.error is None:  # A closing connection can leave chunks behind.
            work.run_connection()
            while work.threads:
                work.threads.pop().join()
    work.mapping = None  # An error's traceback refers to `work`.
    if work.error is not None:
        if not isinstance(work.error, Unreachable):
            _send_end(peer, ABORT)
        raise work.error


def _send_end(peer: Peer, end: bytes) -> None:
    """Tell the sender that the transfer is over. If that fails, its offer times out instead."""
    with contextlib.suppress(OSError, ProtocolError), peer.connect(1.0) as sock:
        sock.sendall(hello(peer.ticket) + end)
