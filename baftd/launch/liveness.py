"""Decide when `baftd run` ends an attempt whose command is still running. This module has no I/O.

Ending a healthy job is much worse than ending a dead one late. Apart from the timeouts that the user has set, an
attempt is ended only if there is evidence of a failure *and* the steps of every local rank are overdue by that rank's
own history. The weaker the evidence, the more is required:

    Evidence                   No step for twice the    Not while
    another node's run ended   median recent step       the ranks are handling SIGTERM
    a node is lost             longest step so far      the same, or a rank is paused
    a rank has died            longest step so far      the same, or the launcher has restarts of its own
    a crashed rank lingers     longest step so far      the same

A lost node looks the same as a node whose daemon is down. It counts only if it fell silent when the steps stopped.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.display import join_limited
from baftd.launch.hang_detection import MAX_TICK, HangDetector, RemoteRank
from baftd.supervision.rank_state import Phase, RankState

__all__ = ["AskFailures", "AskProgress", "AskRanks", "Broken", "Failures", "Hung", "LivenessMonitor", "NotStarted"]

STEP_FACTOR = 2.0
"""Steps are overdue after this multiple of a step's duration."""
RECENT_STEPS = 8
MIN_IDLE, MIN_SUSPECT_IDLE = 0.5, 3.0
"""The fewest seconds without a step before another run's end counts, and before weaker evidence does."""
CLOCK_SLACK = 2.0
"""Seconds by which a node's last sign of life may precede the last step that it contributed to."""
LAUNCHER_MARGIN = 15.0
"""Seconds that a launcher gets to restart its workers, in addition to their time to exit."""
EXIT_HANDLER_TIME = 10.0
"""Seconds that a crashed rank gets to exit. JAX's exit handler waits for the other ranks, which wait for this one."""
MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.2, 1.0
"""Between these limits, the daemon is asked at a tenth of the time for which steps have stopped."""
REMOTE_FRACTION = 0.25
"""The fraction of a timeout after which, and at which interval, other nodes are asked whether they excuse it."""


@dataclass(frozen=True)
class AskFailures:
    """Ask for an attempt's `Failures`, including nodes that went down at most `max_downtime` seconds ago."""

    job: str
    epoch: int
    max_downtime: float


@dataclass(frozen=True)
class AskRanks:
    """Ask for the ranks that train with `members` on other nodes."""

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
    """End the attempt, because the job of `members` cannot continue. `rank` is one of the ranks that are gone."""

    members: Sequence[RankState]
    reason: str
    rank: int


@dataclass(frozen=True)
class Hung:
    """End the attempt, because the job of `members` has not finished a step within `timeout`."""

    members: Sequence[RankState]
    remote: Sequence[RemoteRank] | None
    timeout: float


@dataclass(frozen=True)
class NotStarted:
    """End the attempt, because no trainer has attached within `timeout`."""

    timeout: float


class _Pace:
    """The durations of one rank's steps. Time in which a rank of its job was paused is left out."""

    def __init__(self) -> None:
        self.idle = 0.0
        """Seconds since the last step, including pauses."""
        self.active = 0.0
        """The same without them."""
        self.longest: float | None = None
        """None until the second step. The first includes compilation, so it says nothing about the others."""
        self.signaled = 0.0
        """Seconds since the rank received SIGTERM."""
        self._step: int | None = None
        self._recent: deque[float] = deque(maxlen=RECENT_STEPS)

    def observe(self, rank: RankState, elapsed: float, *, paused: bool) -> bool:
        """Let time pass, and return whether the rank has finished a step in it."""
        self.idle += elapsed
        self.active += 0.0 if paused else elapsed
        self.signaled += elapsed if rank.is_signaled else 0.0
        previous, self._step = self._step, rank.step
        if rank.step in (previous, rank.resumed_step):
            return False
        if not self._recent and rank.step > rank.resumed_step + 1:
            # The second step began and ended unobserved, or one launch ran several. `_recent` covers the latter.
            self.longest = min(self.active, elapsed)
        elif self._recent:
            if self.longest is None:
                self._recent.clear()
            self.longest = max(self.longest or 0.0, self.active)
        self._recent.append(self.active)
        self.idle = self.active = 0.0
        return True

    @property
    def is_late(self) -> bool:
        """Whether the next step is overdue, judging by the recent ones."""
        return self.idle >= max(MIN_IDLE, STEP_FACTOR * statistics.median_high(self._recent or [0.0]))

    @property
    def limit(self) -> float:
        """The seconds after which the next step is overdue, judging by all of them."""
        return max(MIN_SUSPECT_IDLE, STEP_FACTOR * max([self.longest or 0.0, *self._recent]))


class LivenessMonitor:
    """Follows the ranks of one attempt on this node.

    Call `observe` regularly. If it returns a question, pass the answer to the matching `on_*` method and call it again.

    Args:
        hang_timeout: Seconds without a step after which a job counts as hung, or None.
        start_timeout: The same before its first step, counted from the start of the command, or None.
        grace: Seconds that a rank may take to exit after SIGTERM.
    """

    def __init__(self, hang_timeout: float | None, start_timeout: float | None, grace: float) -> None:
        self._hangs = HangDetector(hang_timeout, start_timeout)
        self._start_timeout = start_timeout
        self._launcher_timeout = grace + LAUNCHER_MARGIN
        self._now: float | None = None
        self._paces: dict[tuple[int, str, str], _Pace] = {}
        self._lingering: dict[tuple[int, str, str], float] = {}
        """Seconds for which each crashed rank has been exiting."""
        self._failures: dict[tuple[str, int], tuple[AskFailures, Failures]] = {}
        """The answers since the last step, by job and epoch."""
        self._ask_failures_at: dict[tuple[str, int], float] = {}
        self._ask_remote_at = 0.0
        self._remote: Sequence[RemoteRank] | None = None
        self._is_confirmed = False
        """Whether the other nodes have been asked since a timeout expired."""

    def observe(
        self, now: float, ranks: Sequence[RankState]
    ) -> Broken | Hung | NotStarted | AskFailures | AskRanks | AskProgress | None:
        """Record the state of all local ranks, and return a verdict, a question or nothing."""
        elapsed = 0.0 if self._now is None else min(now - self._now, MAX_TICK)
        self._now = now
        self._hangs.observe(now, ranks)
        groups: dict[tuple[str, str], list[RankState]] = {}
        for rank in ranks:
            groups.setdefault((rank.job, rank.attempt_id), []).append(rank)
        running = [members for members in groups.values() if any(rank.is_attached for rank in members)]
        self._paces = {_key(r): self._paces.get(_key(r)) or _Pace() for r in ranks if r.is_attached}
        for members in running:
            paused = any(_is_paused(rank) for rank in members)
            for rank in members:
                if rank.is_attached and self._pace(rank).observe(rank, elapsed, paused=paused):
                    self._failures.clear()
        self._lingering = {_key(r): self._lingering.get(_key(r), 0.0) + elapsed for r in ranks if r.is_lingering}
        broken = self._find_failure(running) or self._find_stuck_exit(groups.values())
        return broken or self._check_timeouts(now) or self._ask_for_failures(now, running)

    def on_failures(self, now: float, question: AskFailures, answer: Failures | None) -> None:
        """Record the answer to `AskFailures`, which is None if the daemon cannot tell."""
        idle = min((pace.idle for pace in self._paces.values()), default=0.0)
        key = (question.job, question.epoch)
        self._ask_failures_at[key] = now + min(max(MIN_POLL_INTERVAL, idle / 10), MAX_POLL_INTERVAL)
        self._failures[key] = (question, answer or Failures())

    def on_ranks(self, question: AskRanks, answer: Sequence[RemoteRank] | None) -> None:
        """Record the answer to `AskRanks`, which is None if the daemon cannot tell."""
        self._hangs.observe_remote(question.members, answer)
        self._remote, self._is_confirmed = answer, bool(self._hangs.stalled())

    def on_progress(self, has_progressed: bool) -> None:
        """Record the answer to `AskProgress`. A spare node waits for as long as the job trains without it."""
        if has_progressed:
            self._hangs.unattached = 0.0
        self._is_confirmed = self._hangs.unattached >= (self._start_timeout or 0.0)

    def _pace(self, rank: RankState) -> _Pace:
        return self._paces[_key(rank)]

    # ------------------------------------------------------------------ failures

    def _find_failure(self, running: Sequence[Sequence[RankState]]) -> Broken | None:
        """Return a verdict if every attached process is stuck in a broken job, and none of its other jobs advances."""
        verdicts = [verdict for members in running if (verdict := self._judge(members)) is not None]
        stuck = {rank.pid for verdict in verdicts for rank in verdict.members}
        if verdicts and all(pid in stuck and pace.is_late for (pid, _, _), pace in self._paces.items()):
            return verdicts[0]
        return None

    def _find_stuck_exit(self, groups: Iterable[Sequence[RankState]]) -> Broken | None:
        """Return a verdict if a crashed rank of a distributed job does not exit, and no process trains without it."""
        for members in groups if self._lingering else ():
            attached = [rank for rank in members if rank.is_attached]
            if len(attached) < len(self._paces) or not all(map(self._is_stuck, attached)):
                continue
            for rank in members:
                allowed = self._launcher_timeout if rank.is_restartable else EXIT_HANDLER_TIME
                if rank.world > 1 and self._lingering.get(_key(rank), 0.0) >= allowed:
                    return Broken(members, f"rank {rank.rank} (pid {rank.pid}) has crashed but not exited", rank.rank)
        return None

    def _is_stuck(self, rank: RankState) -> bool:
        pace = self._pace(rank)
        return pace.active >= pace.limit and not _is_paused(rank) and not self._is_saving(rank)

    def _is_saving(self, rank: RankState) -> bool:
        return rank.is_signaled and self._pace(rank).signaled < self._launcher_timeout

    def _judge(self, members: Sequence[RankState]) -> Broken | None:
        attached = [rank for rank in members if rank.is_attached]
        paces = [self._pace(rank) for rank in attached]
        if any(map(self._is_saving, attached)):
            return None
        question, failures = self._failures.get((members[0].job, _epoch(members)), (None, Failures()))
        died = failures.died
        if failures.ended_on:
            rank = died[0] if died is not None else attached[0].rank
            return Broken(members, f"its attempt on node {failures.ended_on} has ended", rank)
        if not all(map(self._is_stuck, attached)):
            return None
        if (
            question is not None
            and failures.missing
            and not failures.waiting
            and None not in [p.longest for p in paces]
        ):
            # With a longer downtime, the job made steps without that daemon. With a shorter one, they had stopped.
            shortest = question.max_downtime - CLOCK_SLACK - max(pace.limit for pace in paces)
            bounds = failures.lost.items()
            lost = sorted(name for name, (low, high) in bounds if low <= question.max_downtime and high >= shortest)
            if lost:
                reason = f"node {join_limited(lost)} is lost, with {format_ranks(failures.missing)}"
                return Broken(members, reason, failures.missing[0])
        if any(rank.is_restartable and self._pace(rank).active < self._launcher_timeout for rank in attached):
            return None
        replaced = {rank.rank for rank in attached}
        if dead := [rank for rank in members if rank.has_died and rank.rank not in replaced]:
            return Broken(members, f"rank {dead[0].rank} (pid {dead[0].pid}) has died", dead[0].rank)
        if died is not None and died[0] not in {rank.rank for rank in members}:
            return Broken(members, f"rank {died[0]} has died on node {died[1]}", died[0])
        return None

    def _ask_for_failures(self, now: float, running: Sequence[Sequence[RankState]]) -> AskFailures | None:
        if not all(pace.is_late for pace in self._paces.values()):
            return None
        for members in running:
            job, epoch = members[0].job, _epoch(members)
            if epoch and len(members) < members[0].world and now >= self._ask_failures_at.get((job, epoch), now):
                idle = min(self._pace(rank).idle for rank in members if rank.is_attached)
                return AskFailures(job, epoch, idle + CLOCK_SLACK)
        return None

    # ------------------------------------------------------------------ timeouts

    def _check_timeouts(self, now: float) -> Hung | NotStarted | AskRanks | AskProgress | None:
        hangs, is_confirmed, self._is_confirmed = self._hangs, self._is_confirmed, False
        if not hangs.has_attached:
            if self._start_timeout is None or hangs.unattached < self._start_timeout:
                return None
            return NotStarted(self._start_timeout) if is_confirmed else AskProgress()
        if not (members := hangs.stalled() or hangs.stalled(REMOTE_FRACTION)):
            return None
        timeout, is_local = hangs.timeout(members), len(members) >= members[0].world
        if hangs.stalled() and (is_local or is_confirmed):
            return Hung(members, None if is_local else self._remote, timeout)
        if not is_local and (hangs.stalled() or now >= self._ask_remote_at):
            self._ask_remote_at = now + REMOTE_FRACTION * timeout
            return AskRanks(members)
        return None


def _key(rank: RankState) -> tuple[int, str, str]:
    return rank.pid, rank.job, rank.attempt_id


def _epoch(members: Sequence[RankState]) -> int:
    return max(rank.epoch or 0 for rank in members)


def _is_paused(rank: RankState) -> bool:
    return rank.is_attached and (rank.phase is Phase.WAITING or rank.is_stopped)
