"""Passes over the whole training state while the training thread waits, shared between several threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from baftd.checkpoint.serialization.shard import CHUNK
from baftd.system._cgroups import usable_cores

__all__ = ["map_parallel", "split_range"]

MAX_THREADS = 8
"""More threads add little memory bandwidth, and the other ranks of the node do the same work at the same time."""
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
        threads: Maximum number of threads, including the calling one. 0 uses the available CPUs.
    """
    if nbytes <= PIECE_BYTES:
        return [work(item) for item in items]
    threads = min(threads or min(MAX_THREADS, usable_cores()), -(-nbytes // PIECE_BYTES))
    results: dict[int, _R] = {}
    errors: list[BaseException] = []
    indices, lock = iter(range(len(items))), threading.Lock()

    def run() -> None:
        while not errors:
            with lock:
                index = next(indices, None)
            if index is None:
                return
            results[index] = work(items[index])

    def assist(busy: threading.Lock) -> None:
        with busy:
            try:
                run()
            except BaseException as error:  # noqa: BLE001 - raised in the calling thread
                errors.append(error)

    helpers = [threading.Lock() for _ in range(threads - 1)]
    try:
        with contextlib.suppress(RuntimeError):  # no more threads, or the interpreter is exiting
            for busy in helpers:
                threading.Thread(target=assist, args=(busy,), name="baft-bulk", daemon=True).start()
        run()
    except BaseException as error:  # noqa: BLE001 - raised below
        errors.append(error)
    # The caller may free the memory next, so even an interrupt waits. A helper that has not begun finds nothing to do.
    while helpers:
        try:
            with helpers[-1]:
                helpers.pop()
        except BaseException as error:  # noqa: BLE001 - raised below
            errors.append(error)
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(items))]
