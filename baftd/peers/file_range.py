"""The byte ranges through which callers pass slots and stored shards to this package."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

__all__ = ["FileRange", "GeneratedRange"]


@dataclass(frozen=True)
class FileRange:
    """`length` bytes of the open file `fd`, starting at `offset`."""

    fd: int
    offset: int
    length: int


@dataclass(frozen=True)
class GeneratedRange:
    """`length` bytes that no single file holds. `read(offset, length)` returns a non-empty prefix of these bytes."""

    read: Callable[[int, int], memoryview]
    length: int
