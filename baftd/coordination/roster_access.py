"""Read and change the rosters in Redis, for a daemon or for a command on a host without one."""

from __future__ import annotations

import copy
import secrets
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from baftd.errors import TryAgain, UsageError
from baftd.supervision.model.incident import Request
from baftd.supervision.model.roster import Roster
from baftd.supervision.roster.rules import drain, readmit, submit
from baftd.wire.messages.roster import RosterReply, RosterRequest

if TYPE_CHECKING:
    from baftd.coordination.redis_coordinator import RedisCoordinator
    from baftd.coordination.redis_rosters import Stored

MAX_WRITE_ATTEMPTS = 20


class RosterAccess:
    """Every call may raise `Unreachable`. `on_event` gets the job and the text of each decision that is stored."""

    def __init__(self, coordinator: RedisCoordinator, lease: float, on_event: Callable[[str, str], None]) -> None:
        self.store = coordinator.rosters
        self._coordinator, self._lease, self._on_event = coordinator, lease, on_event

    async def read(self, job: str | None) -> RosterReply:
        """Return the roster or the account of a job, or of all jobs."""
        reply = RosterReply()
        for name in [job] if job else await self.store.jobs():
            stored = await self.store.read(name)
            is_over = (roster := stored.roster) is None or roster.phase == "over" or stored.idle > self._lease
            if roster is not None:
                reply.rosters[name] = await self._as_stopped(name, roster) if is_over else roster
            account = await self.store.read_account(name) if is_over else None
            if account and (roster is None or any(one.at > roster.started_at for one in account.entries)):
                reply.accounts[name] = account
            reply.now = stored.now
        return reply

    async def _as_stopped(self, job: str, roster: Roster) -> Roster:
        """Describe a job that is not running. It needs no node's memory if its newest step is durable."""
        evicted = roster.evicted
        if not all(one.has_moved for one in evicted.values()):
            view = await self._coordinator.view(job)
            newest = view.committed or view.peer or view.restored
            if view.token is None or (view.durable is not None and (newest or view.durable).step == view.durable.step):
                evicted = {node: replace(one, has_moved=True) for node, one in evicted.items()}
        return replace(roster, phase="over", evicted=evicted)

    async def update(self, job: str, stored: Stored, change: Callable[[Roster], None]) -> Stored | None:
        """Change a roster. Return None if another node has changed it first."""
        old = stored.roster or Roster(created_at=stored.now)
        change(new := copy.deepcopy(old))
        if new == old:
            return stored
        new.version, new.tag = old.version + 1, secrets.token_hex(8)
        stored = await self.store.write(job, stored.roster, new)
        if stored.roster != new:
            return None
        for event in new.events:
            if event not in old.events:
                self._on_event(job, event[2])
        return stored

    async def apply(self, request: RosterRequest) -> RosterReply:
        """Drain or readmit a node, or submit a request, and return the rosters that this concerns."""
        if request.action == "submit":
            return await self._submit(request.job, request.request)
        node, reply = request.node, await self.read(request.job)
        reply.rosters = {job: one for job, one in reply.rosters.items() if node in {*one.roles(), *one.members}}
        if not reply.rosters:
            jobs = f"job {request.job}" if request.job else "any job"
            hint = "`baftd nodes` lists the nodes of the jobs that run under `baftd run --nnodes`."
            raise UsageError(f"node {node!r} is not a node of {jobs}.", hint=hint)
        for job, roster in reply.rosters.items():
            action = partial(drain, force=request.force or roster.phase == "over")
            change = partial(action if request.action == "drain" else readmit, node=node, now=reply.now)
            await self._change(job, change)
            reply.rosters |= (await self.read(job)).rosters
        return reply

    async def _submit(self, job: str | None, request: Request | None) -> RosterReply:
        if not job or request is None or job not in (reply := await self.read(job)).rosters:
            raise UsageError("a request needs a job that runs with --nnodes.", hint="`baftd nodes` lists them.")
        await self._change(job, partial(submit, request=request, now=reply.now))
        return await self.read(job)

    async def _change(self, job: str, change: Callable[[Roster], None]) -> None:
        for _ in range(MAX_WRITE_ATTEMPTS):
            if await self.update(job, await self.store.read(job), change):
                return
        raise TryAgain(f"the nodes of job {job} keep changing.", hint="Try again in a moment.")
