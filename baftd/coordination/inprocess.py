"""The single-node coordinator, which runs in the daemon and persists to its state directory.

    <state_dir>/<job>/coordinator.json     which coordinator owns the job, and its current store ID
    <state_dir>/<job>/history              a log of epochs, lineage, quarantine, snapshot schedule and durable steps

The history does not record which steps are committed in memory. That is rebuilt after a restart: every restart creates
a new store ID, and a node that sees a new store ID reports everything it holds again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, cast

from baftd.checkpoint.commit.events import CommitPolicy, CoordinatorEvent, NodeJoined, WriteManifest
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import FencingToken, check_job_name, next_incarnation
from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.participants import Participants
from baftd.checkpoint.model.records import Effects, Record, needs_fsync
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import RestoreOptions, RestorePlan
from baftd.coordination.calls import Answer, Call, Join, Submission, dispatch, not_joined
from baftd.coordination.files import RecordLog, StateFiles
from baftd.coordination.interface import Health, Listener
from baftd.coordination.owner import Owner
from baftd.errors import BaftError, FormatError, JobNameError, TryAgain, UsageError
from baftd.telemetry import get_logger

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["InProcessCoordinator"]

_KIND = "in-process"


@dataclass
class _Job:
    machine: JobCoordinator
    log: RecordLog | None
    """None until something is stored for this job."""
    store: str
    unsaved: list[Record] = field(default_factory=list)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    holder: str = ""
    lease_ends: float = 0.0


class InProcessCoordinator:
    """A `Coordinator` for the ranks of one node. Use it from a single event loop."""

    def __init__(
        self,
        state_dir: Path,
        *,
        policy: CommitPolicy,
        files: StateFiles,
        random_bits: Callable[[], int],
        clock: Callable[[], float],
    ) -> None:
        """Create the coordinator. `random_bits` returns 64 random bits, and `clock` returns monotonic seconds."""
        self._state_dir = state_dir
        self._policy = policy
        self._files = files
        self._random_bits = random_bits
        self._clock = clock
        self._owner = Owner(state_dir, files, _KIND)
        self._jobs: dict[str, _Job] = {}
        self._opening = asyncio.Lock()
        self._node_info = NodeInfo("", "")
        self._listener: Listener = lambda job, instruction: None
        self._log = get_logger("coordination")

    @property
    def name(self) -> str:
        """Return "in-process"."""
        return _KIND

    @property
    def is_multi_node(self) -> bool:
        """Return False, because this coordinator sees only one node."""
        return False

    @property
    def _node(self) -> str:
        return self._node_info.name

    async def start(self, node: NodeInfo, listener: Listener, *, only: str | None = None) -> None:
        """Register this node. Raise `UsageError` if another coordinator owns a job in the state directory.

        With `only`, check just that job, because no other will be accessed.
        """
        self._node_info, self._listener = node, listener
        for job in await self.jobs() if only is None else (only,):
            self._owner.check(job, self._node)

    async def close(self) -> None:
        """Close all logs."""
        for job in self._jobs.values():
            async with job.lock:
                if job.log is not None:
                    job.log.close()
        self._jobs.clear()

    async def nodes(self, *, sure: bool = False, max_age: float = 0.0) -> NodeView:
        """Return this node."""
        return NodeView([NodeLease(self._node_info, True, 0.0)])

    def vanished_nodes(self) -> Mapping[str, NodeInfo]:
        """Return no nodes."""
        return {}

    def health(self) -> Health:
        """Report the coordinator as reachable, since it runs in this process."""
        return Health()

    async def require(self, job: str) -> None:
        """Return at once, since the coordinator runs in this process."""

    async def lead(self, job: str, *, unreachable: str = "") -> str:
        """Return this node's name."""
        return self._node

    async def pass_lead(self, job: str, leader: str, successor: str) -> None:
        """Do nothing, since there is no other node."""

    async def add_participants(self, job: str, nodes: Sequence[str]) -> None:
        """Do nothing, since there is no other node."""

    async def participants(self, job: str) -> Participants:
        """Return a list that rules out no node."""
        return Participants()

    async def leave_notice(self, job: str, kind: str, text: str) -> None:
        """Do nothing, since there is no other node."""

    async def read_notice(self, job: str, kind: str) -> str:
        """Return "", since there is no other node."""
        return ""

    async def jobs(self) -> Sequence[str]:
        """Return the jobs that have a history here."""
        # Skip names that were only queried. Otherwise a typo would become a known job.
        names = {name for name, job in self._jobs.items() if job.log is not None or job.unsaved}
        for name in await asyncio.to_thread(self._files.directories, self._state_dir):
            with contextlib.suppress(JobNameError):
                names.add(check_job_name(name))
        return sorted(names)

    async def history(self, job: str) -> History:
        """Return the live history. Callers must not modify or keep it."""
        return (await self._job(job)).machine.history

    async def records(self, job: str) -> tuple[Record, ...]:
        """Return the records that another coordinator needs to take over the job."""
        return (await self._job(job)).machine.to_records()

    async def view(self, job: str) -> JobView:
        """Return the job's current view."""
        return (await self._job(job)).machine.view

    async def join(self, job: str, inventory: ShardInventory | None) -> NodeJoined:
        """See `Coordinator.join`."""
        return cast(NodeJoined, await self._call(job, Join(self._node_info.incarnation, inventory)))

    # ------------------------------------------------------------------ running attempt

    async def report(self, job: str, messages: Sequence[RankMessage]) -> Sequence[CoordinatorReply]:
        """See `Coordinator.report`."""
        return [cast(CoordinatorReply, await self._call(job, message)) for message in messages]

    async def tick(self) -> float | None:
        """See `Coordinator.tick`."""
        for name, job in list(self._jobs.items()):
            due = job.machine.next_tick(self._clock())
            if due is not None and due <= 0:
                await self._apply(name, lambda machine: machine.tick(self._clock()))
        waits = [job.machine.next_tick(self._clock()) for job in self._jobs.values()]
        return min((wait for wait in waits if wait is not None), default=None)

    async def submit(self, job: str, call: Submission) -> None:
        """See `Coordinator.submit`."""
        if refusal := await self._call(job, call):
            raise not_joined(job, refusal.node)

    # ------------------------------------------------------------------ restore

    async def plan(
        self, job: str, inventories: Sequence[ShardInventory], **options: Unpack[RestoreOptions]
    ) -> RestorePlan:
        """See `Coordinator.plan`."""
        machine = (await self._job(job)).machine
        return machine.plan(inventories, **options)

    async def open_epoch(self, job: str, incarnation: str, plan: RestorePlan, *, world: int, expected: int) -> JobView:
        """See `Coordinator.open_epoch`."""
        await self._apply(
            job,
            lambda machine: machine.open_epoch(incarnation, plan, world=world, expected=expected, now=self._clock()),
        )
        return await self.view(job)

    async def source_failed(self, job: str, token: FencingToken, bad: BadSource) -> None:
        """See `Coordinator.source_failed`."""
        await self._apply(job, lambda machine: machine.source_failed(token, bad))

    async def source_verified(self, job: str, bad: BadSource) -> None:
        """See `Coordinator.source_verified`."""
        await self._apply(job, lambda machine: machine.source_verified(bad))

    async def reparent(self, job: str, token: FencingToken, plan: RestorePlan) -> JobView:
        """See `Coordinator.reparent`."""
        await self._apply(job, lambda machine: machine.reparent(token, plan))
        return await self.view(job)

    async def lease(self, job: str, holder: str, seconds: float) -> None:
        """See `Coordinator.lease`."""
        state = await self._job(job)
        now = self._clock()
        if state.holder not in ("", holder) and now < state.lease_ends:
            raise TryAgain(
                f"job {job}: {state.holder} is changing the restore plan (for {state.lease_ends - now:.0f} s at most)."
            )
        state.holder, state.lease_ends = holder, now + seconds

    async def release(self, job: str, holder: str) -> None:
        """See `Coordinator.release`."""
        state = await self._job(job)
        if state.holder == holder:
            state.holder = ""

    async def forget(self, job: str) -> None:
        """See `Coordinator.forget`."""
        state = await self._job(job)
        async with state.lock:
            if state.log is not None:
                state.log.close()
            self._jobs.pop(job, None)
            await asyncio.to_thread(self._owner.remove, job)

    # ------------------------------------------------------------------ state

    async def _call(self, job: str, call: Call) -> Answer | None:
        return await self._apply(job, lambda machine: dispatch(machine, self._node, call, self._clock()))

    async def _apply(self, name: str, change: Callable[[JobCoordinator], Effects[CoordinatorEvent]]) -> Answer | None:
        """Apply a change, persist its records, then announce its events and return its answer. Serialized per job."""
        job = await self._job(name)
        async with job.lock:
            ready = change(job.machine)
            job.unsaved += ready.records
            if job.unsaved:
                await self._persist(name, job)
        answer = None
        for event in ready.actions:
            if isinstance(event, Answer):
                answer = event
            elif not isinstance(event, WriteManifest) or event.node == self._node:
                self._listener(name, event)
        return answer

    async def _persist(self, name: str, job: _Job) -> None:
        """Persist the pending records.

        Records from a failed write stay pending and are retried first, because the state machine has already advanced
        and a decision must not be announced before it is stored.
        """
        records = tuple(job.unsaved)
        sync = any(needs_fsync(record) for record in records)
        try:
            if job.log is None or job.log.needs_rewrite:
                await asyncio.to_thread(self._rewrite_log, name, job)
            elif sync:
                await asyncio.to_thread(job.log.append, *records, sync=True)
            else:
                job.log.append(*records, sync=False)  # A page-cache write is too cheap to need a thread.
        except (OSError, BaftError) as error:
            if sync:
                raise
            self._log.warning("history_not_written", job=name, why=str(error))
            return
        job.unsaved.clear()

    def _rewrite_log(self, name: str, job: _Job) -> None:
        if job.log is None:
            directory = self._state_dir / name
            self._owner.claim(name, self._node, job.store)
            job.log = self._files.open_log(directory / "history").log
        job.log.rewrite(job.machine.to_records())

    async def _job(self, name: str) -> _Job:
        job = self._jobs.get(name)
        if job is None:
            async with self._opening:
                job = self._jobs.get(name)
                if job is None:
                    job = self._jobs[name] = await asyncio.to_thread(self._open, check_job_name(name))
        return job

    def _open(self, name: str) -> _Job:
        directory = self._state_dir / name
        previous = self._owner.check(name, self._node)
        store = next_incarnation(previous, self._random_bits())
        if previous is None and not self._files.directories(directory.parent).count(name):
            machine = JobCoordinator(name, store=store, policy=self._policy, now=self._clock())
            return _Job(machine, None, store)
        opened = self._files.open_log(directory / "history")
        if opened.problem:
            self._log.warning("history_damaged", job=name, why=opened.problem)
        records = self._valid_records(name, opened.records)
        self._owner.claim(name, self._node, store)
        machine = JobCoordinator.replay(name, records, store=store, policy=self._policy, now=self._clock())
        if self._policy.interval_fixed:
            change = machine.set_cadence(self._policy.interval)
            if change.records:
                opened.log.append(*change.records, sync=True)
        return _Job(machine, opened.log, store)

    def _valid_records(self, name: str, records: Sequence[Record]) -> list[Record]:
        """Return the records that the state machine can replay. Log and drop the others."""
        kept: list[Record] = []
        for record in records:
            try:
                JobCoordinator.replay(name, [record], store="", policy=self._policy)
            except (FormatError, UsageError, KeyError, TypeError, ValueError) as error:
                self._log.warning("history_record_dropped", job=name, why=str(error), record=str(record)[:200])
            else:
                kept.append(record)
        return kept
