"""Describe tensors to a copy engine that only reads them."""

from collections.abc import Iterable, Sequence
from itertools import accumulate

from baft_client.engine.base import Segment
from baft_client.source import Source


def consecutive_segments(sources: Sequence[Source], indices: Iterable[int]) -> list[Segment]:
    """Return segments with which an engine can sample or digest host tensors that have no place in a shard."""
    chosen = [sources[index] for index in indices]
    offsets = accumulate((each.entry.nbytes for each in chosen), initial=0)
    return [Segment(each.address, next(offsets), each.entry.nbytes, max(1, each.itemsize)) for each in chosen]
