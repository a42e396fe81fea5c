"""Deliver each message to its handler, and turn the handler's result or error into the reply.

`baftd.daemon.routes` has the table of handlers. This module has what all of them share: the order in which messages are
handled, duplicates, progress reports, and what happens while the daemon starts or stops.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias, TypeVar, cast

from msgspec import structs

from baftd.checkpoint.model.ids import check_job_name
from baftd.daemon.handlers.keepalive import Keepalive
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, ProtocolError, TryAgain
from baftd.wire.codec import error_reply
from baftd.wire.messages import ErrorReply, Message, Reply, Request
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.server import Peer

T = TypeVar("T")
Result: TypeAlias = T | Awaitable[T]
"""What a handler returns, which may be a plain function or a coroutine function."""

InShutdown: TypeAlias = Literal["answer", "refuse", "defer", "drop"]
"""While the daemon finishes its writes, it answers a message, or refuses it with `TryAgain`. A trainer keeps a deferred
or dropped message for the next daemon, and a dropped one gets no reply at all.
"""


@dataclass(frozen=True)
class ClientRoute:
    """How the daemon handles one type of message from a trainer, a `baftd run` or a command on its node."""

    kind: type[Message]
    handler: Callable[[Peer, Any], Result[Reply | None]]
    """Returns the reply, or None if there is none or the handler sends it itself."""
    in_shutdown: InShutdown
    is_ordered: bool = False
    """Handle it before the next message is read. Otherwise it runs as a task."""
    reports_to: Literal["command", "trainer"] | None = None
    """The kind of sender that gets progress reports, because the duration depends on the size of a job."""


@dataclass(frozen=True)
class NodeRoute:
    """How the daemon handles one type of request from another daemon, or from itself."""

    kind: type[Message]
    handler: Callable[[Any], Result[NodeReply]]
    needs_jobs: bool = True
    """Another daemon must wait until the jobs are reopened, because they would be reported as absent before."""


async def resolve(result: Result[T]) -> T:
    """Return the value of a handler's result."""
    if result is None:  # as for the messages of every step
        return cast(T, None)
    return await result if inspect.isawaitable(result) else result


class ClientDispatcher:
    """Handles the messages from the daemon's socket."""

    def __init__(
        self, context: DaemonContext, clients: ClientTable, keepalive: Keepalive, routes: Iterable[ClientRoute]
    ) -> None:
        self.routes = {route.kind: route for route in routes}
        self._context = context
        self._clients = clients
        self._keepalive = keepalive

    async def dispatch(self, peer: Peer, message: Request) -> None:
        """Handle a message, or start a task that does."""
        self._context.counters.add("messages")
        route = self.routes[type(message)]
        if route.is_ordered:
            await self._handle(route, peer, message)
        else:
            self._context.tasks.start(self._handle(route, peer, message), f"{type(message).__name__} of {peer.pid}")

    async def dispatch_in_shutdown(self, peer: Peer, message: Request) -> None:
        """Handle a message that arrives while the daemon finishes its writes."""
        action = self.routes[type(message)].in_shutdown
        if action == "answer":
            await self.dispatch(peer, message)
        elif action != "drop":
            error = TryAgain(
                f"the daemon of node {self._context.node} is shutting down.",
                hint="It is finishing durable writes; run `baftd start` after it has exited.",
            )
            # A reply with ID 0 answers no request, so the trainer keeps its request and sends it again later.
            is_deferred = action == "defer" or self._clients.of_peer(peer) is not None
            reply = error_reply(error, id=0 if is_deferred else message.id)
            reply.field = "hello"
            self._context.server.send(peer, reply)

    async def _handle(self, route: ClientRoute, peer: Peer, message: Request) -> None:
        context = self._context
        reply: Reply | None
        try:
            is_duplicate = self._clients.of_peer(peer) is not None and not context.server.admit(peer, message)
            if is_duplicate:
                return
            with self._reporting_progress(route, peer, message):
                reply = await resolve(route.handler(peer, message))
        except BaftError as error:
            context.counters.add("errors_answered")
            reply = error_reply(error)
            reply.field = reply.field or str(type(message).__struct_config__.tag)
        except Exception as error:  # no message may crash the daemon; log, count and reply
            context.counters.add("internal_errors")
            context.log.exception("message_failed", message=type(message).__name__, pid=peer.pid)
            text = f"the daemon failed to handle {type(message).__name__}: {type(error).__name__}: {error}"
            reply = ErrorReply(code="error", message=text[:4000])
        if reply is not None:
            context.server.send(peer, structs.replace(reply, id=message.id))  # Several requests may share a reply.

    def _reporting_progress(
        self, route: ClientRoute, peer: Peer, message: Request
    ) -> contextlib.AbstractContextManager[None]:
        if route.reports_to == "command":
            return self._keepalive.reporting_to_command(getattr(message, "job", None), peer, message.id)
        if route.reports_to == "trainer" and (client := self._clients.of_peer(peer)) is not None:
            return self._keepalive.reporting(client.job, peer, message.id)
        return contextlib.nullcontext()


class NodeDispatcher:
    """Answers the requests of daemons. The control channel sends a raised `BaftError` back."""

    def __init__(self, routes: Iterable[NodeRoute], jobs_reopened: Callable[[], Awaitable[object]]) -> None:
        self.routes = {route.kind: route for route in routes}
        self._jobs_reopened = jobs_reopened

    async def answer_other(self, node: str, request: NodeRequest) -> NodeReply:
        """Answer the daemon on `node`."""
        if self._route(request).needs_jobs:
            await self._jobs_reopened()
        return await self.answer_own(node, request)

    async def answer_own(self, node: str, request: NodeRequest) -> NodeReply:
        """Answer this daemon, which also asks while it reopens its jobs."""
        if (job := getattr(request, "job", None)) is not None:
            check_job_name(job)
        return await resolve(self._route(request).handler(request))

    def _route(self, request: NodeRequest) -> NodeRoute:
        if type(request) not in self.routes:
            raise ProtocolError(f"this daemon does not handle {type(request).__name__}.", field="type")
        return self.routes[type(request)]
