"""The control channel between daemons. Each daemon serves a ROUTER socket over TCP and has one `Link` per peer.

With keys, only nodes on the allowlist can connect, and the key identifies the node. Without keys, only daemons on the
same host can communicate, over loopback. Invalid input never stops the server: it is counted, and the reply names the
offending field.
"""

from __future__ import annotations

import asyncio
import math
import os
import resource
import secrets
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import TypeVar

import msgspec
import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from baftd.checkpoint.model.membership import PROTOCOL_HINT, NodeInfo, describe_protocol_mismatch
from baftd.errors import BaftError, Fenced, FormatError, JobNameError, ProtocolError, TryAgain, Unreachable, UsageError
from baftd.settings.addresses import is_loopback, join_address, parse_address
from baftd.telemetry import get_logger
from baftd.telemetry.counters import DAEMON_COUNTERS, Counters
from baftd.telemetry.refusals import RejectionLog
from baftd.wire import codec, node_codec
from baftd.wire.cluster_timing import admission_seconds
from baftd.wire.interrupts import call_uninterrupted
from baftd.wire.keys import AllowList, Authenticator, NodeKeys
from baftd.wire.link import HeartbeatConfig, Link, configure_socket, queue_message
from baftd.wire.local_users import listener_user, peer_user
from baftd.wire.messages import ErrorReply
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.server import WireCounters

__all__ = ["Links"]

T = TypeVar("T")

MAX_CONCURRENT_REQUESTS = 256
"""Maximum number of requests from one node that are handled concurrently."""

IDLE_TIMEOUT = 600.0
"""Seconds after which an unused connection is closed."""

DESCRIPTORS_PER_LINK = 5

LISTEN_BACKLOG = 4096
"""All nodes of a job connect to its leader at once. The kernel reduces this to net.core.somaxconn."""

_MAX_HANDSHAKE_FACTOR = 10
"""The longest wait for a handshake, as a multiple of `connect_timeout`."""

_FEW_LINKS = 16
_SURPLUS_IDLE_TIMEOUT = 60.0
"""Seconds after which an unused connection is closed while there are more than `_FEW_LINKS`."""

_MAX_TRUSTED_CONNECTIONS = 4096
"""Maximum number of connections that are cached as belonging to this user."""

_CLIENT_ERRORS = (ProtocolError, JobNameError, FormatError, Fenced)
"""Errors that a correct peer never causes. They are the requester's fault, and are counted and logged here."""

_KEYGEN_HINT = "Run `baftd keygen` on every node, and give each of them the list of all public keys."

_HANDSHAKE_FAILURES: dict[int, str] = {
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "did not complete the handshake in time, or disconnected",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "used a wrong key, or is not a daemon",
}
_HANDSHAKE_EVENTS = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | sum(_HANDSHAKE_FAILURES)


def _host(address: str) -> str:
    return parse_address(address.removeprefix("tcp://"))[0]


class Links:
    """The control channel between daemons. Use it only from the event loop thread."""

    def __init__(
        self,
        node: str,
        *,
        listen: str,
        find: Callable[[str], Awaitable[NodeInfo]],
        answer: Callable[[str, NodeRequest], Awaitable[NodeReply]],
        keys: NodeKeys | None = None,
        allowed: AllowList | None = None,
        heartbeat: HeartbeatConfig | None = None,
        counters: Counters | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Initialize the channel. `start` binds the socket.

        Args:
            node: Name of this node.
            listen: The host:port at which other nodes reach this one. Port 0 selects a free port.
            find: Looks up a node in the registry by name. Raises `Unreachable` if it is not registered.
            answer: Handles a request from the named node, and may raise `BaftError`. Each call runs in its own task and
                may be slow.
            keys: This node's key pair. Requires `allowed`. Without keys, `listen` must be a loopback address.
            allowed: The nodes that may connect and be connected to.
            heartbeat: Timeouts for detecting unresponsive peers.
            counters: The daemon's counters. Rejected requests increment `nodes_refused`.
            clock: Returns monotonic seconds.
        """
        if keys is not None and allowed is None:
            raise ValueError("keys require an allowlist; without one, any key would be accepted")
        self.node = node
        self.address = ""
        """The address that peers connect to. Set by `start`."""
        self.cluster_size = 0
        """The number of registered nodes, which the owner keeps current."""
        self.counters = WireCounters()
        self._daemon_counters = counters or Counters(DAEMON_COUNTERS)
        self._listen = listen
        self._find = find
        self._answer = answer
        self._keys = keys
        self._allowed = allowed if keys is not None else None
        self._heartbeat = heartbeat or HeartbeatConfig()
        self._clock = clock
        self._links: dict[str, Link] = {}
        self._turn_to_connect = asyncio.Lock()
        self._asking: Counter[str] = Counter()
        """The number of this node's pending requests to each node, including those that are still connecting."""
        self._max_links = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // (4 * DESCRIPTORS_PER_LINK)
        """Further links are closed as soon as they are idle, so that idle ones use at most 1/4 of the descriptors."""
        self._running: Counter[str] = Counter()
        self._requesters: dict[bytes, dict[bytes, int]] = {}
        """Running request, encoded without its ID -> that ID on each connection on which it has arrived."""
        self._tasks: set[asyncio.Task[object]] = set()
        self._context: zmq.asyncio.Context | None = None
        self._router: zmq.asyncio.Socket | None = None
        self._authenticator: Authenticator | None = None
        self._handshake_monitor: _HandshakeMonitor | None = None
        self._trusted: set[bytes] = set()
        """Connections known to belong to this user. Used only without keys."""
        self._log = get_logger("links")
        self._refusals = RejectionLog(self._log)

    @classmethod
    def for_command(
        cls, host: str, find: Callable[[str], Awaitable[NodeInfo]], keys: NodeKeys | None, allowed: AllowList
    ) -> Links:
        """Return a channel that only sends requests, and needs no `start`."""

        async def answer(node: str, message: NodeRequest) -> NodeReply:
            raise Unreachable(f"the daemon of node {node}, which is this host's name, is not reachable from it.")

        links = cls(host, listen="", find=find, answer=answer, keys=keys, allowed=allowed)
        links._context = zmq.asyncio.Context()
        return links

    @property
    def key(self) -> str:
        """This node's public key for the node registry, or an empty string without keys."""
        return self._keys.public if self._keys is not None else ""

    def allows(self, node: str) -> bool:
        """Return whether the node is still on the allowlist. Always True without keys. Thread-safe."""
        return self._allowed is None or self._allowed.has(node)

    async def start(self) -> str:
        """Bind the socket and return the control address for the node registry.

        Raises:
            UsageError: The address cannot be bound, or it is reachable from other hosts and there are no keys.
        """
        listen = await self._resolve()
        self._context = zmq.asyncio.Context()
        self._context.max_sockets = 1 << 14  # each link uses three
        self._router = router = self._context.socket(zmq.ROUTER)
        configure_socket(router, listen, self._timeouts(math.inf))  # It cannot be changed once the socket is bound.
        router.router_mandatory = True
        router.backlog = LISTEN_BACKLOG
        if self._keys is not None and self._allowed is not None:
            self._authenticator = Authenticator(self._context, self._allowed, self._on_key_rejected)
            self._authenticator.start()
            router.curve_server = True
            router.curve_secretkey = self._keys.secret
        try:
            router.bind(f"tcp://{listen}")
        except zmq.ZMQError as error:
            await self.close()
            hint = "Set `listen` to an address of this host and a free port."
            raise UsageError(f"{listen} cannot be listened on: {error.strerror}.", hint=hint) from error
        self._handshake_monitor = _HandshakeMonitor(
            router, lambda who, why: self._record_rejection("greeting", who, why)
        )
        self._spawn(self._handshake_monitor.watch())
        self._spawn(self._serve(router))
        self._spawn(self._drop_idle())
        self.address = router.getsockopt_string(zmq.LAST_ENDPOINT)
        return self.address

    async def _resolve(self) -> str:
        """Resolve `listen` to a numeric address, which ZeroMQ requires and which can be checked for loopback."""
        try:
            host, port = parse_address(self._listen)
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (ValueError, OSError) as error:
            raise UsageError(f"{self._listen} cannot be listened on: {error}.", hint="Set `listen`.") from error
        host = str(found[0][4][0])
        if self._keys is None and not is_loopback(host):
            raise UsageError(
                f"{self._listen} is reachable from other hosts, but this daemon has no keys.", hint=_KEYGEN_HINT
            )
        return join_address(host, port)

    def _timeouts(self, nodes: float) -> HeartbeatConfig:
        """Return the timeouts for a cluster of that many nodes."""
        longest = _MAX_HANDSHAKE_FACTOR * self._heartbeat.connect_timeout
        return replace(self._heartbeat, min_handshake_timeout=min(admission_seconds(nodes), longest))

    def _spawn(self, work: Coroutine[object, object, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # ------------------------------------------------------------------ client side

    async def request(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """Send a request to a node's daemon and return the reply. Requests to this node bypass the network.

        Args:
            node: Name of the target node.
            message: The request.
            timeout: Total seconds for lookup, connection and handling. The wait for this daemon to create its
                earlier connections does not count.

        Raises:
            Unreachable: The node is unreachable or timed out. The message gives its name, its address and the cause.
            BaftError: The peer replied with an error, which is raised as its original class.
        """
        self._asking[node] += 1
        try:
            reply = await (self._ask_self if node == self.node else self._ask)(node, message, timeout)
        finally:
            self._end_request(node)
        if isinstance(reply, ErrorReply):
            raise codec.reply_error(reply)
        return reply

    def _end_request(self, node: str) -> None:
        self._asking[node] -= 1
        if self._asking[node]:
            return
        del self._asking[node]
        if len(self._links) > self._max_links and node in self._links:
            self._links.pop(node).close("too many connections were open")

    async def _ask_self(self, node: str, message: NodeRequest, timeout: float) -> NodeReply:
        work = self._spawn(self._reply(node, message))
        await asyncio.wait({work}, timeout=timeout)  # like a remote handler, it keeps running after a timeout
        if not work.done():
            raise Unreachable(f"the local daemon (node {node}) does not answer: it took more than {timeout:g} s.")
        if work.cancelled():
            raise Unreachable(f"the local daemon (node {node}) is shutting down.")
        return work.result()

    async def _ask(self, node: str, message: NodeRequest, timeout: float) -> NodeReply:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        message = msgspec.structs.replace(message, nonce=secrets.randbits(48))
        link = self._links.get(node)
        if link is not None and not link.broken and self._keys is not None and not self._is_allowed(link.peer):
            link.close("its key is no longer allowed")
        if link is not None and not link.broken:
            link.last_used = self._clock()
            try:
                return await link.request(message, timeout, deadline)
            except Unreachable:
                if not link.broken:
                    raise
        # The daemon may have restarted at another address. If only the connection broke, the retry joins the first
        # request while that runs, and otherwise repeats it, which every handler allows.
        try:
            peer = await asyncio.wait_for(self._find(node), deadline - loop.time())
        except asyncio.TimeoutError as error:
            raise Unreachable(f"the address of node {node} was not found within {timeout:g} s.") from error
        remaining = deadline - loop.time()
        async with self._turn_to_connect:  # A link takes milliseconds to create, so thousands would hold up heartbeats.
            await asyncio.sleep(0)
        return await self._connect(node, peer).request(message, timeout, loop.time() + remaining)

    def _connect(self, node: str, peer: NodeInfo) -> Link:
        link = self._links.get(node)
        if link is not None and not link.broken:
            return link  # another task connected meanwhile
        if self._context is None:
            raise Unreachable(f"cannot contact node {node}: this daemon is shutting down.")
        self._check_peer(peer)
        if self._keys is None:
            host, port = parse_address(peer.control.removeprefix("tcp://"))
            user = listener_user(host, port)
            if user not in (None, 0, os.geteuid()):
                raise Unreachable(
                    f"cannot contact node {node}: {peer.control} is in use by user {user}.", hint=_KEYGEN_HINT
                )
        dealer = self._context.socket(zmq.DEALER)
        if self._keys is not None:
            dealer.curve_serverkey = bytes.fromhex(peer.key)
            dealer.curve_publickey = bytes.fromhex(self._keys.public)
            dealer.curve_secretkey = self._keys.secret
        link = self._links[node] = Link(dealer, peer, self._timeouts(self.cluster_size))
        link.last_used = self._clock()
        return link

    def _check_peer(self, peer: NodeInfo) -> None:
        """Raise `Unreachable` if this node must not connect to the peer."""
        prefix = f"cannot contact node {peer.name} at {peer.control or 'no address'}"
        if mismatch := describe_protocol_mismatch(self.node, peer):
            self._refusals.record("protocol", f"node {peer.name}", f"is not contacted: {mismatch} {PROTOCOL_HINT}")
            raise Unreachable(f"{prefix}: {mismatch}", hint=PROTOCOL_HINT)
        try:
            local = is_loopback(_host(peer.control))
        except ValueError as error:
            raise Unreachable(f"{prefix}: {error}.") from error
        if self._keys is None:
            if peer.key or not local:
                raise Unreachable(f"{prefix}: this daemon has no keys.", hint=_KEYGEN_HINT)
        elif local and self.address and not is_loopback(_host(self.address)):
            hint = "On that node, set `listen` to an address that other nodes can reach."
            raise Unreachable(f"{prefix}: that address is reachable only from its own host.", hint=hint)
        elif not peer.key:
            raise Unreachable(f"{prefix}: its daemon has no keys.", hint=_KEYGEN_HINT)
        elif not self._is_allowed(peer):
            path = self._allowed.path if self._allowed is not None else "the list"
            hint = f"Add the line that `baftd keygen` prints on that node to {path} on every node."
            raise Unreachable(f"{prefix}: its key is not in {path}.", hint=hint)

    def _is_allowed(self, peer: NodeInfo) -> bool:
        return self._allowed is None or self._allowed.allows(peer.name, peer.key)

    async def _drop_idle(self) -> None:
        while True:
            await asyncio.sleep(min(IDLE_TIMEOUT, _SURPLUS_IDLE_TIMEOUT) / 2)
            for node, link in sorted(self._links.items(), key=lambda item: item[1].last_used):
                timeout = _SURPLUS_IDLE_TIMEOUT if len(self._links) > _FEW_LINKS else IDLE_TIMEOUT
                if node not in self._asking and self._clock() - link.last_used >= timeout:
                    link.close("the connection was idle")
                if link.broken:
                    del self._links[node]

    # ------------------------------------------------------------------ server side

    async def _serve(self, router: zmq.asyncio.Socket) -> None:
        while True:
            parts = await router.recv_multipart(copy=False)
            try:
                self._handle_request(parts)
            except Exception:  # noqa: BLE001 - a bad message must not stop the server
                self._log.exception("message_failed")
            await asyncio.sleep(0)  # yield to other tasks while messages are queued

    def _handle_request(self, parts: list[zmq.Frame]) -> None:
        identity, frames = parts[0].bytes, [part.bytes for part in parts[1:]]
        who = f"a process at {parts[-1].get('Peer-Address')}"
        try:
            name = self._authenticate(parts[-1], identity)
            who = f"node {name}" if name else who
            message = node_codec.decode_node_request(frames)
            if message.to != self.node:
                raise ProtocolError(f"This is node {self.node}, not {message.to or '(no recipient)'}.", field="to")
            if name and name != message.node:
                raise ProtocolError(
                    f"the key belongs to node {name}, but the message claims to be from {message.node}.", field="node"
                )
        except ProtocolError as error:
            self._record_rejection(error.field, who, f"was refused: {error.message}")
            self._send(identity, codec.error_reply(error), codec.message_id(frames))
            return
        self.counters.received += 1
        key = codec.encode(msgspec.structs.replace(message, id=0))
        requesters = self._requesters.get(key)
        if requesters is not None and identity not in requesters:  # a request is resent only on a new connection
            requesters[identity] = message.id
            return
        if self._running[message.node] >= MAX_CONCURRENT_REQUESTS:
            busy = TryAgain(
                f"node {self.node} is already handling {MAX_CONCURRENT_REQUESTS} requests from node {message.node}."
            )
            self._send(identity, codec.error_reply(busy), message.id)
            return
        self._running[message.node] += 1
        requesters = self._requesters[key] = {identity: message.id}
        self._spawn(self._work(message, key, requesters))

    def _authenticate(self, frame: zmq.Frame, identity: bytes) -> str:
        """Authenticate the sender before its message is decoded.

        Returns:
            The node that owns the sender's key. Without keys, an empty string if the sender is this user or root.

        Raises:
            ProtocolError: The sender is not allowed.
        """
        if self._allowed is not None:
            key = str(frame.get("User-Id"))
            name = self._allowed.node_of(key)
            if name is None:  # the key was revoked after the connection was made
                former = self._allowed.former_node_of(key)
                raise ProtocolError(f"node {self.node} no longer allows the key of node {former}.", field="key")
            return name
        if identity in self._trusted:
            return ""
        user = peer_user(int(frame.get(zmq.SRCFD)))
        if user not in (0, os.geteuid()):
            who = "a disconnected process" if user is None else f"user {user}"
            raise ProtocolError(
                f"{who} is not allowed to connect to the daemon of user {os.geteuid()}. {_KEYGEN_HINT}", field="uid"
            )
        if identity[0] == 0:  # generated by ZeroMQ, so unique to this connection
            if len(self._trusted) >= _MAX_TRUSTED_CONNECTIONS:
                self._trusted.clear()
            self._trusted.add(identity)
        return ""

    async def _work(self, message: NodeRequest, key: bytes, requesters: dict[bytes, int]) -> None:
        try:
            reply = await self._reply(message.node, message)
            for identity, id in requesters.items():
                self._send(identity, reply, id)
        finally:
            if self._requesters.get(key) is requesters:
                del self._requesters[key]
            self._running[message.node] -= 1
            if not self._running[message.node]:
                del self._running[message.node]

    async def _reply(self, node: str, message: NodeRequest) -> NodeReply:
        try:
            return await self._answer(node, message)
        except BaftError as error:
            if isinstance(error, _CLIENT_ERRORS) and node != self.node:
                field = error.field if isinstance(error, ProtocolError) else error.code
                self._record_rejection(field, f"node {node}", f"was refused {type(message).__name__}: {error.message}")
            return codec.error_reply(error)
        except Exception as error:  # noqa: BLE001 - a failed request must not stop the daemon
            kind = type(message).__name__
            self._log.exception("request_failed", message=kind, node=node)
            text = f"node {self.node} failed to handle {kind}: {type(error).__name__}: {error}"
            return ErrorReply(code="error", message=text[:4000])

    def _on_key_rejected(self, key: str, address: str) -> None:
        path = self._allowed.path if self._allowed is not None else "the list"
        self._record_rejection("key", f"a connection from {address}", f"has the key {key}, which is not in {path}.")

    def _record_rejection(self, field: str, who: str, why: str) -> None:
        self.counters.refuse(field)
        self._daemon_counters.add("nodes_refused")
        self._refusals.record(field, who, why)

    def _send(self, identity: bytes, reply: NodeReply, id: int) -> None:
        if self._router is None:
            return
        try:
            data = codec.encode(msgspec.structs.replace(reply, id=id))
        except BaftError as error:
            data = codec.encode(codec.error_reply(error, id=id))
        if queue_message(self._router, [identity, data]):
            self.counters.sent += 1
        else:
            self.counters.dropped += 1

    async def close(self, linger: float = 0.5) -> None:
        """Close all links and cancel running handlers. Queued replies get `linger` seconds. Safe to call twice."""
        context, router, authenticator, monitor = (
            self._context,
            self._router,
            self._authenticator,
            self._handshake_monitor,
        )
        self._context = self._router = self._authenticator = self._handshake_monitor = None
        for link in self._links.values():
            link.close("this daemon is shutting down")
        self._links.clear()
        running = tasks = set(self._tasks)
        while running:  # a cancellation can be lost if it coincides with a reply
            for task in running:
                task.cancel()
            _, running = await asyncio.wait(running, timeout=0.05)
        await asyncio.gather(*tasks, return_exceptions=True)  # retrieve and discard their exceptions
        if monitor is not None:
            monitor.close()
        if router is not None:
            router.close(linger=round(linger * 1000))
        if authenticator is not None:
            authenticator.stop()
        if context is not None:
            await asyncio.get_running_loop().run_in_executor(None, call_uninterrupted, context.term)


class _HandshakeMonitor:
    """Monitors a bound ROUTER socket for failed handshakes. Use it only from the event loop thread.

    ZeroMQ disconnects a peer that has a wrong key, uses another protocol (which it does not report), or never completes
    the handshake. The connection may be gone by the time the failure is reported, so its address is recorded on accept.
    """

    def __init__(self, router: zmq.asyncio.Socket, on_failure: Callable[[str, str], None]) -> None:
        """Start monitoring. `on_failure` is called with the peer and the reason, which together form a sentence."""
        self._router = router
        self._on_failure = on_failure
        self._hosts: dict[int, str] = {}
        """Source address of each connection, by descriptor."""
        self._monitor: zmq.asyncio.Socket = call_uninterrupted(router.get_monitor_socket, _HANDSHAKE_EVENTS)

    async def watch(self) -> None:
        """Report failed handshakes until canceled."""
        why = ""
        while True:
            event = await recv_monitor_message(self._monitor)
            kind, value = event["event"], int(event["value"])
            if kind == zmq.EVENT_ACCEPTED:
                self._hosts[value] = _peer_host(value)
            elif kind in _HANDSHAKE_FAILURES:
                why = _HANDSHAKE_FAILURES[kind]  # a disconnect event with the descriptor follows
            elif kind == zmq.EVENT_DISCONNECTED:
                host = self._hosts.pop(value, "an unknown host")
                if why:
                    self._on_failure(f"a connection from {host}", f"{why}.")
                why = ""

    def close(self) -> None:
        """Stop monitoring. Call this before closing the ROUTER."""
        self._router.disable_monitor()
        self._monitor.close(0)


def _peer_host(descriptor: int) -> str:
    try:
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            return str(connection.getpeername()[0])
    except OSError:  # already disconnected
        return "an unknown host"
