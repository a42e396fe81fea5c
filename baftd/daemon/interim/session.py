"""A member's connection to the interim coordinator of its attempt."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from baftd.checkpoint.commit.events import CoordinatorEvent, NodeJoined, PublishView
from baftd.checkpoint.model.reports import CoordinatorReply
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Call
from baftd.daemon.interim.codec import decode, encode
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_node
from baftd.daemon.runtime.wire_convert import read_token
from baftd.errors import BaftError, Unreachable
from baftd.wire.messages.nodes.interim import InterimCall, InterimInvitation, InterimReply

__all__ = ["InterimSession"]

CALL_TIMEOUT = 5.0
"""Seconds for the host to answer."""


class InterimSession:
    """Sends calls to the host and delivers its events, in order and once each. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        invitation: InterimInvitation,
        view: JobView,
        deliver: Callable[[CoordinatorEvent], None],
        on_end: Callable[[str], None],
    ) -> None:
        """Start polling. `on_end` receives the reason when the host ends the session or stops answering."""
        self.job, self.host = invitation.job, invitation.node
        self.token = read_token(invitation.token)
        self.view = view
        """The newest view from the host."""
        self.liveness = dict.fromkeys(invitation.members, True)
        """Whether each member is alive. It is replaced when that changes, and never modified."""
        self.closed = False
        self._context = context
        self._cursor = invitation.cursor
        self._lost: list[str] = []
        """The members whose lease has expired on the host."""
        self._deliver = deliver
        self._on_end = on_end
        context.tasks.start(self._poll(), f"interim events of {self.job}")

    async def call(self, *calls: Call, wait: bool = False) -> list[Any]:
        """Return the answers to `calls`, after the events that they caused were delivered.

        With `wait`, the host delays its reply briefly until it has an event. Raises `Unreachable` or a call's error.
        """
        context = self._context
        request = InterimCall(
            node=context.node,
            job=self.job,
            store=self.view.store,
            cursor=self._cursor,
            has_redis=context.coordinator.health().reachable,
            wait=wait,
            calls=[encode(call) for call in calls],
        )
        reply = await ask_node(context, self.host, request, InterimReply, CALL_TIMEOUT)
        self._receive(reply)
        if self.closed:
            raise Unreachable(f"job {self.job}: node {self.host} no longer coordinates it; try again.")
        answers = [decode(data, CoordinatorEvent) for data in reply.answers]
        for answer in answers:
            self._observe(answer)
        return answers

    def _receive(self, reply: InterimReply) -> None:
        for number, data in reply.events:
            if number > self._cursor and not self.closed:  # Concurrent replies can carry the same events.
                self._cursor, event = number, decode(data, CoordinatorEvent)
                self._observe(event)
                self._deliver(event)
        self._cursor = max(self._cursor, reply.cursor)
        if reply.lost != self._lost:
            self._lost = reply.lost
            self.liveness = dict.fromkeys(self.liveness, True) | dict.fromkeys(reply.lost, False)
        if reply.ended and not self.closed:
            self._on_end(f"node {self.host} has ended it")

    def _observe(self, event: CoordinatorEvent) -> None:
        if isinstance(event, PublishView | NodeJoined | CoordinatorReply) and event.view.version > self.view.version:
            self.view = event.view

    async def _poll(self) -> None:
        try:
            while not self.closed:
                await self.call(wait=True)
        except BaftError as error:
            if not self.closed:
                self._on_end(error.message)
