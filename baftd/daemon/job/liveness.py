"""Decide from the reports of all nodes whether a job's newest attempt is alive. This module does no I/O.

`baftd status` shows this verdict. A restore needs permission to fence a live attempt, and a drain waits only for one.
A job is never stalled for lack of steps while `baftd.supervision.liveness` finds it working, as for `baftd run`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import inf
from typing import NamedTuple

from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.supervision.liveness import STEP_FACTOR, is_working
from baftd.text.display import join_limited
from baftd.wire.messages.job_reports import JobReport, RankReport

STALL_TIMEOUT = 30.0
"""Seconds without a step, other progress, a heartbeat or CPU use from which that is reported."""
BUSY_TIMEOUT = 600.0
"""Further seconds without progress after which ranks that still compute count as hung: collectives wait by spinning."""
PAUSED_SILENCE = 60.0
"""Seconds without a heartbeat after which a rank that cannot be inspected counts as stopped even during a pause."""
RUNNING = ("training", "paused")
_STATE_PRECEDENCE = ("failed", "paused", "training", "starting", "stopped", "finished")
"""A failure comes first, because ranks that outlive a failed one cannot finish another step with it."""
_HANG_ADVICE = "If it is waiting on purpose, wrap that in `ckpt.paused()`. Otherwise restart the job."


class _Rank(NamedTuple):
    node: str
    report: RankReport


class Verdict(NamedTuple):
    """The reports of the newest attempt by node, and what they show. See `JobProgress`."""

    attempt: dict[str, JobReport]
    state: str
    alive: bool = False
    stall: str = ""
    warning: str = ""


def judge_attempt(reports: Mapping[str, JobReport], *, is_complete: bool, leases: Sequence[NodeLease] = ()) -> Verdict:
    """Judge the newest attempt of one job.

    Args:
        reports: The reports by node.
        is_complete: Whether all live nodes have reported.
        leases: The cluster's nodes, if they are known.
    """
    attempt = _newest_attempt(reports)
    if not attempt:
        return Verdict(attempt, "inactive" if is_complete else "unknown")
    world = max(report.world for report in attempt.values())
    missing = set(range(world)).difference(*(report.present for report in attempt.values()))
    if world and not missing:  # Any other node reports a second launch, whose failure is not this attempt's.
        attempt = {name: report for name, report in attempt.items() if report.present}
    state = _combined_state(attempt.values(), reports.values())
    is_running = state in RUNNING
    ranks = [_Rank(name, rank) for name, report in sorted(attempt.items()) for rank in report.ranks]
    stall = warning = ""
    if is_running and missing and _are_lost(attempt.values(), leases, is_complete=is_complete):
        stall = f"exited or unreachable: {format_ranks(missing)}. Restart the job, or the daemon if only that is down."
    elif is_running or state == "starting":
        stall, warning = _diagnose(attempt.values(), ranks, missing)
    is_loading = state == "starting" and world > 0 and not missing
    is_alive = not stall and (is_running or is_loading)
    return Verdict(attempt, state, is_alive, stall, warning)


def is_alive_here(report: JobReport) -> bool:
    """Return whether the attempt is alive as far as one node can tell."""
    return judge_attempt({"": report}, is_complete=False).alive


def _newest_attempt(reports: Mapping[str, JobReport]) -> dict[str, JobReport]:
    """Select the reports of the newest epoch. A running one wins, because epochs restart when a job is removed."""
    known = {node: report for node, report in reports.items() if report.state != "inactive"}
    running = [report for report in known.values() if report.state in (*RUNNING, "starting")]
    epoch = max((report.epoch for report in running or known.values()), default=0)
    return {node: report for node, report in known.items() if report.epoch == epoch}


def _combined_state(attempt: Iterable[JobReport], all_reports: Iterable[JobReport]) -> str:
    """Return the state of an attempt. Unless it is running, it is "starting" if any node reports that."""
    states = {report.state for report in attempt}
    state = next((candidate for candidate in _STATE_PRECEDENCE if candidate in states), "unknown")
    if state not in RUNNING and any(report.state == "starting" for report in all_reports):
        return "starting"
    return state


def _are_lost(reports: Collection[JobReport], leases: Sequence[NodeLease], *, is_complete: bool) -> bool:
    """Return whether the ranks that no node reports are gone.

    They can train on while their daemon is stopped. Only steps show that: the others pause or spin either way.
    """
    has_lost_node = any(report.has_lost_node for report in reports)
    may_be_stopped = not leases or any(lease.stopped for lease in leases)
    if any(report.has_lost_rank for report in reports) or (has_lost_node and not may_be_stopped):
        return True
    limit = _step_timeout(reports)
    step_ages = [report.step_age for report in reports if report.state in RUNNING]
    has_stepped = any(age is not None and age < limit for age in step_ages)
    return (is_complete or has_lost_node) and not has_stepped


def _step_timeout(reports: Iterable[JobReport]) -> float:
    """Return the seconds after which a step is overdue."""
    return max(max(STALL_TIMEOUT, 3 * report.step_seconds, STEP_FACTOR * report.longest_gap) for report in reports)


def _diagnose(reports: Collection[JobReport], ranks: Sequence[_Rank], missing: set[int]) -> tuple[str, str]:
    """Return why a running job is stalled, or else why it might be, as (stall, warning)."""
    silent = _select(ranks, lambda rank: rank.since_message >= STALL_TIMEOUT)
    if stopped := _select(silent, lambda rank: rank.is_stopped):
        seconds = min(rank.report.since_message for rank in stopped)
        return f"{_name(stopped)} stopped {seconds:.0f} s ago, by a signal or a debugger. Send SIGCONT to continue.", ""

    since_pause = _since_any_pause(ranks)
    since_work = min((rank.report.since_work for rank in ranks if rank.report.since_work is not None), default=inf)
    step_seconds = max(report.step_seconds for report in reports)
    limit = _step_timeout(reports)
    hang_limit = limit + BUSY_TIMEOUT
    # A long call that holds the GIL also suppresses heartbeats, so they matter only if the process cannot be inspected.
    unresponsive = _select(silent, lambda rank: rank.is_stopped is None)
    is_job_working = _is_working(ranks, since_work)
    late = [] if is_job_working else _late_ranks(ranks, unresponsive, limit, since_pause)
    if not late:
        idle = min((rank.report.since_busy or 0.0 for rank in ranks), default=0.0)
        is_idle = not silent and not is_job_working and min(idle, since_pause, since_work) >= hang_limit
        if is_idle and _awaits_first_step(reports, ranks):
            return f"no first step, and the job has not computed for {idle:.0f} s. {_HANG_ADVICE}", ""
        if unresponsive:
            return "", f"no heartbeat from {_name(unresponsive)}: it may be stopped or blocked."
        return "", ""

    waited = min(_since_step(rank.report) for rank in late)
    text = f"no step for {waited:.0f} s"
    text += f"; steps take {step_seconds:.3g} s." if step_seconds else "."
    late_reports = {rank.report for rank in late}
    if blocked := _select(unresponsive, lambda rank: rank in late_reports):
        return f"{text} No heartbeat from {_name(blocked)}: it is stopped or blocked.", ""
    text += _format_laggards(late, len(ranks), missing)
    if not _select(late, _may_be_computing):
        return f"{text} The job is not computing. {_HANG_ADVICE}", ""
    if min(waited, since_pause, since_work) >= hang_limit:
        return f"{text} {_HANG_ADVICE}", ""
    return "", f"{text} The job may be evaluating, compiling or waiting in a collective."


def _select(ranks: Iterable[_Rank], condition: Callable[[RankReport], object]) -> list[_Rank]:
    return [rank for rank in ranks if condition(rank.report)]


def _since_step(rank: RankReport) -> float:
    """Return the seconds since the rank's last step, or 0 before its first."""
    return rank.since_step or 0.0


def _since_any_pause(ranks: Iterable[_Rank]) -> float:
    """Return the seconds since any rank was paused. While one is, the others wait for it."""
    return min((rank.report.since_pause for rank in ranks if rank.report.since_pause is not None), default=inf)


def _is_working(ranks: Sequence[_Rank], since_work: float) -> bool:
    since_step = min((_since_step(rank.report) for rank in ranks), default=0.0)
    longest_gap = max((rank.report.work_gap for rank in ranks), default=0.0)
    work_gap = max(STALL_TIMEOUT, STEP_FACTOR * longest_gap)
    return is_working(since_step=since_step, since_work=since_work, work_gap=work_gap)


def _late_ranks(ranks: Sequence[_Rank], unresponsive: Sequence[_Rank], limit: float, since_pause: float) -> list[_Rank]:
    """Return the ranks that have not stepped for `limit` seconds, unless a pause excuses that."""
    if late := _select(ranks, lambda rank: min(_since_step(rank), since_pause) >= limit):
        return late
    # A pause excuses an unresponsive rank only briefly, because a frozen rank would never end it.
    return _select(unresponsive, lambda rank: rank.since_message >= PAUSED_SILENCE and _since_step(rank) >= limit)


def _awaits_first_step(reports: Iterable[JobReport], ranks: Iterable[_Rank]) -> bool:
    has_loaded = all(report.state in RUNNING for report in reports)  # Ranks idle while shards are fetched.
    return has_loaded and all(rank.report.since_step is None for rank in ranks)


def _format_laggards(late: Sequence[_Rank], rank_count: int, missing: set[int]) -> str:
    """Return sentences on the ranks that the others may be waiting for, each with a leading space."""
    text = ""
    oldest = min(rank.report.step for rank in late)
    behind = _select(late, lambda rank: rank.step == oldest)
    if len(behind) < rank_count:
        text += f" Furthest behind: {_name(behind)}, at step {oldest}."
    if missing:
        text += f" Finished, exited or unreachable: {format_ranks(missing)}."
    return text


def _may_be_computing(rank: RankReport) -> bool:
    return rank.since_busy is None or rank.since_busy < STALL_TIMEOUT or _holds_gil(rank)


def _holds_gil(rank: RankReport) -> bool:
    return rank.since_message >= STALL_TIMEOUT / 3 and rank.is_stopped is False


def _name(ranks: Sequence[_Rank]) -> str:
    """Format ranks as "rank 1 (pid 7) on a" or "ranks 0-3 on a, b"."""
    pid = f" (pid {ranks[0].report.pid})" if len(ranks) == 1 and ranks[0].report.pid else ""
    nodes = join_limited(sorted({rank.node for rank in ranks}), 4)
    return f"{format_ranks(rank.report.rank for rank in ranks)}{pid} on {nodes}"
