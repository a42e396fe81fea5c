"""The history of one run of the command, built from its ranks' records."""

from __future__ import annotations

from dataclasses import dataclass, field

from baftd.tools.check.protocol import (
    Attached,
    Committed,
    EpochLoop,
    Finished,
    LiveObject,
    Logged,
    Observed,
    Record,
    Resumed,
    Sought,
    State,
)

__all__ = ["Trace"]

MAX_REFUSALS = 3
"""A run ends after the daemon has refused this many steps in a row."""


@dataclass
class Trace:
    """What the ranks of one run have reported. Only the checked job reports states."""

    job: str = ""
    """The checked job, once it has sealed a snapshot or finished."""
    attached: dict[str, dict[int, Attached]] = field(default_factory=dict)
    """The sessions of all jobs, by job and rank."""
    states: dict[int, dict[int, State]] = field(default_factory=dict)
    """By step and rank."""
    warnings: list[Logged] = field(default_factory=list)
    epoch_loops: set[str] = field(default_factory=set)
    """The jobs that call `batches()` once per epoch."""
    seeks: list[Sought] = field(default_factory=list)
    _objects: dict[tuple[str, int, int], dict[str, LiveObject]] = field(default_factory=dict)
    _resumed: dict[str, int] = field(default_factory=dict)
    _committed: set[int] = field(default_factory=set)
    _finished: set[int] = field(default_factory=set)
    _last_step: int | None = None
    _failures: dict[tuple[str, int], Logged] = field(default_factory=dict)

    def add(self, record: Record) -> None:
        """Apply a record. Those of one session must arrive in order."""
        match record:
            case Attached():
                self.attached.setdefault(record.job, {})[record.rank] = record
            case Resumed():
                self._resumed.setdefault(record.job, record.step)
            case Sought():
                self.seeks.append(record)
            case State():
                self.job = record.job
                self.states.setdefault(record.step, {})[record.rank] = record
            case Observed():
                self._objects[record.job, record.step, record.rank] = record.objects
            case Committed():
                self._committed.add(record.step)
                if record.is_last:
                    self._last_step = record.step
            case EpochLoop():
                self.epoch_loops.add(record.job)
            case Finished():
                self.job = record.job
                self._finished.add(record.rank)
            case Logged(event="not_checked"):
                self._failures.setdefault((record.job, int(record.fields["step"])), record)
            case Logged():
                self.warnings.append(record)

    def objects(self, step: int, rank: int) -> dict[str, LiveObject]:
        """Return the script's live objects at a step of the checked job."""
        return self._objects.get((self.job, step, rank), {})

    @property
    def has_objects(self) -> bool:
        """Whether the checked job's adapter reports live objects."""
        return any(job == self.job for job, _, _ in self._objects)

    @property
    def world(self) -> int:
        """Number of ranks of the checked job, or 0 if it is not known yet."""
        return max((each.world for each in self.attached.get(self.job, {}).values()), default=0)

    @property
    def resumed_step(self) -> int:
        """The step from which the checked job resumed."""
        return self._resumed.get(self.job, 0)

    @property
    def steps(self) -> list[int]:
        """The steps that were committed and that all ranks have reported, in order."""
        world = self.world
        return sorted(step for step in self._committed if len(self.states.get(step, ())) == world > 0)

    @property
    def failures(self) -> list[Logged]:
        """The reports of the failed steps that no saved step has followed, in order."""
        last = max(self._committed, default=0)
        return [one for (job, step), one in sorted(self._failures.items()) if self.job in ("", job) and step > last]

    @property
    def reached_limit(self) -> bool:
        """Whether the run has saved the last step of its plan."""
        return self._last_step is not None and self._last_step in self.steps

    @property
    def is_waiting(self) -> bool:
        """Whether the run has nothing more to report and waits for SIGKILL."""
        refusals = sum(one.fields["kind"] == "refused" for one in self.failures)
        return self.reached_limit or refusals >= MAX_REFUSALS or len(self._finished) == self.world > 0
