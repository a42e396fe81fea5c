"""Reach a cluster from a host without a daemon. The host listens on no port, stores nothing and is not registered."""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import AsyncExitStack
from typing import TypeVar

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.cli.common.options import NoDaemon
from baftd.cli.common.progress_display import ProgressLine
from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address
from baftd.coordination.roster_access import RosterAccess
from baftd.errors import ProtocolError, Unreachable, UsageError
from baftd.settings import Settings
from baftd.supervision.roster.rules import MIN_LEASE
from baftd.wire import codec
from baftd.wire.keys import AllowList, load_keys
from baftd.wire.links import Links
from baftd.wire.messages import Message, Ping, RestoreRequest, StatusReply
from baftd.wire.messages.nodes.runs import Relay, RelayReply
from baftd.wire.messages.operator import RestoreQuery, RestoreState
from baftd.wire.messages.roster import RosterRequest

MAX_CANDIDATES = 4
PROBE_TIMEOUT = 3.0
QUERY_INTERVAL = 0.25
"""Seconds between the queries that follow a relayed restore."""
MAX_RESTORE_SECONDS = 7 * 86400.0
"""The daemon ends a restore that stalls, and heartbeats reveal a lost daemon."""

R = TypeVar("R")


class RemoteCluster:
    """Answers requests for rosters from Redis, and relays all others to a daemon.

    Attributes:
        nodes: The registered nodes, as of the last request.
        via: The node whose daemon has answered the last relayed request, or "".
        has_sent_restore: Whether that daemon may have received a `RestoreRequest`.
    """

    def __init__(self, settings: Settings, job: str | None) -> None:
        self.nodes: dict[str, NodeLease] = {}
        self.via = ""
        self.has_sent_restore = False
        self._settings, self._job = settings, job

    def ask(self, message: Message, kind: type[R], timeout: float, progress: ProgressLine) -> R:
        """Return the reply. Raises `NoDaemon`, `Unreachable` without Redis or the secrets, or the daemon's error."""
        if not isinstance(reply := asyncio.run(self._ask(message, timeout, progress)), kind):
            raise ProtocolError(f"node {self.via} answered {type(message).__name__} with {type(reply).__name__}.")
        return reply

    async def _ask(self, message: Message, timeout: float, progress: ProgressLine) -> Message:
        async with AsyncExitStack() as stack:
            try:
                access, links = await self._open(stack)
            except UsageError as error:  # The exit status stays that of a missing daemon.
                raise Unreachable(error.message, hint=error.hint) from error
            if isinstance(message, RosterRequest):
                return await (access.read(message.job) if message.action == "list" else access.apply(message))
            if isinstance(message, RestoreQuery):  # Only the daemon that got the restore knows it.
                return await _relay(links, self.via, message, timeout)
            rosters = (await access.read(self._job)).rosters.values()
            members = [node for one in rosters if one.phase != "over" for node in one.members]
            await self._choose_daemon(links, members)
            if isinstance(message, RestoreRequest):
                return await self._follow_restore(links, message, timeout, progress)
            reply = await _relay(links, self.via, message, timeout)
            if isinstance(reply, StatusReply) and not reply.jobs and reply.elsewhere:  # only its nodes know the details
                await self._choose_daemon(links, next(iter(reply.elsewhere.values())))
                reply = await _relay(links, self.via, message, timeout)
            return reply

    async def _follow_restore(
        self, links: Links, message: RestoreRequest, timeout: float, progress: ProgressLine
    ) -> Message:
        """Relay a restore and show its progress. The queries also tell the daemon that this command still waits."""
        self.has_sent_restore = True
        restoring = asyncio.ensure_future(_relay(links, self.via, message, MAX_RESTORE_SECONDS))
        try:
            while not (await asyncio.wait([restoring], timeout=QUERY_INTERVAL))[0]:
                state = await _relay(links, self.via, RestoreQuery(message.command), timeout)
                if isinstance(state, RestoreState) and state.progress is not None:
                    progress(state.progress)
            return await restoring
        finally:
            await cancel_and_wait(restoring)

    async def _open(self, stack: AsyncExitStack) -> tuple[RosterAccess, Links]:
        settings = self._settings
        address = Address.read(
            settings.redis, settings.redis_password_file, settings.redis_ca, settings.redis_sentinel_password_file
        )
        redis = RedisCoordinator(
            address,
            policy=CommitPolicy(interval_fixed=False),  # Even a query would apply a fixed interval to its job.
            lease=settings.node_lease,
            random_bits=lambda: secrets.randbits(64),
            clock=time.monotonic,
        )
        stack.push_async_callback(redis.close)
        self.nodes = {one.info.name: one for one in await redis.nodes()}
        keys, allowed = load_keys(settings.keys), AllowList(settings.keys / "allowed")
        name = allowed.node_of(keys.public) if keys else None
        keyed = [one.info for one in self.nodes.values() if one.info.key]
        if keyed and (name is None or not any(allowed.allows(one.name, one.key) for one in keyed)):
            hint = "Copy the cluster's key directory to this host, and set keys_dir."
            raise Unreachable(f"{settings.keys} does not hold a key of this cluster.", hint=hint)
        links = Links.for_command(name or settings.node, self._find, keys if keyed else None, allowed)
        stack.push_async_callback(links.close)
        return RosterAccess(redis, max(settings.node_lease, MIN_LEASE), lambda job, text: None), links

    async def _find(self, node: str) -> NodeInfo:
        return self.nodes[node].info

    async def _choose_daemon(self, links: Links, preferred: list[str]) -> None:
        """Set `via` to a daemon that answers. Only the probe is repeated, because a restore must not run twice."""
        live = [one for one in self.nodes.values() if one.alive and not one.stopped]
        live.sort(key=lambda one: (one.info.name not in preferred, one.info.name != self.via, one.silent))
        self.via, why, hint = "", "none is running in the cluster.", "Run `baftd start` on a training node."
        for one in live[:MAX_CANDIDATES]:
            try:
                await _relay(links, one.info.name, Ping(), PROBE_TIMEOUT)
            except (Unreachable, ProtocolError) as error:
                why, hint = error.message, error.hint or "Check that this host can reach the nodes' `listen` port."
            else:
                self.via = one.info.name
                return
        raise NoDaemon(f"no daemon answers on this host, and {why}", hint=hint)


async def _relay(links: Links, node: str, message: Message, timeout: float) -> Message:
    reply = await links.request(node, Relay(codec.encode(message), node=links.node), timeout=timeout)
    return codec.decode_reply([reply.data]) if isinstance(reply, RelayReply) else reply
