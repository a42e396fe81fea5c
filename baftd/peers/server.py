"""Serve offered file ranges to the peer that presents the matching ticket.

One thread accepts connections, reads their HELLO and enforces timeouts. Each connection with a valid ticket gets its
own sender thread, which uses `sendfile`. No data passes through this process, and a truncated file ends the transfer
instead of causing a memory fault. With TLS, data is read into a buffer, and is never mapped either.

An offer ends when the peer confirms the transfer, is idle or slow for too long, or loses its authorization, or when the
offer is withdrawn. Its owner is notified after the last thread has released the file.

A ticket is bound to one peer: the holder of the certificate sent with the request or, without TLS, the first host that
presents it.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import selectors
import socket
import ssl
import struct
import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

from baftd.errors import Degraded, ProtocolError, TryAgain
from baftd.peers import tls
from baftd.peers.certificate import Certificate
from baftd.peers.file_range import FileRange, GeneratedRange
from baftd.peers.frames import (
    HAS_ALL,
    HELLO_BYTES,
    MAX_REQUEST_BYTES,
    NO_TLS,
    REQUEST,
    TICKET_BYTES,
    Answer,
    parse_hello,
)
from baftd.peers.timeouts import ProgressMonitor, TransferTimeouts
from baftd.peers.tls_stream import TlsStream
from baftd.settings.addresses import join_address, parse_address
from baftd.telemetry import get_logger
from baftd.telemetry.counters import DAEMON_COUNTERS, Counters
from baftd.telemetry.refusals import RejectionLog

__all__ = ["BulkServer", "EndCallback"]

TICK = 0.25
"""Seconds between timeout checks while there are connections or offers."""
HELLO_TIMEOUT = 5.0
"""Seconds allowed for a connection's HELLO."""
MAX_PENDING = 64
"""Maximum connections awaiting HELLO. The oldest is dropped to admit a new one."""
MAX_CONNECTIONS = 16
"""Maximum connections per transfer."""
MAX_OFFERS = 256
"""Maximum open offers per node. Each holds a descriptor and a slot."""
SEND_BYTES = 4 << 20
"""Bytes sent between checks of the pace and the rate limit."""
MAX_SEND_FACTOR, SEND_ALLOWANCE = 3, 256 << 20
"""An offer ends after sending this multiple of its size, plus an allowance for broken connections."""
_RESET = struct.pack("ii", 1, 0)
_BYTES_ACKED = struct.Struct("@120xQ")
"""`struct tcp_info`, up to `tcpi_bytes_acked`."""

EndCallback = Callable[[str], None]
"""A callback that receives why an offer ended, as a phrase that follows the peer's name, or "" on success."""


@dataclass(eq=False)
class _Offer:
    """The data behind a ticket: `parts` in sequence, with duplicated descriptors.

    `starts` holds the offset of each part, followed by the total length.
    """

    ticket: bytes
    parts: Sequence[FileRange | GeneratedRange]
    starts: Sequence[int]
    monitor: ProgressMonitor
    ended: EndCallback
    pace: Callable[[int], object]
    to: str = ""
    """The requesting node."""
    certificate: bytes = b""
    """That node's certificate, or empty without TLS."""
    host: str = ""
    """The host that first presented the ticket."""
    connections: dict[socket.socket, int] = field(default_factory=dict)
    """The acknowledged bytes of each connection, at the last check."""
    sent: int = 0
    acknowledged: int = 0
    end: str | None = None

    def record(self, now: float, *, sent: int = 0, acknowledged: int = 0) -> None:
        """Record progress. On a shared link, a send can block for longer than the idle timeout while data flows."""
        before = max(self.sent, self.acknowledged)
        self.sent += sent
        self.acknowledged += acknowledged
        self.monitor.record_progress(max(self.sent, self.acknowledged) - before, now)


@dataclass(eq=False)
class _PendingConnection:
    """A connection that has not sent a complete HELLO yet."""

    sock: socket.socket
    host: str
    since: float
    received: bytes = b""
    encrypted: TlsStream | None = None
    """The stream over `sock`, once a TLS handshake has begun."""
    handshake_done: bool = False
    """It presented a known node's certificate, or TLS is off."""
    refused: bool = False
    """It was sent a rejection and should close first. Closing from this side could discard the rejection."""

    @property
    def stream(self) -> socket.socket | TlsStream:
        """Return what carries the protocol's messages."""
        return self.encrypted or self.sock


class BulkServer:
    """Serves file ranges to peers. Call `start`, then `offer` for each transfer, then `close`. Thread-safe."""

    def __init__(
        self,
        listen: str,
        *,
        timeouts: TransferTimeouts | None = None,
        limiter: Callable[[int], float] | None = None,
        counters: Counters | None = None,
        certificate: Certificate | None = None,
        allowed: Callable[[str], bool] = lambda node: True,
    ) -> None:
        """Create the server without listening.

        Args:
            listen: "host:port". Port 0 picks a free port.
            timeouts: Limits for an idle or slow peer.
            limiter: Called with the bytes about to be sent. Returns the seconds to wait.
            counters: The daemon's counters, for `bulk_sent` and `bulk_refused`.
            certificate: This daemon's certificate. If given, only encrypted connections are accepted.
            allowed: Returns whether a node is still authorized. Called from the server's thread.
        """
        self.timeouts = timeouts or TransferTimeouts()
        self.address = ""
        """The address that peers connect to, set by `start`."""
        self._listen = listen
        self._limiter = limiter
        self.counters = counters or Counters(DAEMON_COUNTERS)
        self.certificate = certificate
        self._lock = threading.Lock()
        self._offers: dict[bytes, _Offer] = {}
        self._pending: dict[_PendingConnection, None] = {}
        self._allowed = allowed
        self._certificates: dict[str, bytes] = {}
        """The latest certificate of each node."""
        self._tls = tls.context(certificate, (), server=True) if certificate is not None else None
        self._senders: set[threading.Thread] = set()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        self._wake, self._woken = socket.socketpair()
        self._wake.setblocking(False)
        self._log = get_logger("bulk")
        self._refusals = RejectionLog(self._log)

    # ------------------------------------------------------------------ any thread

    @property
    def public(self) -> bytes:
        """Return the certificate to send to peers, or empty bytes without TLS."""
        return self.certificate.public if self.certificate is not None else b""

    def start(self) -> str:
        """Start listening and return `address`. Raise `Degraded` on failure."""
        host, port = parse_address(self._listen)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, port), family=family, backlog=128)
        except OSError as error:
            raise Degraded(
                f"other nodes cannot fetch shards from this node: cannot listen on {self._listen} ({error.strerror}).",
                hint="Set bulk_listen to an address of this node and a free port.",
            ) from error
        listener.setblocking(False)
        self._woken.setblocking(False)
        self._thread = threading.Thread(target=self._run, args=(listener,), name="baftd-bulk", daemon=True)
        self._thread.start()
        self.address = join_address(host, listener.getsockname()[1])
        return self.address

    def offer(
        self,
        parts: FileRange | Sequence[FileRange | GeneratedRange],
        ended: EndCallback,
        *,
        to: str = "",
        certificate: bytes = b"",
        pace: Callable[[int], object] = lambda nbytes: None,
    ) -> bytes:
        """Offer `parts`, concatenated, to one peer and return the ticket that it must present.

        Args:
            parts: The data. The caller may close the descriptors of file ranges once this returns.
            ended: Called once, from a server thread, when the files are no longer being read.
            to: The requesting node.
            certificate: The certificate that the node sent with its request.
            pace: Called in the sender thread with the size of each piece before it is sent.

        Raises:
            Degraded: The server is closed, or only one side uses TLS.
            TryAgain: The node has too many open offers.
            ProtocolError: The certificate is invalid.
        """
        if bool(certificate) != (self.certificate is not None):
            encrypting, other = ("this node", to or "the peer") if self.certificate is not None else (to, "this node")
            raise Degraded(
                f"{encrypting} encrypts shard transfers and {other} does not.",
                hint="Set bulk_tls to the same value on all nodes.",
            )
        ticket = secrets.token_bytes(TICKET_BYTES)
        given = (parts,) if isinstance(parts, FileRange) else parts
        starts = (0, *accumulate(part.length for part in given))
        descriptors: dict[int, int] = {}
        try:
            for descriptor in {part.fd for part in given if isinstance(part, FileRange)}:
                descriptors[descriptor] = os.dup(descriptor)
            own = [replace(part, fd=descriptors[part.fd]) if isinstance(part, FileRange) else part for part in given]
            with self._lock:
                if self._stop.is_set():
                    raise Degraded("the daemon is shutting down and no longer sends shards.")
                if sum(offer.to == to for offer in self._offers.values()) >= MAX_OFFERS:
                    raise TryAgain(f"{to or 'the peer'} has {MAX_OFFERS} offered shards that it has not fetched.")
                self._trust(to, certificate)
                monitor = ProgressMonitor(self.timeouts, time.monotonic())
                self._offers[ticket] = _Offer(ticket, own, starts, monitor, ended, pace, to, certificate)
                self._wake_up()
        except BaseException:
            for copy in descriptors.values():
                os.close(copy)
            raise
        return ticket

    def _wake_up(self) -> None:
        with contextlib.suppress(BlockingIOError):  # The buffer is full, so a wake-up is already pending.
            self._wake.send(b"w")

    def _trust(self, node: str, certificate: bytes) -> None:
        """Trust `certificate` for `node`, replacing its previous one."""
        if self.certificate is None or self._certificates.get(node) == certificate:
            return
        certificates = {**self._certificates, node: certificate}
        try:
            if node in self._certificates:  # A context cannot drop a certificate.
                self._tls = tls.context(self.certificate, certificates.values(), server=True)
            else:  # A new context for each of many nodes would take quadratic time.
                assert self._tls is not None
                self._tls.load_verify_locations(cadata=certificate)
        except ssl.SSLError as error:
            why = f"node {node} sent an invalid certificate: {error.reason}."
            raise ProtocolError(why, field="certificate") from error
        self._certificates = certificates

    def close(self) -> None:
        """End all offers, close all sockets and join all threads."""
        with self._lock:
            self._stop.set()
            offers = list(self._offers.values())
        for offer in offers:
            self._end(offer, "was disconnected: this daemon is shutting down")
        self._wake_up()
        if self._thread is not None:
            self._thread.join()
        for sender in list(self._senders):
            sender.join()
        self._wake.close()
        self._woken.close()

    # ------------------------------------------------------------------ accept thread

    def _run(self, listener: socket.socket) -> None:
        with selectors.DefaultSelector() as selector, listener:
            selector.register(listener, selectors.EVENT_READ)
            selector.register(self._woken, selectors.EVENT_READ)
            next_check = 0.0
            while not self._stop.is_set():
                ready = selector.select(TICK if self._pending or self._offers else None)
                for key, _ in ready:
                    if key.fileobj is listener:
                        self._accept(selector, listener)
                    elif key.fileobj is self._woken:
                        self._woken.recv(4096)
                    elif isinstance(key.data, _PendingConnection) and key.data in self._pending:
                        try:
                            self._read_hello(selector, key.data)
                        except Exception:  # noqa: BLE001 - logged; one client must not stop the server
                            self._log.exception("caller_failed", host=key.data.host)
                            self._disconnect(selector, key.data)
                if not ready or time.monotonic() >= next_check:
                    self._expire(selector)
                    next_check = time.monotonic() + TICK
            for caller in list(self._pending):
                self._disconnect(selector, caller)

    def _accept(self, selector: selectors.BaseSelector, listener: socket.socket) -> None:
        oldest = next(iter(self._pending), None)
        try:
            sock, address = listener.accept()
        except (BlockingIOError, ConnectionAbortedError):  # The client has already disconnected.
            return
        except OSError as error:  # Out of descriptors: drop the oldest pending connection, or wait for one to close.
            if oldest is not None:
                self._refuse(selector, oldest, f"sent no request and was dropped to admit others ({error.strerror})")
            else:
                self.counters.add("bulk_refused")
                self._stop.wait(TICK)
            return
        if len(self._pending) >= MAX_PENDING and oldest is not None:
            self._refuse(selector, oldest, f"sent no request, like {MAX_PENDING - 1} other connections")
        sock.setblocking(False)
        caller = _PendingConnection(sock, str(address[0]), time.monotonic(), handshake_done=self._tls is None)
        self._pending[caller] = None
        selector.register(sock, selectors.EVENT_READ, caller)

    def _read_hello(self, selector: selectors.BaseSelector, caller: _PendingConnection) -> None:
        """Read from a pending connection: the TLS handshake, if enabled, and then HELLO."""
        try:
            if caller.refused:
                if not caller.sock.recv(4096):
                    self._disconnect(selector, caller)
                return
            if not caller.handshake_done and not self._handshake(selector, caller):
                return
            while len(caller.received) < HELLO_BYTES:
                data = caller.stream.recv(HELLO_BYTES - len(caller.received))
                if not data and not caller.received:  # A reachability probe.
                    self._disconnect(selector, caller)
                    return
                if not data:
                    self._refuse(selector, caller, "disconnected before completing its request")
                    return
                caller.received += data
        except BlockingIOError:
            return
        except ssl.SSLError as error:  # The stream has sent an alert.
            self._refuse(selector, caller, f"is not from a node that requested a shard: {error.reason}", alerted=True)
            return
        except OSError as error:
            self._refuse(selector, caller, f"disconnected: {error.strerror}")
            return
        self._admit(selector, caller)

    def _handshake(self, selector: selectors.BaseSelector, caller: _PendingConnection) -> bool:
        """Continue the TLS handshake. Return True once it is complete."""
        if caller.encrypted is None:
            first = caller.sock.recv(1, socket.MSG_PEEK)
            if not first:  # A reachability probe.
                self._disconnect(selector, caller)
                return False
            if first != bytes([tls.RECORD]):
                why = "is not encrypted, but bulk_tls is on here: it must have the same value on all nodes"
                self._refuse(selector, caller, why, bytes([Answer.ENCRYPTED]))
                return False
            assert self._tls is not None
            caller.encrypted = TlsStream(self._tls, caller.sock, server=True)
        caller.encrypted.handshake()
        caller.handshake_done = True
        return True

    def _admit(self, selector: selectors.BaseSelector, caller: _PendingConnection) -> None:
        """Start a sender thread for the connection if its ticket is valid."""
        ticket, sock = parse_hello(caller.received), caller.sock
        if ticket is None:
            if caller.received[0] == tls.RECORD:
                why = "is encrypted, but bulk_tls is off here: it must have the same value on all nodes"
                self._refuse(selector, caller, why, NO_TLS)
            else:
                self._refuse(selector, caller, "does not use the baftd bulk protocol")
            return
        answer = bytes([Answer.UNKNOWN])
        with self._lock:
            offer = self._offers.get(ticket)
            if offer is None:
                why = "has no valid ticket"
            elif caller.encrypted is not None and caller.encrypted.peer_certificate() != offer.certificate:
                why = f"has the ticket of node {offer.to} but a different certificate"
            elif offer.host not in ("", caller.host):
                why = f"has the ticket of node {offer.to}, which {offer.host} has already presented"
            elif len(offer.connections) >= MAX_CONNECTIONS:
                why = f"exceeds the limit of {MAX_CONNECTIONS} connections per ticket"
            else:
                sender = threading.Thread(target=self._serve, args=(offer, caller), name="baftd-send", daemon=True)
                try:
                    sender.start()  # The thread takes the lock before it releases anything.
                except RuntimeError as error:
                    why, answer = f"could not get a sender thread: {error}", b""  # The client will retry.
                else:
                    self._senders.add(sender)
                    selector.unregister(sock)
                    del self._pending[caller]
                    offer.host = caller.host
                    offer.connections[sock] = 0
                    offer.monitor.record_progress(0, time.monotonic())
                    return
        self._refuse(selector, caller, why, answer)

    def _refuse(
        self,
        selector: selectors.BaseSelector,
        caller: _PendingConnection,
        why: str,
        answer: bytes = b"",
        *,
        alerted: bool = False,
    ) -> None:
        """Reject a connection. `why` is a phrase that follows "a connection from <host>"."""
        if not caller.refused:
            self._record_refusal(f"a connection from {caller.host}", f"{why}.")
            if answer or alerted:
                with contextlib.suppress(OSError):  # The client is no longer waiting for the answer.
                    caller.stream.sendall(answer)
                    caller.sock.shutdown(socket.SHUT_WR)
                    caller.refused = True
                    return
        self._disconnect(selector, caller)

    def _record_refusal(self, who: str, why: str) -> None:
        self.counters.add("bulk_refused")
        with self._lock:
            self._refusals.record("bulk", who, why)

    def _disconnect(self, selector: selectors.BaseSelector, caller: _PendingConnection) -> None:
        selector.unregister(caller.sock)
        del self._pending[caller]
        caller.sock.close()

    def _expire(self, selector: selectors.BaseSelector) -> None:
        now = time.monotonic()
        for caller in [pending for pending in self._pending if now - pending.since >= HELLO_TIMEOUT]:
            self._refuse(selector, caller, f"sent no request within {HELLO_TIMEOUT:g} s")
        with self._lock:
            late = [(offer, problem) for offer in self._offers.values() if (problem := self._problem(offer, now))]
        for offer, problem in late:
            self._end(offer, problem)

    def _problem(self, offer: _Offer, now: float) -> str:
        if not self._allowed(offer.to):
            return "is no longer authorized"
        for sock, before in offer.connections.items():
            if (acknowledged := _acknowledged_bytes(sock)) > before:
                offer.connections[sock] = acknowledged
                offer.record(now, acknowledged=acknowledged - before)
        return offer.monitor.problem(now, len(self._offers))

    # ------------------------------------------------------------------ ending offers

    def _end(self, offer: _Offer, why: str) -> None:
        with self._lock:
            if offer.end is not None:
                return
            offer.end = why
            del self._offers[offer.ticket]
            for sock in offer.connections:
                with contextlib.suppress(OSError):  # The peer closed it first.
                    sock.shutdown(socket.SHUT_RDWR)  # Wakes the sender thread.
            unused = not offer.connections
        if unused:
            self._release(offer, why)

    def _release(self, offer: _Offer, why: str) -> None:
        for descriptor in {part.fd for part in offer.parts if isinstance(part, FileRange)}:
            os.close(descriptor)
        offer.ended(why)

    # ------------------------------------------------------------------ sender threads

    def _serve(self, offer: _Offer, caller: _PendingConnection) -> None:
        sock = caller.sock
        try:
            sock.setblocking(True)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            caller.stream.sendall(bytes([Answer.READY]))
            self._serve_requests(offer, caller.stream)
        except OSError:
            # The connection broke. The peer reconnects, or the offer times out. Unsent data still refers to the file's
            # pages, so discard it instead of sending it later.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        finally:
            with self._lock:
                del offer.connections[sock]
                end = offer.end if not offer.connections else None
            sock.close()
            if end is not None:
                self._release(offer, end)
            self._senders.discard(threading.current_thread())

    def _serve_requests(self, offer: _Offer, sock: socket.socket | TlsStream) -> None:
        while len(request := _next_request(sock)) == REQUEST.size:
            offset, length = REQUEST.unpack(request)
            if length == 0:
                self._end(offer, "" if request == HAS_ALL else "canceled the transfer")
                return
            if length > MAX_REQUEST_BYTES or offset + length > offer.starts[-1]:
                wanted = f"{length} bytes at {offset} of {offer.starts[-1]}"
                self._record_refusal(f"node {offer.to} ({offer.host})", f"requested data outside the offer: {wanted}.")
                return
            if not self._send(offer, sock, offset, length):
                self._end(offer, "could not fetch all data: the file was truncated")
                return

    def _send(self, offer: _Offer, sock: socket.socket | TlsStream, offset: int, length: int) -> bool:
        """Send a range. Return False if a file ended before the range did."""
        end, number = offset + length, bisect_right(offer.starts, offset) - 1
        while offset < end:
            while offset >= offer.starts[number + 1]:
                number += 1
            part = offer.parts[number]
            piece = min(SEND_BYTES, end - offset, offer.starts[number + 1] - offset)
            at = offset - offer.starts[number]
            if isinstance(part, GeneratedRange):
                data = part.read(at, piece)
                piece = len(data)
            offer.pace(piece)
            wait = self._limiter(piece) if self._limiter is not None else 0.0
            if wait > 0:
                with self._lock:
                    offer.monitor.paused(wait)
                self._stop.wait(wait)
            if isinstance(part, GeneratedRange):
                sock.sendall(data)
                sent = piece
            elif isinstance(sock, socket.socket):
                sent = os.sendfile(sock.fileno(), part.fd, part.offset + at, piece)
            else:
                sent = sock.sendfile(part.fd, part.offset + at, piece)
            if sent == 0:
                return False
            offset += sent
            with self._lock:
                offer.record(time.monotonic(), sent=sent)
            self.counters.add("bulk_sent", sent)
            if offer.sent > MAX_SEND_FACTOR * offer.starts[-1] + SEND_ALLOWANCE:  # It could hold the file forever.
                self._end(offer, "fetched the same data too many times")
        return True


def _acknowledged_bytes(sock: socket.socket) -> int:
    """Return the bytes that the peer has acknowledged, or 0 in a sandbox that does not report them."""
    try:
        return int(_BYTES_ACKED.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size))[0])
    except (OSError, struct.error):
        return 0


def _next_request(sock: socket.socket | TlsStream) -> bytes:
    """Read one request. A short result means that the peer has disconnected."""
    request = b""
    while len(request) < REQUEST.size and (data := sock.recv(REQUEST.size - len(request))):
        request += data
    return request
