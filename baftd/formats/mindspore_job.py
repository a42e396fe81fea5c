"""The cuts of all parameters of a job, by pipeline stage; and those that are deduced from who holds what. Pure.

A job that MindSpore did not cut has no strategy. Where its ranks hold even blocks in a regular order there is one that
says the same, and `deduce_cuts` finds it.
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
"""Orders of the factors of a number of devices that are tried."""

_Held: TypeAlias = tuple[tuple[int, Box], ...]
"""(rank, its block), rising."""


@dataclass(frozen=True)
class JobCuts:
    """stages: the cut of each parameter of each pipeline stage, by name, whole shapes included. A stage has
    world / len(stages) ranks, its *devices*."""

    world: int
    stages: tuple[Mapping[str, Cut], ...]

    @property
    def devices(self) -> int:
        """Ranks of a stage."""
        return self.world // len(self.stages)

    def of(self, rank: int) -> Mapping[str, Cut]:
        """The cuts of a rank's parameters."""
        return self.stages[rank // self.devices]

    def box(self, rank: int, name: str) -> Box:
        """The block of a parameter that a rank holds. Raises LayoutError as `Cut.box` does."""
        cut = self.of(rank)[name]
        if cut not in self._boxes:  # most parameters share one
            self._boxes[cut] = cut.boxes(tensor=name, rank=rank - rank % self.devices)
        return self._boxes[cut][rank % self.devices]

    @cached_property
    def _boxes(self) -> dict[Cut, tuple[Box, ...]]:
        return {}

    def files(self) -> list[bytes]:
        """The strategy file of each rank."""
        by_stage = [
            render_strategy([cut.strategy(name) for name, cut in sorted(cuts.items())], stage)
            for stage, cuts in enumerate(self.stages)
        ]
        return [by_stage[rank // self.devices] for rank in range(self.world)]


def deduce_cuts(held: Mapping[str, Mapping[int, Box]], shapes: Mapping[str, tuple[int, ...]], world: int) -> JobCuts:
    """Cuts of the parameters of which ranks hold these blocks, one each. Parameters that no strategy describes (uneven
    blocks, or held by some ranks of a stage) are not in it.

    The number of stages is the smallest with which most parameters can be described.
    """
    forms: dict[str, tuple[_Held, tuple[int, ...]]] = {
        name: (tuple(sorted(boxes.items())), shapes[name]) for name, boxes in held.items()
    }
    usual = Counter(forms.values())
    best: tuple[int, int, dict[tuple[_Held, tuple[int, ...]], dict[int, Cut]]] = (-1, 1, {})
    for stages in range(1, world + 1):
        if world % stages:
            continue
        found = {form: _by_stage(*form, world // stages) for form in usual}
        described = sum(count for form, count in usual.items() if found[form])
        if described > best[0]:
            best = described, stages, found
    _, stages, found = best
    by_stage: list[dict[str, Cut]] = [{} for _ in range(stages)]
    for name, form in forms.items():
        for stage, cut in found[form].items():
            by_stage[stage][name] = cut
    return JobCuts(world, tuple(by_stage))


def _by_stage(held: _Held, shape: tuple[int, ...], devices: int) -> dict[int, Cut]:
    """The cut of each stage that holds the parameter; empty where one of them cannot be described."""
    parts: dict[int, list[Box]] = {}
    for rank, box in held:
        parts.setdefault(rank // devices, []).append(box)
    found: dict[int, Cut] = {}
    for stage, boxes in parts.items():
        cut = cut_of_boxes(shape, boxes) if len(boxes) == devices else None
        if cut is None:
            return {}
        found[stage] = cut
    return found


def cut_of_boxes(shape: tuple[int, ...], boxes: Sequence[Box]) -> Cut | None:
    """A cut by which the devices of a stage hold these blocks, in their order; None where there is none.

    The devices are laid out by the prime factors of their number. Going one step along a dimension of that matrix must
    move the block along one dimension of the tensor, or not at all. Dimensions that belong together are then joined.
    """
    for dev_matrix in _orders(_factors(len(boxes))):
        axes: list[list[tuple[int, int]]] = [[] for _ in shape]
        for axis in range(len(dev_matrix)):
            neighbour = boxes[prod(dev_matrix[axis + 1 :])]
            moved = [at for at, (one, other) in enumerate(zip(boxes[0], neighbour, strict=True)) if one != other]
            for dimension in moved:
                axes[dimension].append((boxes[0][dimension][0] - neighbour[dimension][0], axis))
        # The axis whose step is the longest is the outermost.
        ordered = [[axis for _, axis in sorted(found)] for found in axes]
        if sum(map(len, ordered)) != len({axis for found in ordered for axis in found}):
            continue
        cut = _joined(dev_matrix, ordered, shape)
        if not cut.problem() and cut.boxes(tensor="", rank=0) == tuple(boxes):
            return cut
    return None


def _joined(dev_matrix: Sequence[int], ordered: Sequence[Sequence[int]], shape: tuple[int, ...]) -> Cut:
    """The cut, with neighbours in `dev_matrix` made one where they cut one dimension one within the other, or none."""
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
    found = []
    factor = 2
    while factor * factor <= number:
        while not number % factor:
            found.append(factor)
            number //= factor
        factor += 1
    return [*found, number] if number > 1 else found


def _orders(factors: Sequence[int]) -> Iterator[tuple[int, ...]]:
    """Different orders of the factors, `MAX_ORDERS` at most."""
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
