"""Decide what becomes of a finding: something about a script that would make a resume wrong. This module has no I/O.

1. An adapter repairs whatever it can repair without making a correct script wrong. That is no finding.
2. Evidence in a new job's first steps stops the job, unless the setting `accept` names it. The user has then lost
   nothing, and is probably still watching.
3. Later, only a resume is stopped: for other samples, another experiment, or a schedule that provably starts over.
   Its checkpoint stays as it is.
4. Any other finding is logged, and `baftd status` shows it. Stopping a job that has made progress would cost more.

A stopped job must not keep a checkpoint that lacks the state in question, or it would resume wrongly even after its
script has been corrected. Instead of deleting checkpoints, the policy withholds them while an adapter has a *doubt*
that the next steps will settle. Each checkpoint of the first steps is marked, so that a relaunch is judged again.
Imports and launches without a checkpoint begin a new job. The checkpoints of earlier releases have no mark.

Rule 2 also covers an *obstacle*: a lasting reason why the job cannot be saved at all, such as slots that do not fit.
An outage is no obstacle. Only some ranks may have one, and the others would wait for them in the next collective.
Such a rank therefore has the daemons tell the others, trains one more step, and stops together with them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from baftd.errors import NotResumable, NotSavable, SettingsError
from baftd.tools.check.warnings import RESUME_WARNINGS, Effect

__all__ = [
    "ACCEPTABLE",
    "EARLIEST_STOP",
    "FIRST_STEPS",
    "MARK",
    "Finding",
    "Obstacle",
    "ResumePolicy",
    "Stop",
    "subject_of",
]

FIRST_STEPS = 32
"""The number of step boundaries of one launch after which a job is no longer new."""
EARLIEST_STOP = 3
"""The boundary by which the usual findings have all been made, so that one error names them."""
STOP_A_NEW_JOB = (
    "loader_not_saved",
    "scheduler_not_saved",
    "unsaved_state",
    "extra_not_restorable",
    "unseeded_split",
    "changed_after_save",
    "epoch_not_finished",
    "late_write",
)
STOP_A_RESUME = ("other_samples", "other_experiment", "schedule_starts_over")
OBSTACLES = ("slots_do_not_fit", "durable_unusable", "state_not_savable", "not_attached")
ACCEPTABLE = (*STOP_A_NEW_JOB, *STOP_A_RESUME, *OBSTACLES)
"""The findings that can stop a job."""
MARK = "first_steps"
"""The item of the auxiliary state that marks a checkpoint of a new job. Its value is `_MARK_VERSION`."""

_MARK_VERSION = 1
_MAX_SUBJECT_LENGTH = 64
_MAX_REASON_LENGTH = 3000
_MAX_NAMES = 64
"""The most names of one kind that a heartbeat carries."""
_INEXACT = (Effect.DIFFERS, Effect.DIFFERS_UNLESS_COMPARED, Effect.DIFFERS_UNLESS_LOADED)
_MAYBE_INEXACT = (
    "frozen_tensor_changed",
    "late_state",
    "rolled_back",
    "stale_state",
    "untracked_write",
    "write_after_fence",
)
"""Warnings that status shows although `baftd check` ignores them, because a correct script can cause them."""


class Finding(NamedTuple):
    """A flaw of the script, and its remedy. Both are sentences without the final period."""

    name: str
    subject: str
    """The result of `subject_of` for the object in question."""
    problem: str
    remedy: str
    is_evidence: bool = True
    """False if a correct script that leaves its resume to baftd could look the same."""

    @property
    def label(self) -> str:
        """The entry of `accept` that covers only this finding. Its `name` alone covers all of that kind."""
        return f"{self.name}:{self.subject}"

    @property
    def message(self) -> str:
        """The text of its warning."""
        return f"{self.problem}. {self.remedy}"


class Obstacle(NamedTuple):
    """A reason why no checkpoint of the job can be saved, or made durable."""

    name: str
    """One of `OBSTACLES`."""
    message: str
    """The cause and the next step."""
    is_local: bool = False
    """Whether the job might be saved if another node took the place of this one."""


class Stop(NamedTuple):
    """The step boundary of this launch at which all ranks stop for an obstacle."""

    boundary: int
    reason: str
    rank: int | None = None
    """The rank that has the obstacle, unless it is this one."""


def subject_of(expression: str) -> str:
    """Return one word for an object, such as "schedulers_0" for `self.schedulers[0]`."""
    words = re.findall(r"[^\W_]+(?:_+[^\W_]+)*", expression)
    last_name = max((index for index, word in enumerate(words) if not word.isdigit()), default=0)
    return "_".join(words[last_name:])[:_MAX_SUBJECT_LENGTH]


class ResumePolicy:
    """The findings of one rank in one launch.

    Attributes:
        is_new: Whether the job is in its first steps, and can be stopped.
        accepted: The labels of the findings whose risk the user has taken.
        unrepaired: The names of the other warnings that announce an inexact resume.
        obstacle: What is about to stop the job on this rank, if anything.
        on_stop: Called with the error that is about to stop the job for its findings.
        on_obstacle: Called once if this rank has an obstacle. It returns when the other ranks know of the stop.
    """

    def __init__(self, job: str, accept: Collection[str], *, has_other_ranks: bool = False) -> None:
        """Raise SettingsError if `accept` has a name that is not `ACCEPTABLE`."""
        if unknown := [entry for entry in accept if entry.partition(":")[0] not in ACCEPTABLE]:
            raise SettingsError(
                f"the setting accept has an unknown finding: {unknown[0]!r}.",
                hint=f"Choose from: {', '.join(ACCEPTABLE)}. Add a colon and an object's name to accept only that one.",
            )
        self.is_new = False
        self.accepted: tuple[str, ...] = ()
        self.unrepaired: tuple[str, ...] = ()
        self.obstacle: Obstacle | None = None
        self.on_stop: Callable[[NotResumable], None] = lambda _error: None
        self.on_obstacle: Callable[[Obstacle, Stop], None] = lambda _obstacle, _stop: None
        self._has_other_ranks = has_other_ranks
        self._is_announced = False
        self._stops: list[Stop] = []
        self._failed_boundaries: set[int] = set()
        """The boundaries at which this rank has met an obstacle since it has last begun a snapshot."""
        self._is_enforced = False
        self._job = job
        self._accept = accept
        self._boundaries = 0
        self._evidence: list[Finding] = []
        self._doubts: set[str] = set()
        self._doubtful_step = 0
        """A step that the script has saved in spite of a doubt."""

    def begin(self, aux_state: Mapping[str, object] | None) -> None:
        """Begin a launch that can be stopped, given the auxiliary state of the job's checkpoint if it has one."""
        self._is_enforced = True
        self.is_new = aux_state is None or MARK in aux_state or bool(aux_state.get("imported"))

    def aux_state(self) -> dict[str, object]:
        """Return the items that a checkpoint gets."""
        return {MARK: _MARK_VERSION} if self.is_new else {}

    def can_stop(self, name: str) -> bool:
        """Return whether evidence of this name would stop the job."""
        stops_new_job = name in STOP_A_NEW_JOB or name in OBSTACLES
        is_in_time = self._is_enforced if name in STOP_A_RESUME else self.is_new and stops_new_job
        return is_in_time and name not in self._accept

    def judge(self, finding: Finding) -> bool:
        """Record a finding, and return whether the caller should log it as a warning.

        Raises:
            NotResumable: The finding stops a resume. Others wait for `end_step`, so that one error names them all.
        """
        if finding.name in self._accept or finding.label in self._accept:
            self.accepted = _adding(self.accepted, finding.label)
            return False
        if finding.is_evidence and self.can_stop(finding.name):
            self._evidence.append(finding)
            if finding.name in STOP_A_RESUME:
                self.stop_if_wrong()
            return False
        self.note_warning(finding.name)
        return True

    def report(self, findings: Iterable[Finding], warn: Callable[[str, str], None], *, event: str = "") -> None:
        """Judge findings, and pass those that are to be logged to `warn`: as `event`, or else under their names."""
        for finding in filter(self.judge, findings):
            warn(event or finding.name, finding.message)

    def report_omission(self, finding: Finding, warn: Callable[[str, str], None], saved_step: int | None) -> None:
        """Judge a finding about what the latest step lacks. `saved_step` is that step if it has a snapshot."""
        if self.judge(finding):
            warn(finding.name, finding.message)
        elif saved_step is not None:
            self.note_doubtful_save(saved_step)

    def note_obstacle(self, obstacle: Obstacle, *, tries: int) -> bool:
        """Record a failure that stops a new job once it has occurred at `tries` boundaries. Return whether it can."""
        if obstacle.name in self._accept:
            self.accepted = _adding(self.accepted, obstacle.name)
        if not self.can_stop(obstacle.name):
            return False
        self._failed_boundaries.add(self._boundaries)
        if len(self._failed_boundaries) >= tries:
            self.obstacle = self.obstacle or obstacle
        return True

    def note_stop(self, stop: Stop) -> None:
        """Record another rank's stop. Any thread may call this."""
        self._stops.append(stop)

    def note_snapshot(self) -> None:
        """Record that a snapshot has begun, so that the failures before it have passed."""
        self._failed_boundaries.clear()

    def note_warning(self, name: str) -> None:
        """Record any warning that has been logged."""
        if name in _MAYBE_INEXACT or (name in RESUME_WARNINGS and RESUME_WARNINGS[name].effect in _INEXACT):
            self.unrepaired = _adding(self.unrepaired, name)

    def doubt(self, name: str) -> None:
        """Report, before `end_step`, that the next steps may show that this one's checkpoint would lack something."""
        self._doubts.add(name)

    def end_step(self) -> bool:
        """Pass a step boundary, and return whether its snapshot must be withheld.

        Raises:
            NotResumable, NotSavable: The job is stopped.
        """
        self._boundaries += 1
        if not (self.is_new or self._evidence or self._doubts or self.obstacle or self._stops):
            return False
        if self._boundaries >= EARLIEST_STOP:
            self._stop_at_obstacle()
            self.stop_if_wrong()
        self.is_new &= self._boundaries < FIRST_STEPS
        is_withheld = bool(self._evidence) or any(map(self.can_stop, self._doubts))
        self._doubts.clear()
        return is_withheld

    def note_doubtful_save(self, step: int) -> None:
        """Record that the script has asked for a snapshot that was withheld. It may be correct, so it gets it."""
        self._doubtful_step = step

    def _stop_at_obstacle(self) -> None:
        """Raise NotSavable. Unlike `stop_if_wrong`, this never cuts short the script's work after its last step."""
        if self.obstacle is not None and not self._is_announced:
            self._is_announced = True
            names = ",".join([*self._accept, self.obstacle.name])
            cause = self.obstacle.message[:_MAX_REASON_LENGTH]
            reason = f"{cause}\nTo train in spite of that, set BAFTD_ACCEPT={names}"
            boundary = self._boundaries + 1 if self._has_other_ranks else self._boundaries
            own = Stop(min([boundary, *(stop.boundary for stop in self._stops)]), reason)
            self._stops.insert(0, own)
            self.on_obstacle(self.obstacle, own)
        for stop in self._stops:
            if stop.boundary <= self._boundaries:
                where = "" if stop.rank is None else f"on rank {stop.rank}, "
                raise NotSavable(f"job {self._job} cannot be saved, so baftd has stopped it: {where}{stop.reason}")

    def stop_if_wrong(self) -> None:
        """Raise NotResumable if there is any evidence."""
        if not self._evidence:
            return
        flaws = "".join(f"\n- {finding.message}." for finding in self._evidence)
        names = ",".join(dict.fromkeys([*self._accept, *(finding.label for finding in self._evidence)]))
        if all(finding.name == "other_experiment" for finding in self._evidence):
            risk = "would return the result of another experiment"
            hint = f"\nTo use that result anyway, set BAFTD_ACCEPT={names}"
        else:
            risk = "would not resume exactly"
            hint = (
                "\nIf the script restores one of these by itself, or it does not matter, name it in the setting "
                f"accept. To accept all of them, set BAFTD_ACCEPT={names}"
            )
        if self._doubtful_step:
            hint += (
                f"\nThe checkpoint of step {self._doubtful_step} lacks it too, so after a change also start over with "
                f"`baftd rm --job {self._job}`."
            )
        error = NotResumable(f"job {self._job} {risk}, so baftd has stopped it:{flaws}", hint=hint)
        self.on_stop(error)
        raise error


def _adding(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    return names if name in names or len(names) == _MAX_NAMES else (*names, name)
