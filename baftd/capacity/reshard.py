"""Estimate what each rank reads when a checkpoint is restored onto a different layout."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from baftd.capacity.rows import Spread
from baftd.capacity.sources import LayoutSource

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.planning.tensor_index import SavedTensor
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.checkpoint.sharding.ranges import Box


__all__ = ["ReshardEstimate", "estimate_reshard"]

_STAGE_PREFIX = re.compile(r"(model\.|optim\.\d+\.)?stage(\d+)\.")
"""The prefix that the PyTorch adapter adds to the names of a pipeline stage's tensors."""


@dataclass(frozen=True)
class ReshardEstimate:
    """The reads of a restore onto a different layout. All fields except `words` are keys of the `--json` output.

    Attributes:
        words: A description of the target layout.
        ranks: The number of target ranks.
        read: Bytes that each target rank reads.
        sources: The number of saved shards that each target rank reads from.
        given: Bytes that are read from each saved shard.
        whole: Total size of the shards that each target rank opens, which it would have to read without partial reads.
        own: Rank-local tensors that several ranks saved. A restore accepts them only if all copies are identical, which
            a plan cannot know.
    """

    words: str
    ranks: int
    read: Spread
    sources: Spread
    given: Spread
    whole: Spread
    own: tuple[str, ...] = ()


def estimate_reshard(saved: Assignment, target: LayoutSource) -> ReshardEstimate:
    """Plan all reads. Raise `LayoutError` with the tensor, rank and range of anything that no rank saved."""
    from baftd.checkpoint.planning.reshard import plan_reshard
    from baftd.checkpoint.sharding.ranges import volume

    old, new = saved.layout, target.layout
    exact = _all_stages(old) == _all_stages(new)
    owners = Counter(tensor.name for tensor in old.tensors if tensor.owner is not None)
    base = _base_names(old, new)
    target_names = {base(tensor.name) for tensor in new.tensors}
    own = tuple(sorted(name for name, number in owners.items() if number > 1 and base(name) in target_names))
    read, sources, whole = [], [], []
    given = Counter[int](dict.fromkeys(range(saved.layout.world), 0))
    plan = plan_reshard(old, saved, new, same_bytes=_assume_equal, base=base, exact=exact)
    for fills in plan.values():
        bytes_by_source = Counter[int]()
        for fill in fills:
            for one in fill.reads:
                bytes_by_source[one.source.rank] += volume(one.box) * fill.request.itemsize
        given.update(bytes_by_source)
        read.append(bytes_by_source.total())
        sources.append(len(bytes_by_source))
        whole.append(sum(saved.bytes_of(rank) for rank in bytes_by_source))
    return ReshardEstimate(
        target.description,
        new.world,
        read=Spread.of(read),
        sources=Spread.of(sources),
        given=Spread.of(list(given.values())),
        whole=Spread.of(whole),
        own=own,
    )


def _assume_equal(a: SavedTensor, b: SavedTensor, _: Box) -> bool:
    """Assume that rank-local tensors are equal if and only if they have the same name."""
    return a.entry.name == b.entry.name


def _all_stages(layout: Layout) -> set[int]:
    places = (layout.place(rank) for rank in range(layout.world))
    return {stage for place in places if place is not None for stage in place.stages}


def _base_names(*layouts: Layout) -> Callable[[str], str]:
    """Return a function that strips the adapter's stage prefix, so that a tensor is found in any stage.

    A name that only looks prefixed, because its ranks belong to other stages, is left unchanged.
    """
    bases: dict[str, str] = {}
    for layout in layouts:
        for tensor in layout.tensors:
            for name in (tensor.name, *tensor.aliases):
                match = _STAGE_PREFIX.match(name)
                if match is None:
                    continue
                place = layout.place(next(iter(tensor.held)))
                if place is not None and int(match[2]) in place.stages:
                    bases[name] = (match[1] or "") + name[match.end() :]
    return lambda name: bases.get(name, name)
