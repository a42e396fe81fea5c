"""Send this node's heartbeats, and tell a silent node from a Redis that holds up everyone's heartbeats.

Heartbeats have their own connection, so they wait for no other call of this daemon. If one is not answered promptly,
another is sent over the main link. That detects an outage, and keeps the lease if only the first connection is broken.

Redis serves its connections in turn, so whatever delays this node's heartbeats there also delays the others'. After
such a delay, this node extends their leases in its own view. A node that alone is cut off or paused extends no lease in
any other view, so a dead node is still found on time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable

from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.redis_link import RedisLink
from baftd.coordination.redis_nodes import HEARTBEATS_PER_LEASE, HeartbeatReply, NodeRegistry
from baftd.errors import BaftError, TryAgain
from baftd.telemetry import get_logger

__all__ = ["LeaseKeeper"]

_MAX_INTERVAL = 5.0
"""Seconds. Heartbeats also detect an outage, so a long lease must not make them rare."""
_RETRY_DELAY = 0.25
"""Seconds after which a heartbeat that has failed or is unanswered is sent again."""
_DELAY_FACTOR = 3
"""Another node's heartbeat may be later than this node's, because it has to reconnect or was due earlier."""


class LeaseKeeper:
    """Renews this node's lease from `start` until `stop`. Use it from a single event loop."""

    def __init__(
        self,
        registry: NodeRegistry,
        main_link: RedisLink,
        own_link: RedisLink,
        on_renewal: Callable[[HeartbeatReply], Awaitable[None]],
    ) -> None:
        """Create the keeper. Heartbeats do not wait for `on_renewal`, which is retried if it raises `BaftError`."""
        self._registry = registry
        registry.lease_extension = self._lease_extension
        self._main_link = main_link
        self._own_link = own_link
        self._on_renewal = on_renewal
        self._interval = min(registry.lease / HEARTBEATS_PER_LEASE, _MAX_INTERVAL)
        self._retry_delay = min(self._interval / 2, _RETRY_DELAY)
        self._due_at = math.inf
        self._attempted = asyncio.Event()
        """Set when a heartbeat has succeeded or failed."""
        self._unhandled: HeartbeatReply | None = None
        """The combination of the replies that `on_renewal` has not yet processed."""
        self._delays: list[tuple[float, float]] = []
        """The seconds by which recent heartbeats were late, each with the time by which all nodes have caught up."""
        self._tasks: list[asyncio.Task[None]] = []
        self._log = get_logger("coordination")

    def start(self) -> None:
        """Start sending heartbeats. The first is due after one interval."""
        self._due_at = _now() + self._interval
        self._tasks = [
            asyncio.create_task(self._renew(), name="lease of this node"),
            asyncio.create_task(self._follow_up(), name="replies to heartbeats"),
        ]

    async def stop(self) -> None:
        """Stop sending heartbeats."""
        await cancel_and_wait(*self._tasks)

    def _lease_extension(self) -> float:
        """Return the seconds by which Redis may have held up the other nodes' heartbeats."""
        now = _now()
        longest = max([now - self._due_at, *(delay for delay, _ in self._recent_delays(now))])
        return max(_DELAY_FACTOR * longest - self._interval, 0.0)  # A lease has one interval to spare.

    async def _renew(self) -> None:
        pause = self._interval
        while True:
            await asyncio.sleep(pause)
            pause = self._interval
            try:
                await self._send(self._own_link)
            except BaftError as error:
                self._log.debug("lease_not_renewed", why=str(error))
                pause = self._retry_delay
            self._attempted.set()

    async def _follow_up(self) -> None:
        """Repeat a missing heartbeat over the main link, and pass the replies to `on_renewal`."""
        while True:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._attempted.wait(), self._due_at + self._retry_delay - _now())
            self._attempted.clear()
            try:
                if _now() >= self._due_at or not self._main_link.health().reachable:
                    await self._send(self._main_link)
                if (reply := self._unhandled) is not None:
                    await self._on_renewal(reply)
                    if self._unhandled is reply:
                        self._unhandled = None
            except BaftError as error:
                self._log.debug("lease_not_renewed", why=str(error))
                await asyncio.sleep(self._retry_delay)
                self._attempted.set()

    async def _send(self, link: RedisLink) -> None:
        try:
            reply = await self._registry.heartbeat(link)
        except TryAgain:
            self._record_answer()
            raise
        self._record_answer()
        earlier = self._unhandled or HeartbeatReply()
        self._unhandled = HeartbeatReply(reply.late or earlier.late, reply.forgotten or earlier.forgotten)

    def _record_answer(self) -> None:
        now = _now()
        self._delays = [*self._recent_delays(now), (now - self._due_at, now + self._registry.grace_period)]
        self._due_at = now + self._interval

    def _recent_delays(self, now: float) -> list[tuple[float, float]]:
        """Return the delays from which other nodes may not have recovered. They cannot while Redis is still slow."""
        waited = max(now - self._due_at, 0.0)
        return [(delay, until + waited) for delay, until in self._delays if now < until + waited]


def _now() -> float:
    return asyncio.get_running_loop().time()
