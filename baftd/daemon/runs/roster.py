"""Relay between `baftd run --nnodes` and the job's roster in Redis, and take turns at deciding on that roster.

Every `baftd run` keeps a copy of the roster, and writes it back if Redis has an older one or none. After an outage,
every node's timeout starts again. If only new nodes reach an empty server, they can begin a run of their own. The older
roster replaces theirs as soon as one of its nodes returns.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from baftd.checkpoint.model.ids import check_job_name
from baftd.coordination.roster_access import RosterAccess
from baftd.daemon.recovery.spare_contact import SpareContact
from baftd.daemon.runs.device_claims import DeviceClaims
from baftd.daemon.runs.local_runs import LocalRuns
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.fanout import ask_nodes, memory_shards
from baftd.errors import TryAgain, Unreachable, UsageError
from baftd.settings.addresses import parse_address
from baftd.supervision.model.roster import Roster, RunReport
from baftd.supervision.model.roster_patch import make_patch
from baftd.supervision.roster.rules import LONG_SILENCE, MIN_LEASE, Observation, advance
from baftd.wire.messages.nodes.runs import RunProbe, RunProbeReply
from baftd.wire.messages.roster import RosterReply, RosterRequest, RosterSync, RosterSyncReply

if TYPE_CHECKING:
    from baftd.coordination.redis_coordinator import RedisCoordinator

PROBE_TIMEOUT = 1.0
"""Seconds for a silent member to answer. It is asked this long before its lease ends."""
LEAVING_TIMEOUT = 2.0
"""Seconds for a `baftd run` that was signaled with its daemon to report that, and for the roster to show it."""


@dataclass
class _LocalRun:
    """The `baftd run` of a job on this node."""

    instance: str
    synced_at: float
    contact: SpareContact
    is_leaving: bool = False
    holds: tuple[int, int] | None = None
    sent: Roster | None = None
    """The last roster that this daemon has sent to it."""
    is_counted_on: bool = False
    """Whether the roster last listed it as a node that is not leaving."""


class RosterHandler:
    """Handles `RosterSync`, `RosterRequest` and `RunProbe`.

    Attributes:
        listeners: Called with the job and its roster whenever the job's `baftd run` on this node reports. While one
            returns True, a `baftd run` with a running command is not told of changes.
    """

    def __init__(self, context: DaemonContext, clients: ClientTable, local_runs: LocalRuns) -> None:
        self.listeners: list[Callable[[str, Roster], bool | None]] = []
        self._context = context
        self._lease = max(context.settings.node_lease, MIN_LEASE)
        self._clients, self._claims = clients, DeviceClaims(context.node, context.clock)
        self._local_runs = local_runs
        self._runs: dict[str, _LocalRun] = {}
        self._has_synced = asyncio.Event()
        self._host, self._started_at = "", inf

    def start(self, control_address: str) -> None:
        """Record that the daemon now accepts requests, and where other nodes reach it."""
        self._started_at = self._context.clock()
        self._host = parse_address(control_address.removeprefix("tcp://"))[0] if control_address else ""

    async def apply(self, message: RosterRequest) -> RosterReply:
        """List the rosters, or change one for an operator."""
        return await (self.read(message.job) if message.action == "list" else self._access.apply(message))

    def on_probe(self, message: RunProbe) -> RunProbeReply:
        """Tell another node whether the job's `baftd run` is still here."""
        run = self._runs.get(check_job_name(message.job))
        return RunProbeReply(max(0.0, self._context.clock() - (run.synced_at if run else self._started_at)))

    async def wait_for_leaving_runs(self) -> None:
        """Keep relaying for a moment after SIGTERM. Otherwise a preempted run would seem to have vanished."""
        clock = self._context.clock
        deadline = clock() + LEAVING_TIMEOUT

        def may_be_leaving(run: _LocalRun) -> bool:
            return run.is_counted_on and clock() < run.synced_at + LEAVING_TIMEOUT

        with contextlib.suppress(asyncio.TimeoutError):  # Only the daemon was signaled.
            while any(map(may_be_leaving, self._runs.values())):
                self._has_synced.clear()
                await asyncio.wait_for(self._has_synced.wait(), deadline - clock())

    async def read(self, job: str | None) -> RosterReply:
        """Return the roster of a job, or of all jobs. Raises `Unreachable`."""
        return await self._access.read(job) if self._context.coordinator.is_multi_node else RosterReply()

    @property
    def _access(self) -> RosterAccess:
        if not self._context.coordinator.is_multi_node:
            raise UsageError(
                "--nnodes needs Redis, but the daemon of this node runs without it.",
                hint="Run `baftd stop`, and then set `redis` on all nodes. `baftd init` writes such settings.",
            )
        return RosterAccess(cast("RedisCoordinator", self._context.coordinator), self._lease, self._on_event)

    def _on_event(self, job: str, text: str) -> None:
        self._context.log.info("roster_changed", job=job, what=text)

    async def sync(self, message: RosterSync) -> RosterSyncReply:
        """Pass the report of this node's `baftd run` on to Redis, and return the roster if it has changed."""
        context, store, job = self._context, self._access.store, message.job
        run = await self._local_run(message)
        stored = await store.sync(job, context.node, self._complete(job, message.report, run), self._lease)
        is_behind = message.known is not None and (stored.roster is None or stored.roster.revision < message.known)
        if is_behind and message.copy is not None:
            stored = await store.write(job, stored.roster, message.copy)
        elif not is_behind and stored.observation is not None:
            if stored.roster is not None:
                await self._investigate(job, stored.roster, stored.observation)
            decide = partial(advance, seen=stored.observation, lease=self._lease)
            stored = await self._access.update(job, stored, decide) or stored
        reply = RosterSyncReply(context.node, self._host, stored.now, wants_copy=is_behind)
        if (roster := stored.roster) is None or is_behind:
            return reply
        run.is_counted_on = context.node in roster.nodes and roster.unavailable_kind(context.node) != "leaving"
        self._has_synced.set()
        run.contact.update(roster)
        reply.worked_at = roster.worked_at
        is_withheld = not self._claims.follow(job, message.report, roster, self._training_jobs())
        for listener in self.listeners:
            if listener(message.report.job or job, roster) and message.report.state == "running":
                is_withheld = True
        if is_withheld or roster.revision == message.known:
            return reply
        if run.sent is not None and run.sent.revision == message.known:
            reply.patch = make_patch(run.sent, roster)
        else:
            reply.roster = roster
        run.sent = roster
        return reply

    def _training_jobs(self) -> set[str]:
        return {client.job for client in self._clients if client.is_present}

    def _complete(self, job: str, report: RunReport, run: _LocalRun) -> RunReport:
        """Add what only the daemon knows to a report."""
        # A trainer that has reconnected to this daemon has sent its options to an earlier one.
        ranks = [one for one in self._clients.of_job(report.job) if one.is_training and one.resume.requested_at]
        reshards = any(one.resume.options[2] for one in ranks) if ranks else None
        report = self._claims.annotate(job, report, self._training_jobs())
        is_restored = self._local_runs.is_restored(report.job or job)
        is_cut_off = run.contact.is_cut_off
        return replace(
            report, holds=run.holds, reshards=reshards, is_restored=is_restored, is_cut_off=is_cut_off, devices={}
        )

    async def _local_run(self, message: RosterSync) -> _LocalRun:
        context, run, now = self._context, self._runs.get(message.job), self._context.clock()
        if run is None or run.instance != message.report.instance:
            if run is not None and not run.is_leaving and now < run.synced_at + MIN_LEASE:
                raise TryAgain(
                    f"another `baftd run --nnodes` of job {message.job} is running on node {context.node}.",
                    hint="Start one on each node, and let its launcher start the node's ranks.",
                )
            run = self._runs[message.job] = _LocalRun(message.report.instance, now, SpareContact(context, message.job))
            with contextlib.suppress(asyncio.TimeoutError):  # The previous node ranks are the next best guess.
                run.holds = await asyncio.wait_for(self._held_node_rank(message.job), PROBE_TIMEOUT)
        run.synced_at, run.is_leaving = now, message.report.state == "left"
        return run

    async def _held_node_rank(self, job: str) -> tuple[int, int] | None:
        shards, _ = await memory_shards(self._context, [self._context.node], job)
        own = {(one.shard.token.epoch, one.shard.rank) for one in shards if one.source.tier == "memory"}
        ranks = [rank for epoch, rank in own if epoch == max(own)[0]]
        return (max(own)[0], min(ranks) // len(ranks)) if own else None

    async def _investigate(self, job: str, roster: Roster, seen: Observation) -> None:
        """Add what the reports cannot tell. A silent member may only have lost Redis, or be upgrading its daemon."""
        current = {node: report for node, report in seen.reports.items() if report.generation == roster.generation}
        await self._check_self_contained(roster, seen, current)
        limit = self._lease - PROBE_TIMEOUT
        silent = await self._members_to_probe(roster, seen, current, limit)
        if not silent:
            return
        probe = RunProbe(node=self._context.node, job=job)
        asking = start_optional_task(ask_nodes(self._context, silent, probe, RunProbeReply, PROBE_TIMEOUT))
        while True:
            done, _ = await asyncio.wait({asking}, timeout=PROBE_TIMEOUT / 10)
            if done:
                break
            stored = await self._access.store.read(job)
            if stored.roster != roster:
                return  # Another node has decided first, and this node's `baftd run` is waiting to learn that.
        answers = asking.result()
        unreachable = [node for node, error in answers.errors.items() if isinstance(error, Unreachable)]
        without_run = [node for node, reply in answers.replies.items() if reply.silent >= limit]
        seen.lost = unreachable + without_run

    async def _check_self_contained(self, roster: Roster, seen: Observation, current: Mapping[str, RunReport]) -> None:
        """Set `seen.is_self_contained` while the job may still need the shards of an evicted node."""
        trainer = next((report for report in current.values() if report.state == "running" and report.epoch), None)
        if trainer is None or all(eviction.has_moved for eviction in roster.evicted.values()):
            return
        view = await self._context.coordinator.view(trainer.job)
        is_current = view.token is not None and view.token.epoch >= trainer.epoch
        seen.is_self_contained = is_current and view.is_self_contained(nodes=len(roster.members))

    async def _members_to_probe(
        self, roster: Roster, seen: Observation, current: Mapping[str, RunReport], limit: float
    ) -> list[str]:
        """Return the members that have not reported for `limit` seconds, and have no excuse for that."""
        members = [node for node in roster.members if node in roster.nodes and node not in roster.lost]
        silent = [node for node in members if seen.silent[node] >= limit]
        if not silent or roster.phase != "running":
            return silent
        coordinator = self._context.coordinator
        running = {lease.info.name for lease in await coordinator.nodes() if not lease.stopped}
        running.update(coordinator.vanished_nodes())

        def is_excused(node: str) -> bool:
            may_be_upgrading = node not in running and seen.silent[node] < LONG_SILENCE * self._lease
            is_done = node in current and current[node].state == "done"
            return may_be_upgrading or is_done

        return [node for node in silent if not is_excused(node)]
