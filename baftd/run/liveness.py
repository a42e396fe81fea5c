"""Decide when `baftd run` ends an attempt whose command is still running. This module has no I/O.

Ending a healthy job is much worse than ending a dead one late. Apart from the timeouts (see `Limits`), an
attempt is ended only if there is evidence of a failure *and* the steps of every local rank are overdue by that rank's
own history. The weaker the evidence, the more is required:

    Evidence                   No step for twice the    Not while
    another node's run ended   median recent step       the ranks are handling SIGTERM
    a node is lost             longest step so far      the same, or a rank is paused
    a rank has died            longest step so far      the same, or the launcher has restarts of its own
    a crashed rank lingers     longest step so far      the same

A lost node looks the same as a node whose daemon is down. The table applies if it fell silent when the steps
stopped. In any other case or phase, its daemon first gets time to return, and the job gets time to make a step.

The start timeout runs from the start of the command to a job's first step, and the hang timeout from step to step.
Neither runs while a rank of the job is waiting, because the others then wait for it, and a learned one starts over
whenever a rank shows other progress. A stopped process has no such excuse. A process with several jobs is alive as long
as one of them advances.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.run.limits import SAVE_FACTOR, Limits
from baftd.run.step_clock import MIN_SUSPECT_IDLE, RankGroup, RankKey, StepClock, rank_key
from baftd.supervision.liveness import LONG_WORK, STEP_FACTOR, is_working
from baftd.supervision.rank_state import Phase, Probe, RankState
from baftd.text.display import join_limited

__all__ = [
    "AskFailures",
    "AskProgress",
    "AskRanks",
    "Broken",
    "Failures",
    "Hung",
    "LivenessMonitor",
    "NotStarted",
    "RemoteRank",
]

MAX_TICK = 5.0
"""The most seconds that count between two observations. After a longer gap, the observer itself was suspended."""
CLOCK_SLACK = 2.0
"""Seconds by which a node's last sign of life may precede the last step that it contributed to."""
STARTING_OUTAGE, MEMBER_OUTAGE, LONG_OUTAGE = 30.0, 60.0, 300.0
"""Seconds without both a node and a step that end an attempt in any phase. The first two are for a member of the
roster, before and after a rank has resumed. The last is for other nodes, and for one without which steps were made."""
LAUNCHER_MARGIN = 15.0
"""Seconds that a launcher gets to restart its workers, in addition to their time to exit."""
EXIT_HANDLER_TIME = 10.0
"""Seconds that a crashed rank gets to exit. JAX's exit handler waits for the other ranks, which wait for this one."""
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.2, 1.0
"""Between these limits, the daemon is asked at a tenth of the time for which steps have stopped."""
REMOTE_FRACTION = 0.25
"""The fraction of a timeout after which, and at which interval, other nodes are asked whether they excuse it."""
SILENCE = 5.0
"""Seconds without a heartbeat after which a rank on another node counts as unresponsive."""
MIN_SLOW = 10.0
"""Seconds without a step from which ranks are always probed, and before which no evidence is shared."""
SLOW_START = 1.5
"""A start is late after this multiple of the slowest earlier one."""


@dataclass(frozen=True)
class RemoteRank:
    """One rank on another node. `silent` is the number of seconds since that node's daemon last heard from it."""

    rank: int
    node: str
    step: int
    waiting: bool = False
    silent: float = 0.0


@dataclass(frozen=True)
class AskFailures:
    """Ask for an attempt's `Failures`, including nodes that went down at most `max_downtime` seconds ago."""

    job: str
    epoch: int
    max_downtime: float


@dataclass(frozen=True)
class AskRanks:
    """Ask for the ranks that train with `members` on other nodes. The waiting ones that were heard last suffice."""

    members: Sequence[RankState]


@dataclass(frozen=True)
class AskProgress:
    """Ask whether the job has made progress on other nodes since the previous such question."""


@dataclass(frozen=True)
class Failures:
    """What the other nodes report about an attempt.

    Attributes:
        ended_on: A node whose `baftd run` has ended the attempt.
        died: A rank whose process exited in the middle of its session, and its node.
        lost: The nodes that neither renew their lease nor answer, with bounds of their downtime in seconds.
        missing: The ranks that no node reports.
        waiting: Whether a rank is paused or waits for its daemon.
    """

    ended_on: str = ""
    died: tuple[int, str] | None = None
    lost: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    missing: Sequence[int] = ()
    waiting: bool = False


@dataclass(frozen=True)
class Broken:
    """End the attempt, because the job of `members` cannot continue. `rank` is one of the ranks that are gone.

    If only the roster shows that a node is lost, `members` is empty and `rank` has no meaning.
    """

    members: Sequence[RankState]
    reason: str
    rank: int
    lost: Sequence[str] = ()


@dataclass(frozen=True)
class Hung:
    """End the attempt, because the job of `members` has not finished a step within `timeout`."""

    members: Sequence[RankState]
    timeout: float


@dataclass(frozen=True)
class NotStarted:
    """End the attempt, because no trainer has attached within `timeout`."""

    timeout: float


class LivenessMonitor:
    """Follows the ranks of one attempt on this node.

    Call `observe` regularly. If it returns a question, pass the answer to the matching `on_*` method and call it again.

    Args:
        limits: The timeouts.
        grace: Seconds that a rank may take to exit after SIGTERM.

    Attributes:
        start_seconds: The time that it took to finish the first step, without pauses, or 0.
        longest_gap: The most of `StepClock.last_gap`. Tolerated stalls are left out, so they loosen no other limit.
        is_tolerated: Set this if the current stall is at a place where long work is allowed. A step resets it.
        has_early_pause: Set this while a process evaluates before it has attached.
    """

    def __init__(self, limits: Limits, grace: float) -> None:
        self.start_seconds = self.longest_gap = 0.0
        self.is_tolerated = self.has_early_pause = self._has_started = False
        self._limits = limits
        self._start_timeout = limits.start(is_attached=False)
        self._launcher_timeout = grace + LAUNCHER_MARGIN
        self._now: float | None = None
        self._unattached = 0.0
        """Seconds that have passed before the first rank attached."""
        self._idle = self._longest_idle = 0.0
        """Seconds since any rank's last step, and the most between two steps."""
        self._since_work = inf
        """Seconds since any rank has shown other progress, if it has since the last step."""
        self._lost_members: Mapping[str, float] = {}
        self._groups: dict[tuple[str, str], RankGroup] = {}
        """By job and attempt ID."""
        self._clocks: dict[RankKey, StepClock] = {}
        self._lingering: dict[RankKey, float] = {}
        """Seconds for which each crashed rank has been exiting."""
        self._failures: dict[tuple[str, int], Failures] = {}
        """The answers since the last step, by job and epoch."""
        self._ask_failures_at: dict[tuple[str, int], float] = {}
        self._complete_at: dict[tuple[str, int], float] = {}
        """When each attempt was last known to have all its ranks. Nodes that were down by then have no part in it."""
        self._ask_remote_at = 0.0
        self._is_confirmed = False
        """Whether the other nodes have been asked since a timeout expired."""

    def observe(
        self, now: float, ranks: Sequence[RankState]
    ) -> Broken | Hung | NotStarted | AskFailures | AskRanks | AskProgress | None:
        """Record the state of all local ranks, and return a verdict, a question or nothing."""
        self._record(ranks, 0.0 if self._now is None else min(now - self._now, MAX_TICK))
        self._now = now
        broken = self._find_failure() or self._find_stuck_exit() or self._find_lost_member()
        return broken or self._check_timeouts(now) or self._ask_for_failures(now)

    @property
    def is_worth_probing(self) -> bool:
        """Whether a watchdog might fire before the next step, which may well be healthy."""
        return self._idle >= MIN_SLOW or all(clock.is_late for clock in self._clocks.values())

    @property
    def is_slow(self) -> bool:
        """Whether the next step takes unusually long, even if that is because of a pause."""
        usual = 0.0 if self._has_started else self._usual_start
        usual = min(usual, self.timeout / 2, LONG_WORK)  # the other nodes must hear of any progress in time
        return self._idle >= max(MIN_SLOW, usual) and all(clock.is_late for clock in self._clocks.values())

    @property
    def is_overdue(self) -> bool:
        """Whether it takes much longer than any earlier one, without counting pauses, and no work accounts for that."""
        return any(self._is_overdue(group, clock) for group in self._groups.values() for clock in group.clocks)

    def _is_overdue(self, group: RankGroup, clock: StepClock) -> bool:
        if clock.rank.reports_saves and not self._gap:
            return False
        if clock.rank.is_stopped:
            return True
        limit = max(MIN_SUSPECT_IDLE, STEP_FACTOR * self._gap) if self.longest_gap else clock.limit
        limit = max(limit, STEP_FACTOR * self._limits.history.longest_gap)
        if not group.has_started:
            limit = max(limit, self._usual_start - self._unattached)
        return clock.active >= limit and not self.is_working

    @property
    def _usual_start(self) -> float:
        """The seconds from which a start is late, or inf if no earlier one can be compared with it."""
        slowest = self._limits.history.slowest_start
        return SLOW_START * slowest if slowest and not self._limits.may_compile else inf

    @property
    def is_working(self) -> bool:
        """Whether a rank has recently shown progress other than a step."""
        return is_working(since_step=self._idle, since_work=self._since_work, work_gap=MIN_SLOW)

    @property
    def is_overlong(self) -> bool:
        """Whether no step has finished for an hour outside pauses, and that is unusual for this job."""
        limit = max(LONG_WORK, STEP_FACTOR * self._gap)
        return any(clock.active >= limit and not clock.rank.reports_saves for clock in self._clocks.values())

    @property
    def timeout(self) -> float:
        """The seconds without a step after which the attempt ends, or inf if no limit is running."""
        return min((self._timeout(group) for group in self._groups.values() if self._timed(group)), default=inf)

    def on_probes(self, now: float, answers: Sequence[tuple[RankState, Probe]]) -> bool:
        """Record the answers that have arrived, and return whether a local rank has advanced or is compiling."""
        has_advanced = False
        for rank, probe in answers:
            clock = self._clocks.get(rank_key(rank))
            if clock is not None and clock.rank.step == rank.step:
                has_advanced |= clock.work.observe(now, probe.progress, is_compiling=probe.is_compiling)
        clocks = self._clocks.values()
        return has_advanced or any(clock.work.is_compiling(now, clock.rank.process_state) for clock in clocks)

    def on_movement(self) -> None:
        """Record that a probe has found a rank in a new place."""
        if self._limits.is_first_start and not self._has_started:
            self._restart_timeouts({clock.rank.pid for clock in self._clocks.values() if not clock.rank.is_stopped})

    def on_work(self) -> None:
        """Record that a rank on any node has shown progress other than a step."""
        self._since_work = 0.0
        for group in self._groups.values():
            is_learned = self._limits.is_learned(has_started=group.has_started)
            for clock in group.clocks:
                clock.on_work()
                if is_learned and not clock.rank.is_stopped:
                    clock.unexcused = 0.0

    def on_lost_members(self, lost: Mapping[str, float]) -> None:
        """Record the attempt's nodes that the roster lists as lost, with their seconds of silence."""
        if lost.keys() - self._lost_members.keys():  # earlier answers do not say whether another node is paused
            self._failures.clear()
            self._ask_failures_at.clear()
        self._lost_members = dict(lost)

    def on_failures(self, now: float, question: AskFailures, answer: Failures | None) -> None:
        """Record the answer to `AskFailures`, which is None if the daemon cannot tell."""
        idle = min((clock.idle for clock in self._clocks.values()), default=0.0)
        key = (question.job, question.epoch)
        self._ask_failures_at[key] = now + min(max(MIN_POLL_INTERVAL, idle / 10), MAX_POLL_INTERVAL)
        self._failures[key] = answer or Failures()
        if answer is not None and answer.lost and not answer.missing:
            self._complete_at[key] = now

    def on_ranks(self, question: AskRanks, answer: Sequence[RemoteRank] | None) -> None:
        """Record the answer to `AskRanks`, which is None if the daemon cannot tell."""
        if answer is None or any(rank.waiting and rank.silent < SILENCE for rank in answer):
            self._restart_timeouts({rank.pid for rank in question.members if not rank.is_stopped})
        self._is_confirmed = self._stalled() is not None

    def on_progress(self, has_progressed: bool) -> None:
        """Record the answer to `AskProgress`. A spare node waits for as long as the job trains without it."""
        if has_progressed:
            self._unattached = 0.0
        self._is_confirmed = self._unattached >= self._start_timeout

    def _record(self, ranks: Sequence[RankState], elapsed: float) -> None:
        """Group the ranks, and advance their clocks."""
        groups, self._groups = self._groups, {}
        clocks, self._clocks = self._clocks, {}
        for rank in ranks:
            group = self._groups.setdefault((rank.job, rank.attempt_id), RankGroup())
            group.members.append(rank)
            group.has_started |= rank.step > rank.resumed_step
            if rank.is_attached:
                clock = self._clocks[rank_key(rank)] = clocks.get(rank_key(rank)) or StepClock(rank)
                clock.rank = rank
                group.clocks.append(clock)
                if not groups and self._start_timeout < inf:
                    clock.unexcused = self._unattached
        self._unattached += 0.0 if groups or self.has_early_pause else elapsed
        self._lingering = {
            rank_key(r): self._lingering.get(rank_key(r), 0.0) + elapsed for r in ranks if r.is_lingering
        }
        advanced: set[int] = set()
        for key, group in self._groups.items():
            before = groups.get(key, RankGroup())
            if group.has_started and not before.has_started:
                advanced.update(rank.pid for rank in group.members)
                took = self._unattached + elapsed + max((clock.active for clock in before.clocks), default=0.0)
                self._has_started, self.start_seconds = True, max(self.start_seconds, took)
            known = {(rank.pid, rank.step) for rank in before.members}  # a session may close right after its step
            advanced.update(r.pid for r in group.members if r.step > r.resumed_step and (r.pid, r.step) not in known)
            paused, timed = any(clock.is_paused for clock in group.clocks), self._timed(group)
            for clock in group.clocks:
                if clock.advance(elapsed, paused=paused, excused=clock not in timed):
                    advanced.add(clock.rank.pid)
                    self._failures.clear()
                    if not self.is_tolerated:
                        self.longest_gap = max(self.longest_gap, clock.last_gap)
        if advanced and not any(clock.idle >= MIN_SLOW for clock in self._clocks.values()):
            self.is_tolerated = False
        self._restart_timeouts(advanced)
        self._idle += elapsed
        self._since_work += elapsed
        if advanced:
            self._since_work = inf
            self._idle, self._longest_idle = 0.0, max(self._longest_idle, self._idle)

    # ------------------------------------------------------------------ failures

    def _find_failure(self) -> Broken | None:
        """Return a verdict if every attached process is stuck in a broken job, and none of its other jobs advances."""
        verdicts = [verdict for group in self._groups.values() if (verdict := self._judge(group)) is not None]
        stuck = {rank.pid for verdict in verdicts for rank in verdict.members}
        if verdicts and all(clock.rank.pid in stuck and clock.is_late for clock in self._clocks.values()):
            return verdicts[0]
        return None

    def _find_stuck_exit(self) -> Broken | None:
        """Return a verdict if a crashed rank of a distributed job does not exit, and no process trains without it."""
        for group in self._groups.values() if self._lingering else ():
            if len(group.clocks) < len(self._clocks) or not all(map(self._is_stuck, group.clocks)):
                continue
            for rank in group.members:
                allowed = self._launcher_timeout if rank.is_restartable else EXIT_HANDLER_TIME
                if rank.world > 1 and self._lingering.get(rank_key(rank), 0.0) >= allowed:
                    reason = f"rank {rank.rank} (pid {rank.pid}) has crashed but not exited"
                    return Broken(group.members, reason, rank.rank)
        return None

    def _find_lost_member(self) -> Broken | None:
        clocks, groups = list(self._clocks.values()), self._groups.values()
        if not self._lost_members or any(map(self._is_saving, clocks)):
            return None
        has_resumed = any(rank.epoch is not None for group in groups for rank in group.members)
        outage = MEMBER_OUTAGE if has_resumed else STARTING_OUTAGE
        waiting = not self._failures or any(answer.waiting for answer in self._failures.values())
        lost = [node for node, down in self._lost_members.items() if self._is_lost(clocks, down, down, waiting, outage)]
        return Broken((), f"node {join_limited(sorted(lost))} is lost", 0, lost) if lost else None

    def _is_lost(self, clocks: Sequence[StepClock], low: float, high: float, waiting: bool, outage: float) -> bool:
        """Return whether a node that has been down for `low` to `high` seconds has taken its ranks with it."""
        idle, limit = self._idle, max((clock.limit for clock in clocks), default=0.0)
        if self._longest_idle and low > idle + max([CLOCK_SLACK, *(clock.tail for clock in clocks)]):
            return idle >= max(LONG_OUTAGE, STEP_FACTOR * self._longest_idle)  # a whole step was made without it
        is_due = bool(clocks) and not waiting and all(c.longest is not None and self._is_stuck(c) for c in clocks)
        if is_due and high >= min(clock.active for clock in clocks) - limit:  # otherwise the steps had stopped before
            return True
        return low >= outage and idle >= max(outage, limit)

    def _is_stuck(self, clock: StepClock) -> bool:
        return clock.active >= clock.limit and not clock.is_paused and not self._is_saving(clock)

    def _is_saving(self, clock: StepClock) -> bool:
        return clock.rank.is_signaled and clock.signaled < self._launcher_timeout

    def _judge(self, group: RankGroup) -> Broken | None:
        members, clocks = group.members, group.clocks
        if not clocks or any(map(self._is_saving, clocks)):
            return None
        failures = self._failures.get(group.attempt, Failures())
        died = failures.died
        if failures.ended_on:
            rank = died[0] if died is not None else clocks[0].rank.rank
            return Broken(members, f"its attempt on node {failures.ended_on} has ended", rank)
        bounds = sorted(failures.lost.items()) if failures.missing else []
        if lost := [node for node, down in bounds if self._is_lost(clocks, *down, failures.waiting, LONG_OUTAGE)]:
            reason = f"node {join_limited(lost)} is lost, with {format_ranks(failures.missing)}"
            return Broken(members, reason, failures.missing[0], lost)
        if not all(map(self._is_stuck, clocks)):
            return None
        if any(clock.rank.is_restartable and clock.active < self._launcher_timeout for clock in clocks):
            return None
        replaced = {clock.rank.rank for clock in clocks}
        if dead := [rank for rank in members if rank.has_died and rank.rank not in replaced]:
            return Broken(members, f"rank {dead[0].rank} (pid {dead[0].pid}) has died", dead[0].rank)
        if died is not None and died[0] not in {rank.rank for rank in members}:
            return Broken(members, f"rank {died[0]} has died on node {died[1]}", died[0])
        return None

    def _ask_for_failures(self, now: float) -> AskFailures | None:
        is_late = all(clock.is_late for clock in self._clocks.values())
        for group in self._groups.values():
            job, epoch = group.attempt
            complete_at = self._complete_at.setdefault((job, epoch), now)
            is_due = is_late and now >= self._ask_failures_at.get((job, epoch), now)
            if is_due and group.clocks and epoch and not group.is_local:
                return AskFailures(job, epoch, now - complete_at + CLOCK_SLACK)
        return None

    # ------------------------------------------------------------------ timeouts

    def _check_timeouts(self, now: float) -> Hung | NotStarted | AskRanks | AskProgress | None:
        is_confirmed, self._is_confirmed = self._is_confirmed, False
        if not self._groups and self._unattached >= self._start_timeout:
            return NotStarted(self._start_timeout) if is_confirmed else AskProgress()
        expired = self._stalled()
        if expired and (expired.is_local or is_confirmed):
            return Hung(expired.members, self._timeout(expired))
        group = expired or self._stalled(REMOTE_FRACTION)
        if group and not group.is_local and (expired or now >= self._ask_remote_at):
            self._ask_remote_at = now + REMOTE_FRACTION * self._timeout(group)
            return AskRanks(group.members)
        return None

    @property
    def _gap(self) -> float:
        return max(self.longest_gap, self._limits.history.longest_gap)

    def _timeout(self, group: RankGroup) -> float:
        # The second step may compile again, so the first stands in until a gap is known.
        gap = self._gap or max((clock.tail for clock in group.clocks), default=0.0)
        is_stopped = any(rank.is_stopped for rank in group.members)
        step = self._limits.step(gap, is_tolerated=self.is_tolerated and not is_stopped)
        is_later_job = self._has_started and not is_stopped  # it may compile what no start has so far
        start = self._limits.start(is_attached=True, is_tolerated=self.is_tolerated or is_later_job)
        if not is_stopped and any(r.reports_saves and r.phase is not Phase.STARTING for r in group.members):
            next_save = SAVE_FACTOR * self._gap or inf
            step, start = max(step, next_save), start + next_save
        return step if group.has_started or (is_stopped and self._start_timeout == inf) else start

    def _timed(self, group: RankGroup) -> list[StepClock]:
        """Return the clocks of a group for which its timeout is running."""
        if not group.clocks or self._timeout(group) == inf:
            return []
        pids = {rank.pid for rank in group.members}
        sessions = [clock.rank for clock in self._clocks.values() if clock.rank.pid in pids]  # also of other jobs
        if group.has_started:
            excused = any(rank.phase is not Phase.TRAINING for rank in sessions)
        else:
            excused = any(r.phase is Phase.WAITING or self._groups[r.job, r.attempt_id].has_started for r in sessions)
        excused |= any(rank.phase is Phase.FINISHED for rank in group.members)
        return [clock for clock in group.clocks if clock.rank.is_stopped or not excused]

    def _stalled(self, fraction: float = 1.0) -> RankGroup | None:
        """Return a group that has used up this fraction of its timeout."""
        for group in self._groups.values():
            if any(clock.unexcused >= fraction * self._timeout(group) for clock in self._timed(group)):
                return group
        return None

    def _restart_timeouts(self, pids: set[int]) -> None:
        for clock in self._clocks.values():
            if clock.rank.pid in pids:
                clock.unexcused = 0.0
