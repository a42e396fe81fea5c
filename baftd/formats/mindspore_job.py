"""The sharding of all parameters of a job by pipeline stage, and its inference from each rank's blocks.

A job that MindSpore did not shard has no strategy. If its ranks hold equal blocks in a regular order, an equivalent
strategy exists, and `deduce_cuts` finds it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from math import prod
from typing import TypeAlias

from baftd.checkpoint.sharding.ranges import Box
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_strategy import render_strategy

__all__ = ["JobCuts", "cut_of_boxes", "deduce_cuts"]

MAX_ORDERS = 64
"""Maximum number of permutations of the device count's prime factors to try."""

_Held: TypeAlias = tuple[tuple[int, Box], ...]
"""(rank, block) pairs in rank order."""


@dataclass(frozen=True)
class JobCuts:
    """The sharding of a job's parameters.

    `stages` maps parameter names to shardings, with global shapes, for each pipeline stage. Each stage has
    world / len(stages) ranks, called its devices.
    """

    world: int
    stages: tuple[Mapping[str, Cut], ...]

    @property
    def devices(self) -> int:
        """Return the number of ranks per stage."""
        return self.world // len(self.stages)

    def of(self, rank: int) -> Mapping[str, Cut]:
        """Return the shardings of a rank's parameters."""
        return self.stages[rank // self.devices]

    def box(self, rank: int, name: str) -> Box:
        """Return the block of a parameter that a rank holds. Raise LayoutError like `Cut.box`."""
        cut = self.of(rank)[name]
        if cut not in self._boxes:  # Most parameters share a sharding.
            self._boxes[cut] = cut.boxes(tensor=name, rank=rank - rank % self.devices)
        return self._boxes[cut][rank % self.devices]

    @cached_property
    def _boxes(self) -> dict[Cut, tuple[Box, ...]]:
        return {}

    def files(self) -> list[bytes]:
        """Return the strategy file of each rank."""
        by_stage = [
            render_strategy([cut.strategy(name) for name, cut in sorted(cuts.items())], stage)
            for stage, cuts in enumerate(self.stages)
        ]
        return [by_stage[rank // self.devices] for rank in range(self.world)]


def deduce_cuts(held: Mapping[str, Mapping[int, Box]], shapes: Mapping[str, tuple[int, ...]], world: int) -> JobCuts:
    """Infer shardings from the single block that each rank holds of each parameter.

    Uses the smallest stage count that describes the most parameters. Parameters that no strategy can describe (uneven
    blocks, or held by only some ranks of a stage) are omitted.
    """
    forms: dict[str, tuple[_Held, tuple[int, ...]]] = {
        name: (tuple(sorted(boxes.items())), shapes[name]) for name, boxes in held.items()
    }
    counts = Counter(forms.values())
    best: tuple[int, int, dict[tuple[_Held, tuple[int, ...]], dict[int, Cut]]] = (-1, 1, {})
    for stages in range(1, world + 1):
        if world % stages:
            continue
        cuts = {form: _by_stage(*form, world // stages) for form in counts}
        described = sum(count for form, count in counts.items() if cuts[form])
        if described > best[0]:
            best = described, stages, cuts
    _, stages, cuts = best
    by_stage: list[dict[str, Cut]] = [{} for _ in range(stages)]
    for name, form in forms.items():
        for stage, cut in cuts[form].items():
            by_stage[stage][name] = cut
    return JobCuts(world, tuple(by_stage))


def _by_stage(held: _Held, shape: tuple[int, ...], devices: int) -> dict[int, Cut]:
    """Return the sharding on each stage that holds the parameter, or an empty dict if any cannot be described."""
    parts: dict[int, list[Box]] = {}
    for rank, box in held:
        parts.setdefault(rank // devices, []).append(box)
    cuts: dict[int, Cut] = {}
    for stage, boxes in parts.items():
        cut = cut_of_boxes(shape, boxes) if len(boxes) == devices else None
        if cut is None:
            return {}
        cuts[stage] = cut
    return cuts


def cut_of_boxes(shape: tuple[int, ...], boxes: Sequence[Box]) -> Cut | None:
    """Return a sharding that gives the devices of a stage these blocks, in order, or None if there is none.

    Arranges the devices in a matrix of the prime factors of their count. One step along a matrix dimension must move
    the block along at most one tensor dimension. Matrix dimensions that act together are then merged.
    """
    for dev_matrix in _orders(_factors(len(boxes))):
        axes: list[list[tuple[int, int]]] = [[] for _ in shape]
        for axis in range(len(dev_matrix)):
            neighbor = boxes[prod(dev_matrix[axis + 1 :])]
            moved = [index for index, (span, other) in enumerate(zip(boxes[0], neighbor, strict=True)) if span != other]
            for dimension in moved:
                axes[dimension].append((boxes[0][dimension][0] - neighbor[dimension][0], axis))
        # The axis with the longest step is the outermost.
        ordered = [[axis for _, axis in sorted(steps)] for steps in axes]
        if sum(map(len, ordered)) != len({axis for steps in ordered for axis in steps}):
            continue
        cut = _joined(dev_matrix, ordered, shape)
        if not cut.problem() and cut.boxes(tensor="", rank=0) == tuple(boxes):
            return cut
    return None


def _joined(dev_matrix: Sequence[int], ordered: Sequence[Sequence[int]], shape: tuple[int, ...]) -> Cut:
    """Build the sharding, merging adjacent `dev_matrix` dimensions that are nested in one dimension or unused."""
    follows = {(a, b) for axes in ordered for a, b in pairwise(axes)}
    used = {axis for axes in ordered for axis in axes}
    groups: list[list[int]] = []
    for axis in range(len(dev_matrix)):
        before = groups[-1][-1] if groups else None
        if before is not None and ((before, axis) in follows or (before not in used and axis not in used)):
            groups[-1].append(axis)
        else:
            groups.append([axis])
    number = {group[0]: len(groups) - 1 - at for at, group in enumerate(groups)}
    return Cut(
        dev_matrix=tuple(prod(dev_matrix[axis] for axis in group) for group in groups) or (1,),
        tensor_map=tuple(tuple(number[axis] for axis in axes if axis in number) for axes in ordered),
        shape=shape,
    )


def _factors(number: int) -> list[int]:
    factors = []
    factor = 2
    while factor * factor <= number:
        while not number % factor:
            factors.append(factor)
            number //= factor
        factor += 1
    return [*factors, number] if number > 1 else factors


def _orders(factors: Sequence[int]) -> Iterator[tuple[int, ...]]:
    """Yield at most `MAX_ORDERS` distinct permutations of the factors."""
    left = MAX_ORDERS

    def ordered(taken: tuple[int, ...], rest: Counter[int]) -> Iterator[tuple[int, ...]]:
        if not rest:
            yield taken
        for factor in sorted(rest):
            yield from ordered((*taken, factor), rest - Counter([factor]))

    for order in ordered((), Counter(factors)):
        if not left:
            return
        left -= 1
        yield order
