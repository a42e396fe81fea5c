"""A byte range of an open file, which is how callers pass slots to this package."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["FileRange"]


@dataclass(frozen=True)
class FileRange:
    """`length` bytes of the open file `fd`, starting at `offset`."""

    fd: int
    offset: int
    length: int
