"""Passes over the whole training state while the training thread waits, shared between several threads."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from baftd.checkpoint.serialization.shard import CHUNK
from baftd.system.cgroups import usable_cores
from baftd.system.threads import ThreadBudget

__all__ = ["map_parallel", "split_range"]

PIECE_BYTES = 2 * CHUNK
"""Bytes that a thread takes at a time. A multiple of the chunk size, so that pieces can be digested separately."""

_T = TypeVar("_T")
_R = TypeVar("_R")


def split_range(nbytes: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each piece of a byte range."""
    for offset in range(0, nbytes, PIECE_BYTES):
        yield offset, min(PIECE_BYTES, nbytes - offset)


def map_parallel(work: Callable[[_T], _R], items: Sequence[_T], nbytes: int, threads: int = 0) -> list[_R]:
    """Return `work(item)` for each item, in order. No thread runs `work` once this has returned or raised.

    Args:
        work: Must release the GIL for most of its time.
        items: Small enough that an interrupt can wait for one.
        nbytes: Total size of the items. Small totals stay in the calling thread.
        threads: Maximum number of threads, including the calling one. 0 uses the available CPUs. At most 8 run.
    """
    if nbytes <= PIECE_BYTES:
        return [work(item) for item in items]
    return ThreadBudget(min(threads or usable_cores(), -(-nbytes // PIECE_BYTES))).map(work, items)
