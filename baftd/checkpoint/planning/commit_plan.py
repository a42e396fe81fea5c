"""The commit plan: the parts that a complete checkpoint needs, and the shards that can supply each part.

A plan is built from an `Assignment` and validated on creation: every element of every tensor must be saved by a rank
that holds it. A checkpoint is complete when each part has a verified shard from one of its ranks. The parts are:

    ranges   modes "divided" and "node": the ranges that one rank saves, which only its shard has
             mode "all": the ranges with the same holders, which any holder's shard has
    small    the auxiliary state of one rank, which only its shard has

When the state tree (new experts, `add_param_group`) or the copy windows change, the plan is rebuilt under the next
generation. The old slots stay until the new generation commits, so both must fit (`NodeMemory.before`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

from baftd.checkpoint.planning.assignment import Assignment, AssignmentMode, SavedRange, first_gap
from baftd.checkpoint.sharding.layout import Layout
from baftd.errors import LayoutError

__all__ = ["CommitPlan", "PlanPart"]


@dataclass(frozen=True)
class PlanPart:
    """A required part of a checkpoint.

    Attributes:
        shards: The ranks whose shards can supply the part. Any one of them is enough.
        nbytes: The size of its ranges, or 0 for auxiliary state, whose size varies between steps.
    """

    kind: Literal["ranges", "small"]
    shards: tuple[int, ...]
    nbytes: int


@dataclass(frozen=True, eq=False)
class CommitPlan:
    """The commit plan of a job. Create it with `CommitPlan.of`.

    Attributes:
        generation: 1 for the first plan, incremented on each change.
        parts: The range parts in rank order, followed by the auxiliary-state parts.
    """

    assignment: Assignment
    generation: int
    parts: tuple[PlanPart, ...]

    @staticmethod
    def of(assignment: Assignment, generation: int = 1) -> CommitPlan:
        """Build the plan for an assignment. Raise `LayoutError` if it does not cover the layout."""
        world = assignment.layout.world
        if assignment.mode != "all":
            ranges = [PlanPart("ranges", (rank,), nbytes) for rank, nbytes in enumerate(assignment.loads) if nbytes]
        else:
            ranges = [
                PlanPart("ranges", replica_class.holders, replica_class.nbytes)
                for replica_class in assignment.classes
                if replica_class.nbytes
            ]
        aux = [PlanPart("small", (rank,), 0) for rank in range(world)]
        plan = CommitPlan(assignment, generation, (*ranges, *aux))
        plan.validate()
        return plan

    def validate(self) -> None:
        """Raise `LayoutError`, naming the tensor, rank and range, if the parts do not cover the layout."""
        gap = first_gap(self.layout, self.assignment)
        if gap is not None:
            raise LayoutError(
                f"the commit plan does not cover the layout: {gap}.",
                tensor=gap.tensor,
                rank=gap.rank,
                ranges=gap.ranges,
            )

    @property
    def layout(self) -> Layout:
        """The layout that is saved."""
        return self.assignment.layout

    @property
    def mode(self) -> AssignmentMode:
        """Whether replicated ranges are saved once ("divided"), once per node ("node") or by every holder ("all")."""
        return self.assignment.mode

    @cached_property
    def digest(self) -> bytes:
        """A 16-byte ID of the layout, the assignment and the parts. It does not include the generation."""
        return hashlib.blake2b(self.assignment.digest, digest_size=16, person=b"baft commit plan").digest()

    def missing(self, ranks: Collection[int]) -> tuple[PlanPart, ...]:
        """Return the parts that the verified shards of `ranks` do not supply. Empty if the checkpoint is complete."""
        present = frozenset(ranks)
        return tuple(part for part in self.parts if present.isdisjoint(part.shards))

    def ranges(self, part: PlanPart) -> tuple[SavedRange, ...]:
        """Return the ranges of a part. The result is not cached."""
        if part.kind == "small":
            return ()
        return self.assignment.ranges_of(part.shards[0]) if self.mode != "all" else self.assignment.held_by(part.shards)
