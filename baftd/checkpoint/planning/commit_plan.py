"""The commit plan: the parts that a complete checkpoint needs, and the shards that can supply each part.

A plan is built from an `Assignment` and validated on creation: every element of every tensor must be saved by a rank
that holds it. A checkpoint is complete when each part has a verified shard from one of its ranks. The parts are:

    ranges   modes "divided" and "node": the ranges that one rank saves, which only its shard has
             mode "all": the ranges with the same holders, which any holder's shard has
    small    the auxiliary state of one rank, which only its shard has
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from baftd.checkpoint.planning.assignment import Assignment, first_gap
from baftd.errors import LayoutError

__all__ = ["CommitPlan"]


@dataclass(frozen=True, eq=False)
class CommitPlan:
    """The commit plan of a job. Create it with `CommitPlan.of`."""

    assignment: Assignment

    @staticmethod
    def of(assignment: Assignment) -> CommitPlan:
        """Build the plan. Raise `LayoutError`, naming the tensor, rank and range, if it does not cover the layout."""
        gap = first_gap(assignment.layout, assignment)
        if gap is not None:
            raise LayoutError(
                f"the commit plan does not cover the layout: {gap}.",
                tensor=gap.tensor,
                rank=gap.rank,
                ranges=gap.ranges,
            )
        return CommitPlan(assignment)

    @property
    def range_parts(self) -> int:
        """The number of parts that hold tensor ranges."""
        if self.assignment.mode == "all":
            return sum(1 for replica_class in self.assignment.classes if replica_class.nbytes)
        return sum(1 for nbytes in self.assignment.loads if nbytes)

    @property
    def aux_parts(self) -> int:
        """The number of parts that hold auxiliary state."""
        return self.assignment.layout.world

    @property
    def digest(self) -> bytes:
        """A 16-byte ID of the layout and the assignment."""
        return hashlib.blake2b(self.assignment.digest, digest_size=16, person=b"baft commit plan").digest()
