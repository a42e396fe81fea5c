"""Reports from the snapshot planner for `baftd status` (copy strategy, interval, reason) and `baftd show --bubbles`.

Bubbles are predicted from the pipeline schedule and the measured times of its operations. If a stage runs on another
node, its times are unknown here and nothing is predicted.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.scheduling.planner import AttemptTimings
from baftd.errors import BaftError
from baftd.scheduling.foretell import times_of
from baftd.scheduling.operations import GapKind, Schedule, StageTimes, Times
from baftd.scheduling.simulate import simulate
from baftd.wire.messages import BubbleRow, BubblesReply, BubblesRequest, PacingStatus, RankPacing

__all__ = ["bubble_report", "pacing_status"]

COLLECTIVE = GapKind.COLLECTIVE.value
PREDICTED_KINDS = frozenset(kind.value for kind in GapKind if kind is not GapKind.DATA)
"""The kinds of bubbles that the schedule model predicts."""
UNPLANNED = "unplanned"
"""The copy strategy of a rank that has no copy plan yet and uses its adapter's default."""
MIN_BUBBLE_FRACTION = 0.005
"""Bubble kinds below this fraction of a step, both predicted and measured, are left out of the model error."""


def pacing_status(
    job: LocalJob, timings: AttemptTimings | None = None, *, with_ranks: bool = True
) -> PacingStatus | None:
    """Return the planner's decision for a job and its reason, or None before any rank has reported timings.

    `timings` selects the attempt; the default is the running one. Most of the work is for the ranks' statistics.
    """
    failures = job.planner.failures
    if timings is None and job.planner.ranks:
        timings = job.planner.attempt_timings
    decision = timings.governor.decision if timings is not None else None
    if timings is None or decision is None or timings.latest_step < 0:
        return None
    view = timings.view
    published = view.cadence if view is not None else SnapshotCadence(0, decision.interval, decision.probe)
    cadence = published.at(timings.latest_step + 1)
    by = view.cadence_by if view is not None else None
    measured = timings.governor.estimate
    stride = timings.governor.stride
    interval = max(cadence.every, stride)
    overhead = timings.governor.reported_overhead(interval)
    cpu = timings.governor.cpu_usage(interval)
    decided_here = by is None or by.node == job.context.node
    next_interval, from_step = published.every, published.from_step
    if decision.interval > published.every:
        next_interval, from_step = decision.interval, 0
    next_interval = max(next_interval, stride)
    changes = next_interval != interval
    return PacingStatus(
        interval=interval,
        fixed=job.context.settings.interval is not None,
        next_interval=next_interval if changes else 0,
        next_step=from_step if changes else 0,
        next_expected=timings.governor.expected_overhead(next_interval) if changes else 0.0,
        rung=decision.rung,
        why=(decision.why if decided_here or by is None else by.why)[:4000],
        slowest=decision.slowest if by is None else by.rank,
        slowest_node=job.context.node if by is None else by.node,
        step_seconds=decision.step_seconds,
        budget=job.context.settings.overhead_budget,
        expected=overhead.total,
        expected_error=overhead.error,
        measured=overhead.is_measured,
        daemon_cores=cpu.daemon,
        rank_cores=cpu.ranks,
        core_scarcity=cpu.scarcity,
        base_overhead=overhead.base,
        replication_overhead=overhead.replication,
        durable_overhead=overhead.durable,
        replication_spacing=overhead.replication_spacing,
        overhead=measured.value / interval if measured is not None else None,
        overhead_error=measured.error / interval if measured is not None else None,
        pairs=measured.pairs if measured is not None else 0,
        probe=cadence.probe,
        failures=failures.count,
        young_daly=failures.young_daly(),
        ranks=[_rank_status(timings, rank, interval) for rank in timings.setups] if with_ranks else [],
    )


def _rank_status(timings: AttemptTimings, rank: int, interval: int) -> RankPacing:
    summary, mode = timings.governor.summary(rank, interval), timings.copy_modes[rank]
    return RankPacing(
        rank=rank,
        rung=summary.rung or UNPLANNED,
        bytes=summary.bytes,
        window_seconds=summary.window_seconds,
        in_windows=summary.in_windows,
        outside=summary.outside,
        at_fence=summary.at_fence,
        fence_seconds=summary.fence_seconds,
        held_seconds=summary.held_seconds,
        overruns=summary.overruns,
        copy_rate=summary.copy_rate,
        device=timings.setups[rank].device,
        host_memory=mode.host_memory,
        gate=mode.gate,
        staged=summary.staged,
    )


async def bubble_report(job: LocalJob, timings: AttemptTimings, message: BubblesRequest) -> BubblesReply:
    """Return the predicted and measured bubbles of this node's ranks, for the attempt of `timings`."""
    reply = BubblesReply(
        job=job.name,
        epoch=timings.epoch,
        steps=0,
        schedule="",
        rows=[],
        pacing=pacing_status(job, timings),
    )
    setups = timings.setups
    profiles = {rank: timings.governor.profile(rank) for rank in setups}
    reply.steps = min((profile.steps for profile in profiles.values()), default=0) * timings.governor.stride
    schedules = {rank: setup.schedule for rank, setup in setups.items() if setup.schedule is not None}
    reply.schedule = ", ".join(dict.fromkeys(_format_schedule(schedule) for schedule in schedules.values()))
    measured = {rank: profile.gaps() for rank, profile in profiles.items()}
    stages: dict[int, StageTimes] = {}
    for profile in profiles.values():
        stages.update(profile.stage_times())
    barrier = any(gaps[COLLECTIVE].seconds > 0 for gaps in measured.values() if COLLECTIVE in gaps)
    step = timings.governor.decision.step_seconds if timings.governor.decision is not None else 0.0
    predicted: dict[int, Mapping[str, float]] = {}
    for schedule in dict.fromkeys(schedules.values()):
        pipeline_ranks = {rank: setups[rank].place for rank in schedules if schedules[rank] == schedule}
        try:
            idle_times = await job.context.workers.urgent(_predict_idle_time, schedule, stages, barrier, step)
        except BaftError as error:
            job.log.info("not_foretold", why=str(error))
            continue
        predicted.update(
            {rank: idle_times[pipeline_rank] for rank, pipeline_rank in pipeline_ranks.items() if idle_times}
        )
    errors: list[float] = []
    for rank, gaps in measured.items():
        own = schedules[rank].own(setups[rank].place) if rank in schedules else ()
        model = predicted.get(rank)
        for kind in _ordered_kinds(gaps, model or {}):
            found = gaps.get(kind)
            seconds, predicted_seconds = found.seconds if found is not None else 0.0, None
            if model is not None and kind in PREDICTED_KINDS:
                predicted_seconds = model.get(kind, 0.0)
                if seconds > 0 and max(seconds, predicted_seconds) > MIN_BUBBLE_FRACTION * step:
                    errors.append(abs(predicted_seconds - seconds) / seconds)
            reply.rows.append(
                BubbleRow(
                    rank=rank,
                    stages=list(own),
                    kind=kind,
                    count=found.count if found is not None else 0.0,
                    predicted=predicted_seconds,
                    measured=seconds,
                    bytes=found.bytes if found is not None else 0,
                )
            )
    reply.error = statistics.median(errors) if errors else None
    return reply


def _ordered_kinds(measured: Mapping[str, object], predicted: Mapping[str, float]) -> list[str]:
    """Return the bubble kinds in their order within a step, followed by unknown kinds."""
    order = [kind.value for kind in GapKind]
    found = {*measured, *predicted}
    return [kind for kind in order if kind in found] + sorted(found - set(order))


def _format_schedule(schedule: Schedule) -> str:
    text = f"{schedule.name}: {schedule.ranks} ranks, {schedule.micro} micro-batches"
    return text if schedule.stages == schedule.ranks else f"{text}, {schedule.stages} stages"


def _predict_idle_time(
    schedule: Schedule, stages: Mapping[int, StageTimes], barrier: bool, step: float
) -> Sequence[Mapping[str, float]]:
    """Return the idle seconds by kind for each pipeline rank, or nothing if a stage's times are unknown."""
    times = times_of(schedule, stages)
    if times is None:
        return ()
    timeline = simulate(schedule, Times(times, barrier=barrier))
    if not barrier and step > timeline.period:
        # The rest of the step is the optimizer update, which delays the next step on every rank.
        timeline = simulate(schedule, Times(times, tail=step - timeline.period, barrier=False))
    return [
        {kind.value: seconds for kind, seconds in timeline.idle_by_kind(rank).items()} for rank in range(schedule.ranks)
    ]
