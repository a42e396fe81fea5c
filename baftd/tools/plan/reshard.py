"""Estimate what each rank reads when a checkpoint is restored onto a different layout."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING

from baftd.errors import LayoutError, UsageError
from baftd.limits import MAX_RANGES
from baftd.tools.plan.rows import Spread
from baftd.tools.plan.sources import LayoutSource

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment, SavedRange
    from baftd.checkpoint.planning.tensor_index import SavedTensor
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.checkpoint.sharding.ranges import Box


__all__ = ["ReshardEstimate", "estimate_reshard"]

_STAGE_PREFIX = re.compile(r"(model\.|optim\.\d+\.)?stage(\d+)\.")
"""The prefix that the PyTorch adapter adds to the names of a pipeline stage's tensors."""
_MAX_BALANCING_WORK = 100_000_000
"""Ranges times (100 + replicas) up to which replicas are chosen for each tensor. This takes about half a minute."""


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
    """Plan all reads.

    One tensor stands for all that are saved and loaded alike. That is exact unless a rank can choose between the
    replicas of other ranks. Such reads are balanced tensor by tensor if there are few enough. Otherwise each rank
    chooses on its own, once for each group of tensors.

    Raises:
        LayoutError: No rank saved a range. The error names the tensor, rank and range.
        UsageError: There are too many ranges.
    """
    old, new = saved.layout, target.layout
    owners = Counter(tensor.name for tensor in old.tensors if tensor.owner is not None)
    base = _base_names(old, new)
    target_names = {base(tensor.name) for tensor in new.tensors}
    own = tuple(sorted(name for name, number in owners.items() if number > 1 and base(name) in target_names))
    replicas = max((len(one.holders) for one in saved.classes), default=1)
    is_small = (sum(saved.entries) + _count_ranges(new)) * (100 + replicas) <= _MAX_BALANCING_WORK
    try:
        reads, has_choices = _read_bytes(*_merge_alike(saved, new, base), base, load=None)
    except LayoutError:
        if not is_small:
            raise
        has_choices = True  # plan again, so that the error names every tensor
    if has_choices and is_small:
        reads, _ = _read_bytes(old, map(saved.ranges_of, range(old.world)), new, {}, base, load={})
    read = [one.total() for one in reads]
    sources = [len(one) for one in reads]
    whole = [sum(map(saved.bytes_of, one)) for one in reads]
    given = Counter[int](dict.fromkeys(range(old.world), 0))
    for one in reads:
        given.update(one)
    return ReshardEstimate(
        target.description,
        new.world,
        read=Spread.of(read),
        sources=Spread.of(sources),
        given=Spread.of(list(given.values())),
        whole=Spread.of(whole),
        own=own,
    )


def _read_bytes(
    old: Layout,
    ranges: Iterable[Iterable[SavedRange]],
    new: Layout,
    counts: Mapping[str, int],
    base: Callable[[str], str],
    load: dict[int, int] | None,
) -> tuple[list[Counter[int]], bool]:
    """Return the bytes that each rank reads from each shard, and whether any rank chose between replicas.

    `ranges` are those that each old rank saved, and `counts` the tensors that each new one stands for.
    """
    from baftd.checkpoint.planning.reshard import SavedSet, reads_by_rank, saved_entries
    from baftd.checkpoint.sharding.ranges import volume

    exact = _all_stages(old) == _all_stages(new)
    saved = SavedSet.of(saved_entries(old, ranges), _assume_equal, base=base, exact=exact)
    has_replicas = cache(lambda name: any(len(part.holders) > 1 for part in saved.find(name).parts))
    reads: list[Counter[int]] = []
    total, has_choices = 0, False
    for rank, plans in enumerate(reads_by_rank(saved, new, load)):
        reads.append(Counter())
        for plan in plans:
            request = plan.request
            for one in plan.reads:
                reads[rank][one.source.rank] += volume(one.box) * request.itemsize * counts.get(request.name, 1)
                has_choices = has_choices or (one.source.rank != rank and has_replicas(request.name))
            total += len(plan.reads)
        _check_ranges(total)
    return reads, has_choices


def _merge_alike(
    saved: Assignment, new: Layout, base: Callable[[str], str]
) -> tuple[Layout, Iterable[Sequence[SavedRange]], Layout, dict[str, int]]:
    """Keep one of the tensors that are saved and loaded alike. Return the first four arguments of `_read_bytes`."""
    from baftd.checkpoint.planning.assignment import assign_to_all_holders
    from baftd.checkpoint.sharding.layout import Layout

    old = saved.layout
    matches: dict[str, list[int]] = defaultdict(list)
    for index, tensor in enumerate(old.tensors):
        for name in (tensor.name, *tensor.aliases):
            matches[base(name)].append(index)
    ranges: list[tuple[SavedRange, ...]] = []
    savers: dict[int, list[tuple[int, Box]]] = defaultdict(list)
    if saved.mode != "all":  # tensors with the same sharding can then have different savers
        _check_ranges(sum(saved.entries))
        ranges = [saved.ranges_of(rank) for rank in range(old.world)]
        for rank, rank_ranges in enumerate(ranges):
            for index, box in rank_ranges:
                savers[index].append((rank, box))
    names = Counter(tensor.name for tensor in new.tensors)
    first: dict[Hashable, str] = {}
    counts: dict[str, int] = {}
    kept_new, kept_old = [], set()
    for tensor in new.tensors:
        found = matches.get(base(tensor.name), [])
        if len(found) <= 1 and names[tensor.name] == 1:
            forms = [tensor, *(old.tensors[index] for index in found)]
            key = tuple((id(one.holding), one.dtype, one.itemsize, one.kind, one.owner) for one in forms)
            name = first.setdefault((key, *(tuple(savers.get(index, ())) for index in found)), tensor.name)
            counts[name] = counts.get(name, 0) + 1
            if name != tensor.name:
                continue
        kept_new.append(tensor)
        kept_old.update(found)
    new = Layout(new.world, new.places, tuple(kept_new))
    _check_ranges(_count_ranges(new))
    if saved.mode != "all":
        return old, ([one for one in each if one.tensor in kept_old] for each in ranges), new, counts
    old = Layout(old.world, old.places, tuple(old.tensors[index] for index in sorted(kept_old)))
    _check_ranges(_count_ranges(old))
    return old, map(assign_to_all_holders(old).ranges_of, range(old.world)), new, counts


def _count_ranges(layout: Layout) -> int:
    """Return the number of ranges on all ranks together."""
    return sum(
        len(ranks) * len(boxes) * len(tensors)
        for holding, tensors in layout.by_holding
        for ranks, boxes in zip(holding.ranks, holding.pattern.parts, strict=True)
    )


def _check_ranges(count: int) -> None:
    if count > MAX_RANGES:
        raise UsageError(
            f"--onto: the restore has at least {count:,} distinct ranges, but the limit is {MAX_RANGES:,}.",
            hint="Estimate it for a part of the model or fewer ranks.",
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
                place = layout.place(tensor.holding.ranks[0][0])
                if place is not None and int(match[2]) in place.stages:
                    bases[name] = (match[1] or "") + name[match.end() :]
    return lambda name: bases.get(name, name)
