"""Collect this node's evidence about one attempt. This module has no I/O, and draws no conclusions.

Ranks are probed while a step takes long, because a watchdog leaves nothing to ask. Their positions are frozen at the
node's first failure, after which they only show the cleanup.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from math import inf

from msgspec.structs import replace

from baftd.run.signals import signal_name
from baftd.run.step_clock import RankKey, rank_key
from baftd.supervision.model.incident import Evidence, Failure, Progress, RankEvidence
from baftd.supervision.rank_errors import classify
from baftd.supervision.rank_state import Phase, Probe, RankError, RankState
from baftd.supervision.stalls import is_waiting
from baftd.text.display import encodable

MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL = 0.5, 5.0
"""Between these limits, a rank is probed at a tenth of the time since its last step."""
PROBE_TIMEOUT = 2.0
MIN_WAIT, MIN_HIDDEN_WAIT = 1.0, 60.0
"""Seconds at one place after which a rank was blocked there. The second is for a death at what may be a computation."""


@dataclass
class _Watch:
    """One rank since its last step."""

    rank: RankState
    """Its state before anything failed."""
    since: float
    probe: Probe | None = None
    asked_at: float = -inf
    answered_at: float = -inf
    moved_at: float = inf
    place: tuple[int, ...] | None = None
    failure: Failure | None = None
    error: RankError | None = None

    def is_silent(self, now: float) -> bool:
        return self.answered_at < self.asked_at <= now - PROBE_TIMEOUT


class EvidenceCollector:
    """Follows the local ranks of one attempt. `shared_time` converts a monotonic time for comparison between nodes."""

    def __init__(self, shared_time: Callable[[float], float]) -> None:
        self.progress: Progress | None = None
        self._shared_time = shared_time
        self._watches: dict[RankKey, _Watch] = {}
        self._current: list[_Watch] = []
        """The ranks of the job and attempt ID that has last made a step or attached."""
        self._observed_at = self._frozen_at = inf
        self._steps = 0
        self._has_ended = self._ended_in_stall = False
        self._command: Failure | None = None

    @property
    def has_failed(self) -> bool:
        """Whether a rank has failed, and no step has been made since."""
        return any(watch.failure for watch in self._current)

    @property
    def has_failed_to_resume(self) -> bool:
        """Whether baftd has raised an error in a rank before its first step."""
        return any(watch.error is not None and _is_resume_error(watch.rank, watch.error) for watch in self._current)

    @property
    def attempt_id(self) -> str:
        """That of the newest ranks, or "" if none has attached."""
        return self._current[0].rank.attempt_id if self._current else ""

    @property
    def errors(self) -> list[RankError]:
        """The ranks' failures, with those that another rank has caused last."""
        failed = [(one.failure.source == "peer", one.error) for one in self._current if one.failure and one.error]
        return [error for _, error in sorted(failed, key=lambda pair: (pair[0], pair[1].at))]

    def idle_seconds(self, now: float, job: str) -> float:
        """Return the time since `job` has last made progress, or 0 if that is unknown."""
        known = self.progress
        return max(0.0, self._shared_time(now) - known.last_at) if known and known.job == job and known.last_at else 0.0

    def observe(self, now: float, ranks: Sequence[RankState], *, is_overdue: bool = False) -> None:
        """Record the state of all local ranks. `is_overdue` tells whether their next step was."""
        last_alive, self._observed_at, newest = min(now, self._observed_at), now, None
        for rank in sorted(ranks, key=lambda one: one.is_attached):
            watch = self._watches.get(rank_key(rank))
            self._steps = max(self._steps, rank.step - rank.resumed_step)
            if watch is None or (watch.rank.step != rank.step and not (self._has_ended or watch.failure)):
                self._watches[rank_key(rank)], newest = _Watch(rank, now), (rank.job, rank.attempt_id)
        if newest is not None:  # this also forgets a failure from which the script or its launcher has recovered
            group = (one for one in self._watches.values() if (one.rank.job, one.rank.attempt_id) == newest)
            self._current = list({watch.rank.rank: watch for watch in group}.values())
        for rank in sorted(ranks, key=lambda one: one.is_signaled):
            watch = self._watches[rank_key(rank)]
            if watch.failure is None or (rank.error and not watch.failure.source):
                self._record_failure(watch, rank, last_alive, is_overdue)
            elif rank.signal and watch.error and not (watch.failure.source or watch.failure.signal):
                watch.failure = replace(watch.failure, signal=rank.signal)
        if not (self._has_ended or self.has_failed):
            self._frozen_at = now
            for rank in ranks:
                self._watches[rank_key(rank)].rank = rank
        self._record_progress(now, ranks)

    def _record_progress(self, now: float, ranks: Sequence[RankState]) -> None:
        current = {rank_key(watch.rank) for watch in self._current}
        if not (resumed := [rank for rank in ranks if rank.epoch and rank_key(rank) in current]):
            return
        slowest, known = min(resumed, key=lambda rank: rank.step), self.progress
        if known is None or (known.job, known.resumed) != (slowest.job, slowest.resumed_step):
            known = self.progress = Progress(job=slowest.job, resumed=slowest.resumed_step, step=slowest.resumed_step)
        if slowest.phase is Phase.FINISHED and not (slowest.is_signaled or self._has_ended):
            known = self.progress = replace(known, is_finished=True)
        if (step := slowest.step) > known.step:
            # The termination can wake a stalled rank. The step that it then finishes does not undo the lost time.
            at = (self._ended_in_stall and known.last_at) or self._shared_time(now)
            self.progress = replace(
                known, step=step, first_step=known.first_step or step, first_at=known.first_at or at, last_at=at
            )

    def _record_failure(self, watch: _Watch, rank: RankState, last_alive: float, is_overdue: bool) -> None:
        who, error = f"rank {rank.rank} (pid {rank.pid})", rank.error
        has_waited, source, number = watch.answered_at >= watch.moved_at + MIN_WAIT, "", rank.signal
        abort = rank.abort
        is_broken = abort is not None and abort.source == "hardware"  # the termination is not the cause of that
        if error is not None:
            source, number = classify(error.summary, error.traceback), 0
            if _is_resume_error(rank, error):  # It has waited for its daemon, and not in a collective.
                has_waited = False
            elif source == "peer":
                has_waited |= is_overdue or watch.is_silent(last_alive)
            elif error.traceback:
                has_waited &= _was_raised_at(watch.probe, error.traceback)
            else:  # a wrapper may have caught a timeout
                has_waited &= is_waiting(self._describe(watch))
        elif self._has_ended and not is_broken:
            return
        elif rank.is_signaled and not is_broken:
            if not self.has_failed:  # otherwise its launcher has sent the signal
                watch.failure = self._failure(last_alive, f"{who} received SIGTERM", "", signal.SIGTERM, False)
            return
        elif rank.has_died or rank.has_crashed or (number and rank.is_attached):
            error = RankError(last_alive, f"{who} {f'was killed by {signal_name(number)}' if number else 'died'}")
            if abort is not None:
                error = RankError(abort.at, f"{who} aborted: {abort.message[:400]}", abort.text)
                source, number = abort.source, signal.SIGABRT
            has_waited &= is_waiting(self._describe(watch)) or watch.answered_at >= watch.moved_at + MIN_HIDDEN_WAIT
            has_waited |= is_overdue or watch.is_silent(last_alive)
        else:
            return
        watch.error, watch.failure = error, self._failure(error.at, error.summary, source, number, has_waited)
        if error.is_not_resumable:
            watch.failure = replace(watch.failure, is_not_resumable=True)
        if abort is not None:
            watch.failure = replace(watch.failure, is_timed=abort.is_timed)

    def _failure(self, at: float, summary: str, source: str, number: int, has_waited: bool) -> Failure:
        text, at = encodable(summary[:500].rstrip(".")), self._shared_time(at)
        return Failure(at=at, summary=text, source=source, signal=int(number), has_waited=has_waited)

    def ranks_to_probe(self, now: float) -> list[RankState]:
        """Return the ranks that are due for a probe, and assume that they get one."""
        due = []
        for watch in () if self.has_failed else self._current:
            interval = min(max(MIN_PROBE_INTERVAL, (now - watch.since) / 10), MAX_PROBE_INTERVAL)
            if watch.rank.is_attached and watch.answered_at >= watch.asked_at and now >= watch.asked_at + interval:
                watch.asked_at = now
                due.append(watch.rank)
        return due

    def awaited_ranks(self) -> list[RankState]:
        """Return the ranks whose answer is missing."""
        return [] if self.has_failed else [one.rank for one in self._current if one.answered_at < one.asked_at]

    def on_probe(self, now: float, rank: RankState, probe: Probe, *, is_slow: bool) -> bool:
        """Record an answer, and return whether the rank has moved. Its place counts once the step `is_slow`."""
        watch, lines = self._watches[rank_key(rank)], tuple(probe.lines)
        if has_moved := probe != watch.probe:
            watch.moved_at = now
        watch.probe = probe
        pairs = zip(watch.place if is_slow and watch.place is not None else lines, lines, strict=False)
        watch.answered_at, watch.place = now, tuple(a for a, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
        return has_moved

    def on_end(self, *, is_overdue: bool = False) -> None:
        """Record that the attempt is being terminated, so that a rank's death says nothing from now on."""
        self._has_ended, self._ended_in_stall = True, is_overdue

    def on_exit(self, now: float, status: int, description: str, *, has_waited: bool) -> None:
        """Record that the command has failed by itself. `has_waited` tells whether a rendezvous may have timed out."""
        if not self.has_failed:
            source, number = "own" if status in (126, 127) else "", max(0, status - 128)
            self._command = self._failure(now, description, source, number, has_waited and not self._current)

    def evidence(self) -> Evidence:
        """Return what the ranks and the command have shown."""
        ranks = tuple(sorted(map(self._describe, self._current), key=lambda one: one.rank))
        world = self._current[0].rank.world if ranks else 0
        return Evidence(ranks=ranks, world=world, steps=self._steps, failure=self._command, progress=self.progress)

    def _describe(self, watch: _Watch) -> RankEvidence:
        rank, probe, is_silent = watch.rank, watch.probe or Probe(), watch.is_silent(self._frozen_at)
        states = {
            "finished": rank.phase is Phase.FINISHED,
            "left": not rank.is_attached and watch.failure is None,
            "stopped": rank.is_stopped,
            "paused": rank.phase is Phase.WAITING,
            "blocked": rank.process_state == "D",
            "silent": is_silent,
        }
        probe = Probe() if is_silent else probe  # it may have moved on since its last answer
        return RankEvidence(
            rank=rank.rank, pid=rank.pid, step=rank.step, failure=watch.failure,
            state=next((name for name, applies in states.items() if applies), "running"),
            is_still=is_silent or watch.answered_at > watch.moved_at, stack=tuple(map(encodable, probe.stack)),
            collectives=dict(probe.collectives), collectives_at_boundary=dict(probe.collectives_at_boundary),
            lines=tuple(probe.lines), lines_at_boundary=tuple(probe.lines_at_boundary), place=watch.place,
            may_launch=probe.may_launch, queue=probe.queue, completed=probe.completed,
        )  # fmt: skip


def _is_resume_error(rank: RankState, error: RankError) -> bool:
    """Return whether baftd has refused to resume."""
    return error.is_of_baftd and rank.step <= rank.resumed_step


def _was_raised_at(probe: Probe | None, traceback: str) -> bool:
    frame = re.search(r"\((.+):(\d+)\)", "\n".join(probe.stack)) if probe else None
    return frame is not None and f'{frame[1]}", line {frame[2]},' in traceback
