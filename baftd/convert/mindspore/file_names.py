"""Recognize which `ModelCheckpoint` files of different ranks belong to one step. This module does no I/O.

A file is named <prefix>[_<run>]-<epoch>_<batch>[_breakpoint].<format>. Scripts often put the rank into the prefix
(`pangu3`, `llama_rank_3`), and `ModelCheckpoint` adds the run number if the directory has files from an earlier run.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

__all__ = ["FileName", "index_files"]

_NAME = re.compile(r"(.*)-([0-9]{1,9})_([0-9]{1,9})((?:_breakpoint)?\.[a-z]+)")
_RUN = "(?:_([1-9][0-9]{0,8}))?"


class FileName(NamedTuple):
    """The parts of a file name that all ranks share. Newer steps compare greater."""

    run: int
    epoch: int
    batch: int
    ending: str

    @property
    def is_breakpoint(self) -> bool:
        """Return True for a file that `exception_save` wrote. These have run numbers of their own."""
        return self.ending.startswith("_breakpoint")


class _Template(NamedTuple):
    """A prefix with a field of at least `width` digits for the rank. It has no such field if `width` is 0."""

    before: str
    width: int = 0
    after: str = ""

    def select(self, rank: int, paths: Sequence[Path]) -> dict[FileName, Path]:
        """Return the files of `rank` that have this prefix."""
        number = str(rank).zfill(self.width) if self.width else ""
        prefix = re.compile(re.escape(self.before + number + self.after) + _RUN)
        return {
            FileName(int(run[1] or 0), int(name[2]), int(name[3]), name[4]): path
            for path in paths
            if (name := _NAME.fullmatch(path.name)) and (run := prefix.fullmatch(name[1]))
        }


def index_files(ranks: Sequence[Sequence[Path]], like: str | None = None) -> list[dict[FileName, Path]] | None:
    """Index the files of each rank by the parts of their names, or return None if the names define no order.

    Args:
        ranks: The files of each rank.
        like: The name of a file of rank 0. Files with another prefix are then ignored. Otherwise all files must have
            the same prefix, apart from the rank and the run.
    """
    example = _NAME.fullmatch(like or next((path.name for path in ranks[0]), ""))
    if example is None:
        return None
    candidates = ([one.select(rank, paths) for rank, paths in enumerate(ranks)] for one in _templates(example[1]))
    best = max(candidates, key=lambda indexed: sum(map(len, indexed)))
    is_complete = list(map(len, best)) == list(map(len, ranks))
    return best if is_complete or (like and best[0]) else None


def _templates(prefix: str) -> Iterator[_Template]:
    """Yield every way to read a prefix of rank 0."""
    for base in dict.fromkeys((prefix, re.sub(f"{_RUN}$", "", prefix, count=1))):
        yield _Template(base)
        for zeros in re.finditer("(?=(0+))", base):
            yield _Template(base[: zeros.start()], len(zeros[1]), base[zeros.end(1) :])
