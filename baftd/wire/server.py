"""The daemon's server for local clients: a ROUTER socket over ipc, guarded by a lock file.

Invalid input never stops the server. A malformed message, or one from a user who is not allowed, is counted and gets an
`ErrorReply` that names the field. Queues are bounded, and sending never blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import stat
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from weakref import WeakKeyDictionary

import zmq

from baftd.errors import BaftError, ProtocolError, TryAgain, Unreachable, UsageError
from baftd.system import acl
from baftd.system.deadline import call_with_deadline
from baftd.system.procfs import file_id
from baftd.telemetry import get_logger
from baftd.wire import codec, messages
from baftd.wire.credentials import check_socket_path, parse_peer_address, prepare_run_dir
from baftd.wire.duplicates import DuplicateFilter
from baftd.wire.interrupts import call_uninterrupted
from baftd.wire.lock import DaemonLock
from baftd.wire.messages import Reply, Request
from baftd.wire.router import AsyncRouter

__all__ = ["Incoming", "Peer", "Server", "WireCounters"]

_BACKLOG = 100
_CLEANUP_TIMEOUT = 3.0
_RECEIVE_QUEUE = 256
_SEND_QUEUE = 1024
"""Maximum number of queued messages per peer. Further messages to a peer that is not reading are dropped."""

_NEEDS_HELLO = (
    messages.Resume,
    messages.Restored,
    messages.Declare,
    messages.ReserveBuffers,
    messages.Begin,
    messages.Seal,
    messages.Skip,
    messages.Save,
    messages.Finish,
    messages.TerminationNotice,
    messages.TerminationRequest,
    messages.Leave,
    messages.Timings,
)

MISMATCH_RETENTION = 120.0
"""Seconds for which a mismatch is shown after its last occurrence."""
MAX_MISMATCHES = 8


@dataclass(frozen=True)
class Peer:
    """One connection of one process, with its credentials from the kernel."""

    identity: bytes
    """Assigned by the ROUTER. A process that reconnects is a new peer."""
    uid: int
    gid: int
    pid: int
    """0 for a process in a PID namespace that the daemon cannot see."""


@dataclass(slots=True)
class Incoming:
    """A valid request and its sender."""

    peer: Peer
    message: Request


@dataclass
class WireCounters:
    """Message counts.

    `refused` is keyed by the offending field: size, frames, depth, protocol, type, uid, hello, ...
    """

    received: int = 0
    sent: int = 0
    refused: dict[str, int] = field(default_factory=dict)
    dropped: int = 0
    """Replies that could not be sent because the peer was gone or not reading."""

    def refuse(self, field: str) -> int:
        """Count a message that was rejected because of the field path `field`. Return the total for that kind."""
        kind = field.split(".", 1)[0].split("[", 1)[0] or "message"
        self.refused[kind] = self.refused.get(kind, 0) + 1
        return self.refused[kind]


class _PeerState:
    """Per-connection state: when the peer last sent a message (`heard`), and whether it has sent `Hello`."""

    __slots__ = ("greeted", "heard", "peer")

    def __init__(self, peer: Peer, heard: float) -> None:
        self.peer = peer
        self.heard = heard
        self.greeted = False


class MismatchLog:
    """The distinct recent protocol mismatches, which `baftd status` shows after the client has given up."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._seen_at: dict[str, float] = {}

    def record(self, description: str) -> None:
        """Add or refresh a mismatch, dropping the oldest one if there are too many."""
        self._seen_at.pop(description, None)
        self._seen_at[description] = self._clock()
        if len(self._seen_at) > MAX_MISMATCHES:
            del self._seen_at[next(iter(self._seen_at))]

    def recent(self) -> list[str]:
        """Return the mismatches, oldest first."""
        return [text for text, seen_at in self._seen_at.items() if self._clock() - seen_at < MISMATCH_RETENTION]


class Server:
    """Receives requests and sends replies. Use it only from the event loop thread."""

    def __init__(
        self,
        socket_path: Path,
        *,
        allow_uids: Collection[int] = (),
        max_peers: int = 8192,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Initialize the server. `allow_uids` may connect in addition to the daemon's user and root."""
        self.path = check_socket_path(socket_path)
        self.counters = WireCounters()
        self.mismatches = MismatchLog(clock)
        self._clients = tuple(allow_uids)
        self._allowed = frozenset(allow_uids) | {os.geteuid(), 0}
        self._max_peers = max_peers
        self.on_ping: Callable[[Peer, messages.Ping], messages.Pong] = lambda peer, ping: messages.Pong(id=ping.id)
        """Builds the reply to a heartbeat. It must not block or raise."""
        self._clock = clock
        self._peers: dict[bytes, _PeerState] = {}
        self._filters: WeakKeyDictionary[Peer, DuplicateFilter] = WeakKeyDictionary()
        """An entry outlives its connection for as long as a handler may still reply to that peer."""
        self._context: zmq.Context[zmq.Socket[bytes]] | None = None
        self._router: AsyncRouter | None = None
        self._lock: DaemonLock | None = None
        self._file = ""
        """The `file_id` of the socket."""
        self._log = get_logger("wire")

    def bind(self) -> None:
        """Acquire the lock and bind the socket, replacing any files that a dead daemon left.

        Raises:
            TryAgain: A running daemon holds the lock. The message gives its PID.
            UsageError: The directory is not private, or the path exists and is not a socket.
            OSError: Its file system is full, fails or hangs.
        """
        if self._router is not None:
            return
        self._attach(*call_with_deadline(self.path.parent, self._listen))

    def rebind_if_lost(self, call_in_loop: Callable[[Callable[[], None]], None]) -> bool:
        """Bind again if the path no longer leads to the socket, and return True. Connections are kept.

        This blocks, so call it in another thread. `call_in_loop` schedules a call on the event loop. Raises as `bind`.
        """
        if self._router is None or file_id(self.path) == self._file:
            return False
        call_in_loop(partial(self._attach, *self._listen(), again=True))
        return True

    def _listen(self) -> tuple[DaemonLock, socket.socket]:
        """Lock the directory and create the socket file. ZeroMQ would do the latter on the event loop."""
        prepare_run_dir(self.path.parent)
        with contextlib.ExitStack() as undo:
            lock = self._lock
            if lock is None or not lock.is_in_place():
                lock = DaemonLock(self.path.with_suffix(".lock"))
                undo.callback(lock.release)
            acl.grant(self.path.parent, self._clients, acl.EXECUTE, owner=acl.READ | acl.WRITE | acl.EXECUTE)
            with contextlib.suppress(FileNotFoundError):
                if not stat.S_ISSOCK(self.path.lstat().st_mode):
                    raise UsageError(f"{self.path} exists and is not a socket.", hint="Remove it, or set --run-dir.")
                self.path.unlink()
            listener = undo.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            try:
                os.fchmod(listener.fileno(), 0o600)  # the file gets this mode
                listener.bind(os.fspath(self.path))
                listener.listen(_BACKLOG)
                acl.grant(self.path, self._clients, acl.READ | acl.WRITE, owner=acl.READ | acl.WRITE)
            except OSError as error:
                raise UsageError(
                    f"the socket {self.path} cannot be bound: {error.strerror}.",
                    hint="Set --run-dir or BAFTD_RUN_DIR to a directory on a local file system.",
                ) from error
            self._file = file_id(self.path)
            undo.pop_all()
        return lock, listener

    def _attach(self, lock: DaemonLock, listener: socket.socket, *, again: bool = False) -> None:
        """Accept connections from `listener`. Earlier listeners stay, since closing one closes its connections."""
        if self._router is None and again:  # closed meanwhile
            listener.close()
            lock.close()
            return
        if self._router is None:
            self._context = zmq.Context()
            router = self._context.socket(zmq.ROUTER)
            self._router = AsyncRouter(router)
            router.linger = 0
            router.router_mandatory = True
            router.rcvhwm = _RECEIVE_QUEUE
            router.sndhwm = _SEND_QUEUE
            # Larger than the codec's limit, so that a slightly oversized message gets an error reply. Above this size,
            # ZeroMQ disconnects.
            router.maxmsgsize = 2 * codec.MAX_BYTES
        listener.setblocking(False)
        self._router.socket.setsockopt(zmq.USE_FD, listener.detach())
        self._router.socket.bind(f"ipc://{self.path}")
        if self._lock is not None and self._lock is not lock:
            self._lock.close()
        self._lock = lock

    async def recv(self) -> Incoming:
        """Return the next valid request. Heartbeats and invalid messages are handled internally.

        Raises:
            Unreachable: The server is closed.
        """
        while True:
            if self._router is None:
                raise Unreachable(f"the server at {self.path} is closed.")
            incoming = self._accept(await self._router.recv())
            if incoming is not None:
                return incoming

    def _accept(self, frames: list[zmq.Frame]) -> Incoming | None:
        identity, parts = frames[0].bytes, [frame.bytes for frame in frames[1 : 2 + codec.MAX_FRAMES]]
        if len(frames) - 1 > codec.MAX_FRAMES:
            parts += [b""] * (len(frames) - 1 - len(parts))
        credentials = parse_peer_address(str(frames[-1].get("Peer-Address")))
        if credentials is None:
            self._refuse(identity, "credentials", "the kernel provided no credentials for the sender.", 0)
            return None
        if credentials.uid not in self._allowed:
            text = f"user {credentials.uid} is not allowed to connect to the daemon of user {os.geteuid()}."
            self._refuse(identity, "uid", text, codec.message_id(parts))
            return None
        try:
            message = codec.decode_request(parts)
        except ProtocolError as error:
            if error.field == "protocol":
                self.mismatches.record(str(error))
            self._refuse(identity, error.field, error.message, codec.message_id(parts), error.hint)
            return None
        known = self._track_peer(identity, credentials.uid, credentials.gid, credentials.pid)
        if isinstance(message, messages.Hello):
            known.greeted = True
        elif isinstance(message, _NEEDS_HELLO) and not known.greeted:
            kind = str(type(message).__struct_config__.tag)
            self._refuse(identity, "hello", f"{kind} came before hello on this connection.", message.id)
            return None
        self.counters.received += 1
        if isinstance(message, messages.Ping):
            self.send(known.peer, self.on_ping(known.peer, message))
            return None
        if isinstance(message, messages.Pong):
            return None
        return Incoming(known.peer, message)

    def _track_peer(self, identity: bytes, uid: int, gid: int, pid: int) -> _PeerState:
        now = self._clock()
        known = self._peers.get(identity)
        if known is None or (known.peer.uid, known.peer.pid) != (uid, pid):
            if len(self._peers) >= self._max_peers:
                quietest = min(self._peers.values(), key=lambda entry: (entry.greeted, entry.heard))
                del self._peers[quietest.peer.identity]
            known = self._peers[identity] = _PeerState(Peer(identity, uid, gid, pid), now)
        known.heard = now
        return known

    def _refuse(self, identity: bytes, name: str, text: str, id: int, hint: str = "") -> None:
        times = self.counters.refuse(name)
        sent = self._send(identity, codec.error_reply(ProtocolError(text, field=name, hint=hint), id=id))
        if not sent and name == "hello":
            self.counters.refused[name] -= 1  # leftover messages from a dead process are not an error
            return
        if times in (1, 10, 100) or times % 1000 == 0:
            self._log.warning("refused", field=name, why=f"{text} {hint}".rstrip(), times=times)

    def filter_duplicates(self, peer: Peer, duplicates: DuplicateFilter) -> None:
        """Make the connection one of those of a trainer, which share `duplicates`."""
        self._filters.pop(peer, None)  # an equal key may be about to expire
        self._filters[peer] = duplicates

    def admit(self, peer: Peer, message: Request) -> bool:
        """Return whether a trainer's message must be handled. A duplicate gets the original's reply, now or later."""
        duplicates = self._filters.get(peer)
        is_new, reply = (True, None) if duplicates is None else duplicates.admit(peer.identity, message)
        if reply is not None:
            self._send(peer.identity, reply)
        return is_new

    def send(self, peer: Peer, message: Reply) -> bool:
        """Queue a reply without blocking. If the peer is gone or not reading, count the drop and return False."""
        duplicates = self._filters.get(peer)
        if duplicates is None or not message.id:
            return self._send(peer.identity, message)
        return sum(self._send(identity, message) for identity in duplicates.route(peer.identity, message)) > 0

    def _send(self, identity: bytes, message: Reply) -> bool:
        if self._router is None:
            return False
        try:
            data = codec.encode(message)
        except BaftError as error:
            data = codec.encode(codec.error_reply(error, id=message.id))
        try:
            self._router.send(identity, data)
        except zmq.ZMQError:  # A peer that has missed a message must repeat its handshake.
            self._peers.pop(identity, None)
            self.counters.dropped += 1
            return False
        self.counters.sent += 1
        return True

    def is_connected(self, peer: Peer) -> bool:
        """Test whether the peer's connection is open by sending it a `Ping`."""
        return peer.identity in self._peers and self._send(peer.identity, messages.Ping())

    def last_heard(self, peer: Peer) -> float:
        """Return the time of the peer's last message on the server's clock, or -inf for an unknown peer."""
        known = self._peers.get(peer.identity)
        return known.heard if known is not None and known.peer == peer else float("-inf")

    def peers(self) -> list[Peer]:
        """Return the known peers that have sent `Hello`."""
        return [known.peer for known in self._peers.values() if known.greeted]

    def forget(self, peer: Peer) -> None:
        """Forget a dead or rejected peer. It must send `Hello` again before any other trainer message."""
        self._peers.pop(peer.identity, None)

    def reset_peers(self) -> None:
        """Make every trainer repeat its handshake, as it would with a new daemon."""
        for peer in self.peers():
            self.send(peer, messages.ErrorReply(code=TryAgain.code, message="the daemon restarted.", field="hello"))
            self.forget(peer)

    async def close(self, linger: float = 0.5) -> None:
        """Close and unlink the socket, then release the lock. Replies still queued get `linger` seconds."""
        router, context, lock = self._router, self._context, self._lock
        self._router = self._context = self._lock = None
        self._peers.clear()
        try:
            if router is not None and context is not None:
                self._clean_up(self._unlink)
                router.close(linger)
                await asyncio.get_running_loop().run_in_executor(None, call_uninterrupted, context.term)
        finally:
            if lock is not None:
                self._clean_up(lock.release)

    def _unlink(self) -> None:
        if file_id(self.path) == self._file:  # otherwise it is gone, or another daemon's
            self.path.unlink()

    def _clean_up(self, step: Callable[[], None]) -> None:
        try:
            call_with_deadline(self.path.parent, step, _CLEANUP_TIMEOUT)
        except OSError as error:  # the next daemon replaces what is left
            self._log.warning("run_dir_not_cleaned", path=self.path.parent, why=error.strerror)
