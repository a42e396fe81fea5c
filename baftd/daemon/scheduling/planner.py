"""The planning loop of a job on this node: turns rank timings into copy plans and a snapshot interval.

The policy lives in `baftd.scheduling.governor`, which has no clock. This module feeds it and executes its decisions:

    Declare, Timings  ->  validate, sample events  ->  Governor.add     at every step of every rank
    a timer           ->  Governor.decide          ->  CopyPlan to ranks, proposal to the coordinator

Reported values are range-checked first and affect only the plans of their own job. Scalars are used at every step.
Events are sampled densely at the start of a job and when plans are missed, and otherwise within a fixed CPU budget,
because the daemon competes with training for CPU. All ranks are sampled at the same steps.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import NamedTuple

from baftd.checkpoint.model.cadence import CadenceProposal, crosses
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Propose
from baftd.daemon.runtime.clients import Client
from baftd.daemon.scheduling.interface import ScheduledJob
from baftd.daemon.scheduling.mtbf import FailureStats
from baftd.daemon.scheduling.sampling import CPU_BUDGET, REPLAN_DENSE_STEPS, WARMUP_STEPS, EventSampler
from baftd.daemon.scheduling.schedules import build_schedules
from baftd.daemon.scheduling.trace_store import TraceStore
from baftd.errors import BaftError, FormatError
from baftd.scheduling.events import EVENT_BYTES
from baftd.scheduling.governor import Decision, Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.scheduling.turnaround import Turnaround
from baftd.system.cgroups import usable_cores
from baftd.wire import codec
from baftd.wire.messages import CopyPlan, DeviceInfo, RankStep, ScheduleInfo, Timings, WireToken

__all__ = ["AttemptTimings", "CopyMode", "SnapshotPlanner", "max_step_jump"]

DECISION_INTERVAL = 1.0
"""Seconds between decisions. A tenth of this during a job's first steps, and longer if deciding exceeds
`CPU_BUDGET`.
"""
MAX_STEPS_AHEAD = 1 << 20
"""How far a reported step may be ahead of the job's latest known step."""
MAX_STEP_JUMP = 256
"""How many boundaries a step may be ahead without confirmation. Ranks report each one, and few timings are lost. A
larger jump is accepted from the second such step on, and one such rank alone does not move the job's step.
"""
RANK_TIMEOUT = 60.0
"""Seconds without timings after which a rank no longer counts toward the job's step."""
MAX_PERIOD_NS = 7 * 86400 * 10**9
"""Upper limit on the duration of one step."""
RESEND_PLAN_STEPS = 4
"""Step boundaries after which a plan that the rank does not follow is sent again."""
MAX_COUNT = 1 << 32
"""Upper limit on the windows or events of one step."""
MAX_GENERATION = 1 << 48
IDLE_INTERVALS = 3.5
"""Snapshot intervals without a commit after which a job counts as idle. Two consecutive probes must not suffice."""


def max_step_jump(stride: int) -> int:
    """Return `MAX_STEP_JUMP` in steps, for a rank whose boundaries advance by up to `stride` steps."""
    return min(MAX_STEP_JUMP * stride, MAX_STEPS_AHEAD)


def _read_cpu_clocks() -> tuple[int, int]:
    """Return the CPU time of the daemon and of its event loop, in ns."""
    return time.process_time_ns(), time.thread_time_ns()


class CopyMode(NamedTuple):
    """How a rank copies from its device, as last reported. See the fields of the same name in `Timings`."""

    host_memory: str = ""
    gate: str = ""

    @property
    def is_blocking(self) -> bool:
        """Return True if training waits for the whole copy."""
        return self.host_memory == "pageable" or self.gate == "none"


@dataclass
class _RankState:
    """Planner state of one rank, in addition to its profile in the governor."""

    setup: RankSetup
    reported_schedule: ScheduleInfo | None
    max_snapshot_bytes: int
    """Size of the largest snapshot that the rank has registered."""
    copy_mode: CopyMode = field(default_factory=CopyMode)
    latest_step: int = -1
    """The step before the boundary that ended the latest reported period."""
    reported_at: float = 0.0
    """Time at which `latest_step` was reported."""
    unconfirmed_step: int = -1
    """The last reported step if it was too far ahead to accept, else -1."""
    plan_rejected: bool = False
    """Whether the last plan could not be encoded. Used to warn only once."""
    generation: int = 0
    plan: CopyPlan | None = None
    plan_sent_at_step: int = -1
    """The rank's latest step when its plan was sent."""


class _Proposal(NamedTuple):
    """An interval proposal, and the coordinator instance (`store`) that received it."""

    store: str
    token: FencingToken
    every: int
    probe: int
    slowest: int
    rung: str
    stalled_at: int
    """The interval whose link wait is included in the proposed step time, or 0 if there is no such wait."""
    stride: int


class AttemptTimings(NamedTuple):
    """The timings that the ranks of one attempt reported, and the decisions made for them."""

    epoch: int
    setups: Mapping[int, RankSetup]
    governor: Governor
    traces: TraceStore
    latest_step: int
    """See `SnapshotPlanner.latest_step`."""
    view: JobView | None
    """The last job state received from the coordinator during that attempt."""
    copy_modes: Mapping[int, CopyMode]


class SnapshotPlanner:
    """Plans snapshot copies and proposes the snapshot interval for one job. Use only on the event loop."""

    def __init__(self, job: ScheduledJob) -> None:
        settings = job.context.settings
        self._job = job
        self._clock = job.context.clock
        self._budget = settings.overhead_budget
        interval = settings.interval
        self._fixed = Interval() if interval is None else Interval(interval.steps, interval.seconds)
        self._probe = settings.overhead_probe if interval is None else 0
        self._min_replication_period = settings.copies_every
        self._cores = usable_cores()
        self.traces = TraceStore()
        self.failures = FailureStats(job)
        self.governor = self._new_governor()
        self.turnaround = Turnaround(automatic=self._fixed.auto)
        self._ranks: dict[int, _RankState] = {}
        self._token: FencingToken | None = None
        self._sampler = EventSampler()
        self._latest_step = -1
        """See `latest_step`."""
        self._previous_boundary = -1
        """The step at which the latest reported period began."""
        self._view: JobView | None = None
        self._previous_attempt: AttemptTimings | None = None
        """The previous attempt's timings, kept for inspection after a crash until a rank of a newer attempt
        registers.
        """
        self._proposed: _Proposal | None = None
        self._proposing = False
        self._schedules_stale = self._building_schedules = False
        self._decision_cpu_seconds = 0.0
        """CPU time of the last decision."""
        self._cpu_clocks = _read_cpu_clocks()
        """The daemon's CPU time at the latest timings."""
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def _new_governor(self) -> Governor:
        return Governor(self._fixed, self._budget, self._probe, self._min_replication_period)

    # ------------------------------------------------------------------ rank registration

    def register_rank(
        self,
        rank: int,
        token: FencingToken,
        *,
        nbytes: int,
        max_bytes: int,
        held_bytes: int = 0,
        reported: ScheduleInfo | None = None,
        device: DeviceInfo | None = None,
    ) -> None:
        """Register what a rank saves, and schedule a first plan from the windows that its pipeline schedule predicts.

        Args:
            rank: The rank.
            token: Fencing token of the rank's attempt.
            nbytes: Bytes copied during windows.
            max_bytes: Upper bound on the size of the whole snapshot.
            held_bytes: Bytes that the rank would copy without deduplication; 0 if nothing is deduplicated.
            reported: The rank's pipeline schedule, if it has one.
            device: The rank's accelerator, if its copies are asynchronous.
        """
        self._switch_attempt(token)
        self._previous_attempt = None
        known = self._ranks.get(rank)
        schedule = known.setup.schedule if known is not None and known.reported_schedule == reported else None
        setup = RankSetup(
            rank=rank,
            nbytes=nbytes,
            held_bytes=held_bytes,
            schedule=schedule,
            place=reported.place if reported is not None else 0,
            idle=reported.idle if reported is not None else 0.0,
            device=device.name if device is not None else "",
            device_bytes=min(device.nbytes, nbytes) if device is not None else 0,
            device_free=device.staging_bytes if device is not None else 0,
        )
        if known is None:
            self._ranks[rank] = _RankState(setup, reported, max_bytes)
        else:
            known.setup, known.reported_schedule, known.max_snapshot_bytes = (
                setup,
                reported,
                max(known.max_snapshot_bytes, max_bytes),
            )
        self.governor.declare(setup)
        if reported is not None and schedule is None:
            self._schedules_stale = True
            if not self._building_schedules:
                self._building_schedules = True
                self._job.context.tasks.start(self._build_schedules(), f"schedules of {self._job.name}")
        self._decide_after(0.0)  # deferred, so that planning cannot delay or fail a registration

    async def _build_schedules(self) -> None:
        """Build the pipeline schedules from what the ranks have reported so far."""
        try:
            while self._schedules_stale and not self._closed:
                self._schedules_stale = False
                token, reported = self._token, self._reported_schedules()
                found = await self._job.context.workers.urgent(build_schedules, reported)
                if self._closed or token != self._token:
                    continue
                for rank, (schedule, problem) in found.items():
                    state = self._ranks.get(rank)
                    if state is None or state.reported_schedule != reported[rank]:
                        continue
                    if problem:
                        self._job.log.warning("schedule_not_known", rank=rank, why=problem)
                    if schedule != state.setup.schedule:
                        state.setup = replace(state.setup, schedule=schedule)
                        self.governor.declare(state.setup)
                self._decide_after(0.0)
        finally:
            self._building_schedules = False

    def _reported_schedules(self) -> dict[int, ScheduleInfo]:
        return {rank: one.reported_schedule for rank, one in self._ranks.items() if one.reported_schedule is not None}

    def _switch_attempt(self, token: FencingToken) -> None:
        """If `token` belongs to another attempt, archive the current timings and reset ranks, steps and plans."""
        if token == self._token:
            return
        self._previous_attempt = self.attempt_timings
        self._token = token
        self._job.progress.begin_attempt()
        self._ranks.clear()
        self.traces = TraceStore()
        previous, self.governor = self.governor, self._new_governor()
        self.governor.inherit(previous)
        self.turnaround = Turnaround(automatic=self._fixed.auto)
        self._sampler = EventSampler()
        self._cpu_clocks = _read_cpu_clocks()
        self._latest_step = self._previous_boundary = -1
        self._proposed = None
        if self._view is not None:
            self._update_governor_cadence(self._view)

    def setup(self, rank: int) -> RankSetup | None:
        """Return what a rank registered in this attempt, or None."""
        known = self._ranks.get(rank)
        return known.setup if known is not None else None

    @property
    def attempt_timings(self) -> AttemptTimings | None:
        """Return the timings of the latest attempt that registered ranks here, even if they have exited, or None."""
        if not self._ranks or self._token is None:
            return self._previous_attempt
        setups = {rank: one.setup for rank, one in sorted(self._ranks.items())}
        modes = {rank: one.copy_mode for rank, one in self._ranks.items()}
        return AttemptTimings(
            self._token.epoch, setups, self.governor, self.traces, self.latest_step, self._view, modes
        )

    @property
    def ranks(self) -> list[int]:
        """Return the registered ranks of this node."""
        return sorted(self._ranks)

    @property
    def stride(self) -> int:
        """Return the typical number of steps from one step boundary to the next."""
        return self.governor.stride

    @property
    def is_copy_bound(self) -> bool:
        """Return True if snapshots exceed the budget because of their size. See `Governor.is_copy_bound`."""
        return self.governor.is_copy_bound

    def replication_schedule(self) -> dict[str, float]:
        """Return the fields of a replication report that keep replication within the overhead budget.

        `spacing` is the seconds from the start of this round to the next. `idle` is the seconds without a commit after
        which the job is taken not to train, so that its last step is replicated without further delay.
        """
        decision = self.governor.decision
        if decision is None or self._view is None or self._job.machine.allocator.is_paced:
            return {}  # the interval of a paced job includes the spacing
        if not self.governor.replication.is_warm:
            return {}
        interval = max(self._view.cadence.every, self.stride)
        probe = self.governor.replication.probe_spacing(decision.step_seconds * self.stride) if self._probe else 0.0
        return {
            "spacing": max(probe, self.governor.breakdown(interval, time.monotonic()).replication_spacing),
            "idle": IDLE_INTERVALS * interval * decision.step_seconds,
        }

    def _round_clocks(self) -> tuple[float, float]:
        """Return the time on the clock of the ranks' timings, and the daemon's CPU time per core."""
        return time.monotonic(), time.process_time() / self._cores

    @property
    def latest_step(self) -> int:
        """Return the step before the latest boundary that this node's ranks reported, or -1.

        A rank far ahead of the median, because it is faulty or counts steps differently, is ignored.
        """
        return self._latest_step

    def _consensus_step(self, now: float, jump: int) -> int:
        steps = [
            one.latest_step
            for one in self._ranks.values()
            if one.latest_step >= 0 and now - one.reported_at <= RANK_TIMEOUT
        ]
        limit = median_low(steps) + jump
        return max(step for step in steps if step <= limit)

    def on_reconnect(self, client: Client) -> None:
        """Resend a rank's plan after a reconnect, since messages on the old connection may be lost."""
        known = self._ranks.get(client.rank)
        if known is not None and known.plan is not None and client.token == self._token:
            self._job.context.server.send(client.peer, known.plan)

    # ------------------------------------------------------------------ every step

    def record_timings(self, client: Client, token: FencingToken, message: Timings) -> None:
        """Record a rank's timings for one step. Raises `FormatError`, without recording them, if they are invalid."""
        rank = self._ranks.get(client.rank)
        if rank is None or token != self._token:
            return  # the rank has not registered with this daemon process, so it cannot be planned for
        job, step = self._job, message.step
        if step <= rank.latest_step:
            return  # duplicate
        stride = max(client.max_stride, message.stride)
        self._validate(rank, message, max_step_jump(stride), client.resume.initial_step or 0)
        client.max_stride, reached = stride, step + message.stride
        now = self._clock()
        is_untimed = message.off_sample and not message.events
        sampled = not is_untimed and self._sampler.should_sample(
            step, message.copied, now, device_timed=message.device_timed
        )
        mode = CopyMode(message.host_memory, message.gate)
        (daemon_before, loop_before), self._cpu_clocks = self._cpu_clocks, _read_cpu_clocks()
        daemon_cpu, loop_cpu = self._cpu_clocks
        self.governor.add(
            StepRecord(
                rank=client.rank,
                step=step,
                begun=message.begun,
                period=message.period,
                events=message.events if sampled else b"",
                plan=message.plan,
                copied=message.copied,
                in_windows=message.in_windows,
                outside=message.outside,
                at_fence=message.at_fence,
                fence_ns=message.fence_ns,
                held_ns=message.held_ns,
                overruns=message.overruns,
                apart=message.apart,
                device_timed=message.device_timed,
                blocking=mode.is_blocking,
                unchanged=message.unchanged,
                boundary_ns=message.boundary_ns,
                stride=message.stride,
                cpu_ns=message.cpu_ns,
                cores=min(message.cores, self._cores / len(self._ranks)),
                core_wait_ns=message.core_wait_ns,
                io_cpu_ns=message.io_cpu_ns,
                daemon_cpu_ns=daemon_cpu - daemon_before,
                event_loop_cpu_ns=loop_cpu - loop_before,
            )
        )
        rank.latest_step, rank.reported_at, rank.copy_mode = reached - 1, now, mode
        before, self._latest_step = self._latest_step, self._consensus_step(now, max_step_jump(stride))
        if sampled:
            self._sampler.record_cost(message.copied, (time.thread_time_ns() - loop_cpu) * 1e-9)
        if message.at_fence:  # only the barrier matters: bytes that slipped to a later window are harmless
            self._sampler.sample_densely(1)
        self.traces.add(
            RankStep(
                rank=client.rank,
                step=step,
                begun=message.begun,
                period=message.period,
                events=message.events,
                plan=message.plan,
                copied=message.copied,
            )
        )
        self._update_counters(message)
        pinning = message.device_timed and job.machine.allocator.is_pinning(client.rank, job.context.required_slots)
        self.turnaround.on_step(client.rank, message.period * 1e-9 / message.stride, rank.setup.device_bytes * pinning)
        client.step = max(client.step, reached)
        if self._latest_step > before:
            job.progress.record_boundary(self._latest_step + 1, now)
            self.failures.record_training(message.period * 1e-9)
            if not message.copied:
                self._count_step_without_snapshot(step)
            self._previous_boundary = step
        if rank.generation and message.plan != rank.generation:
            self._resync_plan(client, rank, message.plan)
        if self._timer is None:
            early = self._sampler.steps <= 2 * WARMUP_STEPS
            self._decide_after(
                DECISION_INTERVAL / 10 if early else max(DECISION_INTERVAL, self._decision_cpu_seconds / CPU_BUDGET)
            )

    def _validate(self, rank: _RankState, message: Timings, jump: int, initial_step: int) -> None:
        """Raise `FormatError` for out-of-range values, and for an unconfirmed step more than `jump` ahead."""
        prefix = f"rank {message.rank}, step {message.step}: "
        if len(message.events) % EVENT_BYTES:
            raise FormatError(
                f"{prefix}invalid events: expected a multiple of {EVENT_BYTES} bytes, got {len(message.events)}."
            )
        known = max(rank.latest_step, self._latest_step, self._job.machine.history.highest_step, initial_step)
        if message.step + message.stride - 1 > known + MAX_STEPS_AHEAD:
            raise FormatError(f"{prefix}implausible step: the job's latest known step is {known}.")
        if not 0 < message.period <= MAX_PERIOD_NS:
            raise FormatError(f"{prefix}invalid step period of {message.period} ns.")
        held = max(message.fence_ns, message.held_ns)
        if held > MAX_PERIOD_NS:  # may exceed the period, which ends at a step boundary that reallocates slots
            raise FormatError(f"{prefix}invalid stall time of {held} ns.")
        copied = message.in_windows + message.outside + message.at_fence
        # A chunk counts twice if the engine hashed it as probably unchanged, and then had to copy it.
        if copied > 2 * rank.max_snapshot_bytes:
            raise FormatError(f"{prefix}{copied} bytes copied, but the snapshot has at most {rank.max_snapshot_bytes}.")
        if message.plan > MAX_GENERATION:
            raise FormatError(f"{prefix}invalid copy plan generation {message.plan}.")
        if max(message.lost, message.overruns) > MAX_COUNT:
            raise FormatError(
                f"{prefix}invalid counts: {message.lost} events lost, {message.overruns} windows overrun."
            )
        before, rank.unconfirmed_step = rank.unconfirmed_step, -1
        if message.step > known + jump and not 0 <= before < message.step <= before + jump:
            rank.unconfirmed_step = message.step
            raise FormatError(
                f"{prefix}implausible step: the job's latest known step is {known}; it is accepted once a following "
                "step confirms it."
            )

    def _update_counters(self, message: Timings) -> None:
        add = self._job.counters.add
        add("timings")
        if message.lost:
            add("events_lost", message.lost)
        if message.overruns:
            add("overruns", message.overruns)
        if message.fence_ns:
            add("fence_waits")
        if message.in_windows:
            add("bytes_in_windows", message.in_windows)
        if message.outside:
            add("bytes_outside", message.outside)
        if message.at_fence:
            add("bytes_at_fence", message.at_fence)

    def _count_step_without_snapshot(self, step: int) -> None:
        """Count a step that had no snapshot because of the schedule.

        Failed snapshots are counted as skips elsewhere.
        """
        view = self._view
        if view is None:
            return
        previous = self._previous_boundary if 0 <= self._previous_boundary < step else step - 1
        if not crosses(previous, step, view.cadence.at(step).every):
            self._job.counters.add("left_out")
        elif not view.cadence.is_due(step, previous):
            self._job.counters.add("probes")

    def _resync_plan(self, client: Client, rank: _RankState, plan: int) -> None:
        """Handle a rank that follows a plan generation other than the one last sent to it."""
        if plan > rank.generation:
            # A previous daemon process sent that plan. The rank accepts ours only with a higher generation.
            self._send(client.rank, rank, plan + 1)
        elif rank.latest_step - rank.plan_sent_at_step >= (
            RESEND_PLAN_STEPS * self.stride + self.governor.report_delay
        ):
            self._send(client.rank, rank, rank.generation)

    # ------------------------------------------------------------------ deciding

    def _decide_after(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._closed:
            self._decide()

    def _decide(self) -> None:
        """Run the governor and send the plans that changed."""
        self.sync_view()
        self.governor.replication.add_cpu(*self._round_clocks())
        began = time.thread_time()
        self._update_minimum_interval()
        decision = self.governor.decide()
        self._decision_cpu_seconds = time.thread_time() - began
        if decision is not None:
            for number in decision.changed:
                self._update_plan(number, decision)
            if decision.changed:
                self._sampler.sample_densely(REPLAN_DENSE_STEPS)
            self._job.log.debug(
                "paced", rung=decision.rung, interval=decision.interval, slowest=decision.slowest,
                snapshot=f"{decision.snapshot:.5f}", why=decision.why,
            )  # fmt: skip
        self._propose()

    def _update_minimum_interval(self) -> None:
        if (decision := self.governor.decision) is None:
            return
        replication = spacing = 0.0
        if self._job.machine.allocator.is_paced and not self._job.copy_watch.lacks_memory:
            replication = self.governor.replication.round_seconds()
            spacing = max(self._min_replication_period, self.governor.breakdown(decision.interval).replication_spacing)
        self.governor.set_minimum(*self.turnaround.interval(decision.step_seconds, self.stride, replication, spacing))

    def _update_plan(self, rank_id: int, decision: Decision) -> None:
        plan, rank = decision.plans.get(rank_id), self._ranks.get(rank_id)
        if plan is None or rank is None or self._token is None:
            return
        message = CopyPlan(
            token=WireToken(self._token.epoch, self._token.incarnation),
            rank=rank_id,
            generation=rank.generation + 1,
            rung=plan.rung,
            windows=list(plan.windows),
            further=plan.further,
            outside=plan.outside,
            timed=list(plan.timed),
            why=(plan.why or decision.why)[:4000],
            staged=plan.staged,
            sample_every=plan.sample_every,
        )
        try:
            # Check that the rank can decode the new plan before it replaces one that is known to be valid.
            codec.decode_reply([codec.encode(message)])
        except (BaftError, OverflowError) as error:
            self._job.counters.add("plans_refused")
            log = self._job.log.debug if rank.plan_rejected else self._job.log.warning
            log("plan_refused", rank=rank_id, why=str(error), note="the rank keeps its previous plan, if any")
            rank.plan_rejected = True
            return
        rank.plan, rank.plan_rejected = message, False
        self._job.counters.add("copy_plans")
        self._send(rank_id, rank, message.generation)

    def _send(self, rank_id: int, rank: _RankState, generation: int) -> None:
        """Send the rank's plan under `generation`, and keep it for resending after a reconnect."""
        if rank.plan is None:
            return
        rank.generation = rank.plan.generation = generation
        rank.plan_sent_at_step = rank.latest_step
        for client in self._job.clients.of_job(self._job.name):
            if client.rank == rank_id and client.alive and client.token == self._token:
                self._job.context.server.send(client.peer, rank.plan)

    # ------------------------------------------------------------------ the interval

    def _propose(self) -> None:
        """Propose this node's snapshot interval to the coordinator if it has changed."""
        wanted, view = self.governor.decision, self._view
        # `set_minimum` would act too late: pinning begins before the governor has measured enough to decide.
        steps, step_seconds = self.turnaround.while_pinning
        if view is not None and steps > (view.cadence.every if wanted is None else wanted.interval):
            wanted = Decision("", steps, 0, {}, -1, step_seconds, 0.0, "the ranks are pinning their slots", ())
        if wanted is None or view is None or self._token is None or self._token != view.token or self._proposing:
            return
        if not wanted.step_seconds:
            return
        if self._proposed is None and wanted.interval == view.cadence.every == self._fixed.steps:
            return
        if self.governor.is_warming_up and self._proposed is None and wanted.interval <= view.cadence.every:
            return  # too little was measured
        # The coordinator converts its margin to steps with the proposed step time. Until the change, the ranks advance
        # no faster than their links allow at the longest interval that is in effect or already published.
        cadence, step = view.cadence, self._latest_step
        pending = [schedule.every for schedule in (*cadence.earlier, cadence) if schedule.from_step > step]
        longest = max([cadence.at(step).every, *pending])
        wait, stride = self.governor.link_wait(longest), self.stride
        proposal = _Proposal(
            view.store, self._token, wanted.interval, wanted.probe, wanted.slowest, wanted.rung,
            longest if wait else 0, stride,
        )  # fmt: skip
        if proposal == self._proposed:
            return
        self._proposing = True
        message = CadenceProposal(
            node=self._job.context.node,
            every=wanted.interval,
            probe=wanted.probe,
            rank=wanted.slowest,
            why=wanted.why,
            step=max(0, self._latest_step + 1 + self.governor.report_delay),
            step_seconds=wanted.step_seconds + wait,
            stride=stride,
        )
        name = f"interval of {self._job.name}"
        self._job.context.tasks.start(self._send_proposal(message, self._token, proposal), name)

    async def _send_proposal(self, message: CadenceProposal, token: FencingToken, proposal: _Proposal) -> None:
        context = self._job.context
        try:
            await context.coordinator.submit(self._job.name, Propose(token, context.instance_id, message))
            self._proposed = proposal
        except BaftError as error:  # unreachable, or a newer attempt; retried with the next decision
            self._job.log.debug("interval_not_said", why=str(error))
        finally:
            self._proposing = False

    def sync_view(self) -> None:
        """Process the job state that the coordinator last published."""
        view, before = self._job.view, self._view
        if view is None or view is before:
            return
        if view.token is not None and self._token is not None:
            self._switch_attempt(view.token)  # first, so that the archived attempt keeps its own view
        self._view = view
        self.failures.on_view(view, self._clock())
        if view.replicating is None:
            self.governor.replication.end_round(*self._round_clocks())
        elif before is None or before.replicating != view.replicating:
            self.governor.replication.start_round(*self._round_clocks())
        if before is None or before.cadence != view.cadence:
            self._update_governor_cadence(view)
        cadence, by = view.cadence, view.cadence_by
        if before is None or (before.cadence.every, before.cadence.probe) == (cadence.every, cadence.probe):
            return
        longer = cadence.every > before.cadence.every
        if cadence.every != before.cadence.every:
            self._job.counters.add("intervals_lengthened" if longer else "intervals_shortened")
        self._job.log.info(
            "interval", every=cadence.every, before=before.cadence.every, probe=cadence.probe,
            from_step=cadence.from_step, node=by.node if by is not None else None,
            slowest=by.rank if by is not None else None, why=by.why if by is not None else "from the settings",
        )  # fmt: skip

    def _update_governor_cadence(self, view: JobView) -> None:
        cadence = view.cadence
        self.governor.cadence(cadence.every, cadence.probe, cadence.from_step)

    @property
    def view(self) -> JobView | None:
        """Return the latest job state received from the coordinator."""
        return self._view

    # ------------------------------------------------------------------ failure and shutdown

    def on_rank_death(self, client: Client) -> None:
        """Record the death of a trainer."""
        if client.token is not None and client.token == self._token:
            self.failures.on_rank_death(client.token.epoch)

    def close(self) -> None:
        """Stop planning and cancel the timer."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
