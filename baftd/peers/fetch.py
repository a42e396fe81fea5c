"""Fetch a shard from another node into a local file, verifying each chunk against its digest.

Data is hashed and written from a buffer small enough to stay in the CPU cache. The file is never mapped, because
another process could truncate it. A callback (`ChunkSink`) can receive the data instead of a file. A broken connection
is reopened and resumes at the first missing chunk, and a later call can resume an earlier one (`MissingChunks`).
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

import xxhash

from baftd import __version__
from baftd.errors import Degraded, ProtocolError, Unreachable, VerificationFailed
from baftd.peers import tls
from baftd.peers.file_range import FileRange
from baftd.peers.frames import ABORT, HAS_ALL, REQUEST, Answer, hello
from baftd.peers.missing import MissingChunks, Run
from baftd.peers.timeouts import ProgressMonitor, TransferTimeouts
from baftd.settings.addresses import parse_address

__all__ = ["ChunkSink", "Peer", "fetch"]

ChunkSink: TypeAlias = Callable[[memoryview, int], None]
"""A callback that receives each verified chunk once, with its offset. It is called from several threads, and the buffer
is valid only during the call.
"""

BUFFER_BYTES = 2 << 20
"""Bytes received, hashed and written at a time. Less means more system calls, and more exceeds the CPU cache."""
CONNECTIONS = 2
"""Connections per shard."""
SINGLE_CONNECTION_BYTES = 32 << 20
"""Transfers up to this many bytes use a single connection."""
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

    def connect(self, timeout: float) -> socket.socket:
        """Open a connection and perform the TLS handshake, if any, allowing `timeout` seconds for each.

        Raises `OSError`, or `ProtocolError` if the address is invalid.
        """
        try:
            sock = socket.create_connection(parse_address(self.address), timeout=timeout)
        except ValueError as error:  # The resolver also raises this for an invalid name.
            why = f"node {self.node} sent an invalid address for {self.what}: {error}."
            raise ProtocolError(why, field="address") from error
        if self.tls is None:
            return sock
        return self.tls.wrap_socket(sock)  # Closes the socket on failure.


class _ConnectionLost(Exception):
    """A connection ended before its transfer was complete."""


class _Fetch:
    """The state of one `fetch` call, shared by its connections."""

    def __init__(
        self,
        peer: Peer,
        missing: MissingChunks,
        target: FileRange | ChunkSink,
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

    def check(self) -> None:
        """Raise if another connection has failed, the caller has canceled, or the peer has timed out."""
        if self.error is not None:
            raise _ConnectionLost
        if self.cancel():
            raise Degraded(f"fetching {self.peer.what} from {self.peer} was canceled.")
        with self.lock:
            problem = self.monitor.problem(time.monotonic())
        if problem:
            because = f"; the last connection {self.last_failure}" if self.last_failure else ""
            raise Unreachable(f"{self.peer} {problem} while sending {self.peer.what}{because}.")

    def record_progress(self, nbytes: int) -> None:
        with self.lock:
            self.monitor.record_progress(nbytes, time.monotonic())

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

    def next_run(self) -> Run | None:
        with self.lock:
            return self.missing.take()

    def verify_chunk(self, number: int, digest: bytes) -> bool:
        """Return True if a received chunk matches its digest. Otherwise queue it to be fetched again."""
        try:
            with self.lock:
                valid = self.missing.verify_chunk(number, digest)
                done = self.missing.done
        except VerificationFailed as error:
            raise VerificationFailed(f"{self.peer} sent corrupt data for {self.peer.what}: {error}") from error
        if valid:
            self.progress(done)
        return valid


class _Connection:
    """One connection of a fetch and its outstanding requests. Reconnects after a failure."""

    def __init__(self, work: _Fetch) -> None:
        self._work = work
        size = BUFFER_BYTES if isinstance(work.target, FileRange) else work.missing.longest
        self._buffer = memoryview(bytearray(min(size, max(1, work.missing.total))))
        self._requested: list[Run] = []

    def run(self) -> None:
        """Fetch until nothing is left to request. Raise any error that ends the fetch."""
        work = self._work
        while True:
            work.check()
            try:
                with work.peer.connect(CONNECT_TIMEOUT) as sock:
                    self._transfer(sock)
                return
            except ConnectionRefusedError as error:
                raise Unreachable(
                    f"{work.peer}, which has {work.peer.what}, refused the connection: its daemon is not running."
                ) from error
            except (_ConnectionLost, OSError) as error:
                if isinstance(error, ssl.SSLError) and (why := tls.permanent_failure(error)):
                    raise Unreachable(f"{work.peer}, which has {work.peer.what}, {why}.") from error
                work.last_failure = f"failed: {error}"
            finally:
                with work.lock:
                    for run in reversed(self._requested):
                        work.missing.requeue(run)
                self._requested.clear()
            work.pause(RECONNECT_DELAY)

    def _transfer(self, sock: socket.socket) -> None:
        if self._work.peer.tls is None:
            sock.settimeout(None)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TICK)
        else:
            sock.settimeout(TICK)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(hello(self._work.peer.ticket))
        self._request_next(sock)
        self._request_next(sock)  # Keep one extra request in flight so that the connection is never idle.
        if not self._requested:
            return  # Other connections took all the work.
        self._fill(sock, self._buffer[:1], counts=False)
        if self._buffer[0] == Answer.ENCRYPTED:
            raise Unreachable(
                f"{self._work.peer}, which has {self._work.peer.what}, accepts only encrypted connections.",
                hint="Set bulk_tls to the same value on all nodes.",
            )
        if self._buffer[0] == Answer.OTHER_VERSION:
            raise Unreachable(
                f"{self._work.peer} does not support the bulk protocol of baftd {__version__}.",
                hint="Run one version on all nodes; `baftd status` lists their versions.",
            )
        if self._buffer[0] != Answer.READY:
            raise Unreachable(
                f"{self._work.peer} does not recognize the ticket for {self._work.peer.what}: it has expired.",
                hint="Retry the fetch.",
            )
        target = self._work.target
        while self._requested:
            if isinstance(target, FileRange):
                self._receive(sock, target)
            else:
                self._receive_chunks(sock, target)
            self._request_next(sock)
        if self._work.missing.complete:
            with contextlib.suppress(OSError):  # The sender's offer will time out instead.
                sock.sendall(HAS_ALL)

    def _request_next(self, sock: socket.socket) -> None:
        run = self._work.next_run()
        if run is not None:
            self._requested.append(run)
            starts = self._work.missing.starts
            sock.sendall(REQUEST.pack(starts[run.start], starts[run.stop] - starts[run.start]))

    def _receive_chunks(self, sock: socket.socket, sink: ChunkSink) -> None:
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
            if work.verify_chunk(number, hasher.digest()):
                sink(chunk, start)
        del self._requested[0]

    def _receive(self, sock: socket.socket, target: FileRange) -> None:
        """Receive the oldest requested run into the file."""
        work, run = self._work, self._requested[0]
        starts = work.missing.starts
        at, end, number = starts[run.start], starts[run.stop], run.start
        hasher = xxhash.xxh3_128()
        while at < end:
            piece = self._buffer[: min(len(self._buffer), end - at)]
            work.throttle(len(piece))
            self._fill(sock, piece)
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
                    work.verify_chunk(number - 1, hasher.digest())
                    hasher.reset()
        del self._requested[0]

    def _fill(self, sock: socket.socket, piece: memoryview, *, counts: bool = True) -> None:
        """Fill `piece` from the socket. `counts` marks shard data, which counts as progress."""
        work, done = self._work, 0
        last_received = time.monotonic()
        while done < len(piece):
            work.check()
            try:
                if work.peer.tls is None:
                    got = sock.recv_into(piece[done:], 0, socket.MSG_WAITALL)
                else:
                    got = tls.receive(sock, piece[done:], TICK)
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
    connections: int = CONNECTIONS,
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
        connections: Number of concurrent connections.
        timeouts: Limits for an idle or slow peer.
        cancel: Polled; the fetch stops when it returns True.
        progress: Called with the verified byte count, from several threads and not always in order.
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
    work = _Fetch(peer, missing, target, timeouts or TransferTimeouts(), cancel, progress, limiter)

    def run() -> None:
        try:
            _Connection(work).run()
        except _ConnectionLost:  # Stopped by another connection's error.
            pass
        except BaseException as error:  # noqa: BLE001 - re-raised in the caller's thread
            with work.lock:
                work.error = work.error or error

    threads = [
        threading.Thread(target=run, name="baftd-fetch", daemon=True)
        for _ in range(1, connections if missing.wanted > SINGLE_CONNECTION_BYTES else 1)
    ]
    for thread in threads:
        thread.start()
    run()
    for thread in threads:
        thread.join()
    if work.error is not None:
        if not isinstance(work.error, Unreachable):
            _send_end(peer, ABORT)
        raise work.error


def _send_end(peer: Peer, end: bytes) -> None:
    """Tell the sender that the transfer is over. If that fails, its offer times out instead."""
    with contextlib.suppress(OSError, ProtocolError), peer.connect(1.0) as sock:
        sock.sendall(hello(peer.ticket) + end)
