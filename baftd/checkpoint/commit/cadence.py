"""Combine the nodes' proposals into one snapshot schedule (cadence) for the job.

The longest interval wins, because a step is complete only if every rank holds it. A change takes effect at a step that
no rank will have reached when it is notified: a few boundaries ahead or, if steps are short, as many as can pass while
the message is delivered. The change is published together with the schedules that apply until then.

Most nodes propose the same interval. The one that decides keeps doing so in a tie, so that the others' proposals
publish nothing, and take a time that does not depend on the number of nodes.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

from baftd.checkpoint.model.cadence import CadenceProposal, SnapshotCadence
from baftd.checkpoint.model.records import Record
from baftd.errors import FormatError, UsageError

__all__ = ["CADENCE_MARGIN", "CADENCE_MARGIN_SECONDS", "CadenceAgreement"]

CADENCE_MARGIN = 8
"""The minimum step boundaries between the newest known step and the start of a new schedule, so that ranks learn of
it in time.
"""
CADENCE_MARGIN_SECONDS = 2.0
"""The same margin in seconds. Persisting and publishing the decision can take this long on a busy disk."""
_MAX_MARGIN = 16384
"""The cap on the margin in steps, so that steps of a few microseconds do not wait for the full two seconds."""
_MAX_PENDING = 4
"""The maximum number of published changes that are not yet in effect. Further changes are deferred."""


class CadenceAgreement:
    """The snapshot schedule of one job and the proposals behind it. Only the coordinator state machine modifies it."""

    def __init__(self, every: int, *, fixed: bool) -> None:
        """Start with an interval of `every` steps. If `fixed` is set, proposals can only lengthen it."""
        self.fixed = fixed
        self._minimum = every if fixed else 1
        self.cadence = SnapshotCadence(0, every)
        self.deciding_proposal: CadenceProposal | None = None
        """The proposal that determines the schedule, if any."""
        self.has_deferred_change = False
        """True if a change is deferred. Call `update` again when ranks have advanced."""
        self._epoch = 0
        self._proposals: dict[str, tuple[str, CadenceProposal]] = {}
        self._probes: Counter[int] = Counter()
        self._steps: Counter[int] = Counter()
        """The number of proposals with each probe rate, and with each step."""
        self._longest: CadenceProposal | None = None
        """A proposal with the longest interval, or None if it has to be searched for."""

    def begin_epoch(self, epoch: int) -> None:
        """Start a new attempt. It has not trained yet, so the agreed schedule applies from its first step.

        Earlier proposals are discarded, because they describe ranks that no longer exist.
        """
        if epoch != self._epoch:
            self._epoch = epoch
            self.cadence = replace(self.cadence, from_step=0, earlier=())
            self._proposals.clear()
            self._probes.clear()
            self._steps.clear()
            self._longest = None

    # ------------------------------------------------------------ nodes

    def propose(self, incarnation: str, proposal: CadenceProposal) -> bool:
        """Replace the node's proposal. Return True if `update` may have work to do."""
        proposal.validate()
        if self._proposals.get(proposal.node) == (incarnation, proposal):
            return False
        longest = self._longest
        self._discard(proposal.node)
        self._proposals[proposal.node] = (incarnation, proposal)
        self._probes[proposal.probe] += 1
        self._steps[proposal.step] += 1
        if longest is not None:
            still_decides = proposal.node == longest.node and proposal.every == longest.every
            if still_decides or proposal.every > longest.every:
                self._longest = proposal
        return True

    def remove_node(self, node: str, incarnation: str) -> bool:
        """Discard the proposal of a lost node instance. Return True if it had one."""
        if self._proposals.get(node, ("",))[0] != incarnation:
            return False
        self._discard(node)
        return True

    def _discard(self, node: str) -> None:
        if node not in self._proposals:
            return
        _, proposal = self._proposals.pop(node)
        for counts, value in ((self._probes, proposal.probe), (self._steps, proposal.step)):
            counts[value] -= 1
            if not counts[value]:
                del counts[value]
        if proposal is self._longest:
            self._longest = None

    # ------------------------------------------------------------ schedule changes

    def update(self, passed: int | None, highest: int) -> tuple[tuple[Record, ...], bool]:
        """Derive the schedule from the proposals, if there are any. Return the records and whether the view changed.

        Args:
            passed: The newest step that a rank of this attempt has passed, or None if no rank has reported.
            highest: The highest step ever seen, used as a fallback.
        """
        if not self._proposals:
            return (), False
        if self._longest is None:
            proposals = (proposal for _, proposal in self._proposals.values())
            self._longest = max(proposals, key=lambda proposal: (proposal.every, proposal.node))
        longest = self._longest
        probe = 0 if self.fixed or 0 in self._probes else max(self._probes)
        # Views omit the stride, as those in Redis do.
        previous, self.deciding_proposal = self.deciding_proposal, replace(longest, stride=1)
        records = self.change(max(longest.every, self._minimum), probe, passed, highest)
        return records, bool(records) or _displayed_fields(previous) != _displayed_fields(longest)

    def change(self, every: int, probe: int, passed: int | None, highest: int) -> tuple[Record, ...]:
        """Schedule a change at a step that no rank has reached. `passed` and `highest` are as in `update`."""
        if every < 1:
            raise UsageError(f"invalid snapshot interval: expected at least 1 step, got {every}.")
        current = self.cadence
        self.has_deferred_change = False
        if (every, probe) == (current.every, current.probe):
            return ()
        newest = self._newest_step(passed, highest)
        published = (*current.earlier, replace(current, earlier=()))
        if sum(schedule.from_step > newest for schedule in published) >= _MAX_PENDING:
            self.has_deferred_change = True
            return ()
        margin = self._margin()
        first_step = max(newest + margin, current.from_step)
        # Keep the schedule that the slowest rank may still be using, and all later ones.
        first = max(
            (n for n, schedule in enumerate(published) if schedule.from_step <= (passed or 0) - margin), default=0
        )
        earlier = [schedule for schedule in published[first:] if schedule.from_step < first_step]
        self.cadence = SnapshotCadence(first_step, every, probe, tuple(earlier[-_MAX_PENDING - 2 :]))
        return (self.record(),)

    def _newest_step(self, passed: int | None, highest: int) -> int:
        """Estimate the newest step that any rank can have reached."""
        reported = max(self._steps, default=0)
        if reported:
            return max(reported, passed or 0)
        # No proposal includes a step, and ranks only report the steps that are due for a snapshot.
        return (highest if passed is None else passed) + self.cadence.at(passed or 0).every - 1

    def _margin(self) -> int:
        seconds = min(
            (proposal.step_seconds for _, proposal in self._proposals.values() if proposal.step_seconds > 0),
            default=0.0,
        )
        ahead = math.ceil(min(CADENCE_MARGIN_SECONDS / seconds, _MAX_MARGIN)) if seconds > 0 else 0
        stride = max((proposal.stride for _, proposal in self._proposals.values()), default=1)
        return max(CADENCE_MARGIN * stride, ahead)

    # ------------------------------------------------------------ records

    def record(self) -> Record:
        """Return the journal record of the persistent state."""
        current, proposal = self.cadence, self.deciding_proposal
        record: Record = {"k": "cadence", "epoch": self._epoch, "from": current.from_step, "every": current.every}
        if current.probe:
            record["probe"] = current.probe
        if current.earlier:
            record["earlier"] = [[schedule.from_step, schedule.every, schedule.probe] for schedule in current.earlier]
        if proposal is not None:
            record["by"] = [proposal.node, proposal.every, proposal.rank, proposal.why]
        return record

    def apply(self, record: Record) -> None:
        """Replay a journal record. The schedule of an earlier attempt applies from the first step of the current one.

        Raises:
            FormatError: An interval is less than 1. Missing or mistyped fields raise the corresponding built-in error.
        """
        earlier = tuple(SnapshotCadence(int(a), int(b), int(c)) for a, b, c in record.get("earlier", ()))
        cadence = SnapshotCadence(int(record["from"]), int(record["every"]), int(record.get("probe", 0)), earlier)
        if any(schedule.every < 1 for schedule in (cadence, *earlier)):
            raise FormatError(
                f"invalid snapshot schedule record: expected intervals of at least 1 step, got {record['every']}."
            )
        self.cadence = cadence
        if int(record.get("epoch", self._epoch)) != self._epoch:
            self.cadence = replace(self.cadence, from_step=0, earlier=())
        by = None if self.fixed else record.get("by")
        self.deciding_proposal = (
            None if by is None else CadenceProposal(str(by[0]), int(by[1]), rank=int(by[2]), why=str(by[3]))
        )


def _displayed_fields(proposal: CadenceProposal | None) -> tuple[str, int, int, str] | None:
    """Return the fields of a proposal that are shown to users."""
    return None if proposal is None else (proposal.node, proposal.every, proposal.rank, proposal.why)
