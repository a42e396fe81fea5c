"""The job-wide snapshot schedule (cadence), and the nodes' proposals for it.

A schedule is published for a step that no rank has reached, and includes the schedules that apply until then. One value
therefore covers every step, even for a rank that starts late. A rank that still receives it too late has passed steps
that the other ranks saved. It reports the newest of them (`SnapshotCadence.missed`) as skipped, so no step stays
pending.

A step boundary can advance by any number of steps, its *stride*. Whatever is due every N steps is therefore due at the
boundary that reaches or passes a multiple of N (`crosses`). Ranks have the same boundaries, so they decide alike
without communicating, whichever snapshots each of them took before.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from baftd.errors import UsageError

__all__ = ["CadenceProposal", "SnapshotCadence", "crosses", "is_probe"]


def crosses(previous: int, step: int, every: int) -> bool:
    """Return True if advancing from `previous` to `step` reaches or passes a multiple of `every`."""
    return step // every > previous // every


def is_probe(step: int, one_in: int) -> bool:
    """Return True if `step` is a probe step, which takes no snapshot so that step times can be compared.

    About one in `one_in` steps is selected, pseudo-randomly but identically on every rank. 0 selects none.
    """
    if one_in < 1:
        return False
    mixed = (step * 0x9E3779B97F4A7C15 + 0x632BE59BD9B4E019) % (1 << 64)  # splitmix64's increment and finalizer
    mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) % (1 << 64)
    mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) % (1 << 64)
    return (mixed ^ (mixed >> 31)) % one_in == 0


@dataclass(frozen=True)
class SnapshotCadence:
    """From `from_step` on, each boundary that crosses a multiple of `every` takes a snapshot, unless it is a probe."""

    from_step: int
    every: int
    probe: int = 0
    """The probe rate: the `one_in` argument of `is_probe`."""
    earlier: tuple[SnapshotCadence, ...] = ()
    """The schedules before `from_step`, oldest first and not nested. The oldest applies from the first step."""

    def at(self, step: int) -> SnapshotCadence:
        """Return the schedule in effect at `step`."""
        if step >= self.from_step or not self.earlier:
            return self
        return next((schedule for schedule in reversed(self.earlier) if schedule.from_step <= step), self.earlier[0])

    def is_due(self, step: int, previous: int | None = None) -> bool:
        """Return True if the boundary of `step` takes a snapshot. `previous` is the one before (default: step - 1)."""
        schedule = self.at(step)
        crossed = crosses(step - 1 if previous is None else previous, step, schedule.every)
        return crossed and not is_probe(step - step % schedule.every, schedule.probe)

    def missed(self, known: SnapshotCadence, reached: int, boundaries: Sequence[int] = ()) -> int | None:
        """Return the newest step up to `reached` that is due under this schedule but was not under `known`.

        Return None if the rank has missed no step since its last snapshot, whose report settles all earlier steps.
        `boundaries` are the rank's latest ones, oldest first. Every step before them is taken to be a boundary.
        """
        step = reached
        for previous in reversed(boundaries):
            if previous < step:
                if self.is_due(step, previous):
                    return None if known.is_due(step, previous) else step
                step = previous
        while step > 0:
            schedule = self.at(step)
            newest = step - step % schedule.every
            if self.at(newest) is not schedule:
                step = schedule.from_step - 1  # No step has been due since this schedule began.
            elif newest > 0 and not is_probe(newest, schedule.probe):
                return None if known.is_due(newest) else newest
            else:
                step = newest - 1
        return None


@dataclass(frozen=True)
class CadenceProposal:
    """The schedule that one node requests. The job uses the longest interval among live nodes."""

    node: str
    every: int
    """The steps between snapshots, at least 1."""
    probe: int = 0
    """The probe rate (`is_probe`). A proposal of 0 disables probe steps for the whole job."""
    rank: int = -1
    """The rank on this node that needs this interval, or -1 if no single rank does."""
    why: str = ""
    """A one-sentence explanation with figures, for `baftd status`."""
    step: int = 0
    """The newest step boundary that a rank on the node is known to have reached, or 0 if unknown."""
    step_seconds: float = 0.0
    """The step time, or 0 if unknown. It is used to schedule a change a few seconds ahead."""
    stride: int = 1
    """The steps from one boundary to the next. It is used to schedule a change a few boundaries ahead."""

    def validate(self) -> None:
        """Raise `UsageError` if the interval or the probe rate is out of range.

        Every coordinator calls this before it checks the token or the node, so that all report the same error.
        """
        if self.every < 1 or self.probe < 0 or self.probe == 1:
            raise UsageError(
                f"invalid snapshot schedule from node {self.node} (interval {self.every}, probe rate {self.probe}): "
                "expected an interval of at least 1 step and a probe rate of 0 (no probes) or at least 2."
            )
