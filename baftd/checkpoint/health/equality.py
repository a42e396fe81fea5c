"""Decide when replicas are compared in full, and what a difference between them means. Does no I/O.

A layout only claims that ranks hold equal tensors. Optimizer state that contradicts the claim in its first snapshot is
per rank by design, as in Dion. Any other difference may be a hardware fault, so its step is refused.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import combinations

from msgspec import Struct

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.serialization.fingerprints import Fingerprints, tensor_id
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.text.display import join_limited

BUDGET_SHARE = 0.1
"""Part of `overhead_budget` that full comparisons may use, on average."""
PASSES_PER_COMPARISON = 2
"""A rank may hash a second snapshot before it learns that the first was enough."""
_OPTIMIZER_KEY = re.compile(r"(^|[._])opt(im|imizer)?s?(_state)?_?\d*\.")


def is_optimizer_state(name: str) -> bool:
    """Return whether a dotted name leads through a key such as "optim", "optimizer_0" or "opt_state"."""
    return _OPTIMIZER_KEY.search(name.partition("model.")[0]) is not None


def state_pattern(name: str) -> str:
    """Return a pattern for the same optimizer state of all parameters, such as "optim.*.momentum"."""
    return f"optim.*.{name.rpartition('.')[2]}" if is_optimizer_state(name) else ""


class Difference(Struct, frozen=True):
    """Tensors that two ranks hold with different bytes at one step."""

    step: int
    ranks: tuple[int, int]
    names: Collection[str]

    @property
    def tensor(self) -> str:
        """The tensor to report. A weight comes first, because its declaration also covers its optimizer state."""
        return _first(self.names)

    def describe(self, framework: str) -> str:
        """Name the tensor, and the declaration that allows the difference."""
        more = f" and {len(self.names) - 1} more" if len(self.names) > 1 else ""
        return (
            f"the replicas of {self.tensor!r}{more} differ between ranks {min(self.ranks)} and {max(self.ranks)} at "
            f"step {self.step}. A NaN on one rank can cause that. "
            f"If the difference is intended, as in local SGD, {_declaration(self.tensor, framework)}. "
            "Otherwise, check the gradient synchronization and the devices of these ranks"
        )


def find_difference(
    step: int, fingerprints: Mapping[int, Fingerprints], held: Mapping[int, Sequence[TensorEntry]]
) -> Difference | None:
    """Compare the ranks' fingerprints of one step. The result's `ranks` are two that differ in its `tensor`."""
    names = cache(lambda rank: {tensor_id(entry): entry.name for entry in held[rank]})
    found: dict[str, tuple[int, int]] = {}
    for one, other in combinations(sorted(fingerprints), 2):
        for key in fingerprints[one].differing(fingerprints[other]):
            found.setdefault(names(one)[key], (one, other))
    return Difference(step, found[_first(found)], set(found)) if found else None


def _first(names: Collection[str]) -> str:
    return min(names, key=lambda name: (is_optimizer_state(name), name))


def _declaration(tensor: str, framework: str) -> str:
    if framework == "numpy":
        return "leave the array out of `parts`"
    if framework == "torch-dcp":
        return "save its to_local() under a key that includes the rank"
    if framework not in ("torch", ""):  # A session or a stored record may name none.
        return "give the tensor a sharding in which each rank holds a part of its own"
    # In local SGD, only the optimizer state differs at first, so the advice must cover the weights too.
    pattern = "extra.*" if re.match(r"(optim\.\d+\.)?extra\.", tensor) else "model.*"
    return (
        f'pass layout={{"{pattern}": "own"}} to attach(), enable() or BaftCallback() '
        f'(for Megatron, rank_local=["{pattern}"])'
    )


def describe_per_rank(patterns: Collection[str]) -> str:
    """Return the notice for optimizer state that is saved per rank."""
    return f"{join_limited(sorted(patterns))} differs between ranks, so each rank saves its own"


@dataclass
class EqualityState:
    """What one node has measured in one attempt. Times are seconds."""

    per_rank: frozenset[str] = frozenset()
    """The `state_pattern` of the optimizer state that is saved per rank."""
    equal_step: int = 0
    """The newest deduplicated step whose replicas were equal in all bytes."""
    is_sampled: bool = False
    """Whether a later step was accepted on samples alone."""
    difference_step: int = 0
    difference: str = ""
    """The newest difference, until a later step is equal in all bytes. Samples prove nothing until then."""
    compared_plan: bytes = b""
    will_sample: bool = False
    """Whether a full comparison costs too much to run at every snapshot."""
    _due_at: float = 0.0
    _durable: set[int] = field(default_factory=set)
    """The steps that have become durable since the last full comparison."""

    def to_record(self) -> Record:
        """Encode what a restarted daemon needs."""
        return {
            "per_rank": sorted(self.per_rank),
            "equal": [self.equal_step, self.is_sampled],
            "difference": [self.difference_step, self.difference],
        }

    @staticmethod
    def from_record(record: Record) -> EqualityState:
        """Decode the result of `to_record`."""
        return EqualityState(frozenset(record["per_rank"]), *record["equal"], *record["difference"])

    def is_per_rank(self, name: str) -> bool:
        """Return whether each rank saves its own copy of a tensor."""
        return state_pattern(name) in self.per_rank

    def allow(self, names: Collection[str], committed: Container[str]) -> bool:
        """Make differing optimizer state per rank if it may be. Return False if any of `names` must be equal.

        `committed` has the tensors that this attempt has committed before, and so has once found equal.
        """
        allowed = [name for name in names if is_optimizer_state(name) and (self.per_rank or name not in committed)]
        self.per_rank |= set(map(state_pattern, allowed))
        return len(allowed) == len(names)

    def record_difference(self, difference: Difference, reason: str) -> Divergence | None:
        """Record a difference. Return a mark for the earlier steps in which samples may have missed it."""
        was_sampled, self.is_sampled = self.is_sampled, False
        if difference.step >= self.difference_step:
            self.difference_step, self.difference = difference.step, reason
        if not was_sampled:
            return None
        return Divergence.of_replicas(self.equal_step + 1, difference.step, max(difference.ranks), difference.tensor)

    def record_equal(self, step: int, *, all_bytes: bool) -> bool:
        """Record that the replicas of all ranks were equal at `step`. Return whether `to_record` must be stored."""
        before = self.is_sampled, self.difference
        if step > self.equal_step and step >= self.difference_step:
            self.is_sampled = not all_bytes
            if all_bytes:
                self.equal_step, self.difference = step, ""
        return before != (self.is_sampled, self.difference)

    def record_comparison(self, plan: bytes, now: float, cost: float, budget: float) -> None:
        """Schedule the next full comparison after one that has stalled training for `cost`."""
        self.compared_plan, self._due_at = plan, now + PASSES_PER_COMPARISON * cost / (BUDGET_SHARE * budget)
        self.will_sample = cost > 0
        self._durable.clear()

    def record_durable(self, step: int) -> None:
        """Record that a step has become durable."""
        if step > self.equal_step:
            self._durable.add(step)

    def needs_all_bytes(self, plan: bytes, now: float, durable_keep: int) -> bool:
        """Return whether a full comparison is due: for a new plan, by time, or before retention leaves only doubt."""
        return plan != self.compared_plan or now >= self._due_at or len(self._durable) >= max(1, durable_keep - 1)
