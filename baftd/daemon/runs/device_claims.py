"""Which jobs use this node's devices. Rosters do not know of each other, so the daemon decides who gets a spare.

If two rosters choose this node at once, the first starts. The daemon hides the assignment from the second, whose roster
then ends that attempt and chooses again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from baftd.supervision.model.roster import Roster, RunReport

LIFETIME = 30.0
"""Seconds for which a claim outlasts the last report of its `baftd run`."""

Devices = Mapping[str, Collection[str]]


@dataclass
class _Run:
    instance: str
    devices: Devices
    seen_at: float = 0.0
    has_claim: bool = False
    has_trained: bool = False
    names: set[str] = field(default_factory=set)
    """The jobs that its command has opened."""


def _may_overlap(ours: Devices, theirs: Devices) -> bool:
    is_without = not all([*ours.values(), *theirs.values()])
    return not is_without and not any(set(ours[key]).isdisjoint(theirs[key]) for key in ours.keys() & theirs.keys())


class DeviceClaims:
    """Follows each `baftd run --nnodes` of a node. `training` are the jobs that have trainers there."""

    def __init__(self, node: str, clock: Callable[[], float]) -> None:
        self._node, self._clock = node, clock
        self._runs: dict[str, _Run] = {}

    def annotate(self, job: str, report: RunReport, training: Collection[str]) -> RunReport:
        """Return the report with `shares_with` or `busy_with`."""
        run = self._run(job, report)
        others = self._others(job, training)
        return replace(report, **{"shares_with" if run.has_claim else "busy_with": others})

    def follow(self, job: str, report: RunReport, roster: Roster, training: Collection[str]) -> bool:
        """Update a job's claim. Return False if it must not start here, because another job was faster."""
        run = self._run(job, report)
        is_member = roster.attempts and self._node in roster.members and roster.nodes.get(self._node) == run.instance
        # A member keeps its devices between attempts. Two jobs that each held a new spare might wait for each other.
        if not is_member or report.state == "left" or (roster.phase == "forming" and not run.has_trained):
            run.has_claim = run.has_trained = False
            return True
        run.has_claim |= roster.attempts == 1 or set(self._others(job, training)) <= set(roster.shares_with)
        return run.has_claim

    def _run(self, job: str, report: RunReport) -> _Run:
        now = self._clock()
        self._runs = {name: one for name, one in self._runs.items() if now < one.seen_at + LIFETIME}
        if job not in self._runs or self._runs[job].instance != report.instance:
            self._runs[job] = _Run(report.instance, report.devices)
        run = self._runs[job]
        run.seen_at, run.names = now, run.names | {job, report.job}
        run.has_claim |= report.state in ("running", "stopping", "ended", "done")
        run.has_trained |= report.epoch > 0
        return run

    def _others(self, job: str, training: Collection[str]) -> tuple[str, ...]:
        run = self._runs[job]
        found = {name for name, one in self._runs.items() if one.has_claim and _may_overlap(run.devices, one.devices)}
        # The devices of a job without a roster are unknown. If this one was given its own, so was that.
        if not (run.has_claim or any(key.isupper() for key in run.devices)):
            found |= set(training).difference(*(one.names for one in self._runs.values()))
        return tuple(sorted(found - {job}))
