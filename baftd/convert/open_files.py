"""Keep only a few of a checkpoint's files open, because a job may have more ranks than a process has descriptors."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager, ExitStack
from typing import Generic, TypeVar

MAX_OPEN = 16

K = TypeVar("K", bound=Hashable)
F = TypeVar("F")


class OpenFiles(Generic[K, F]):
    """Opens files on demand, and closes the least recently used one beyond `limit`. Not thread-safe."""

    def __init__(self, open_file: Callable[[K], AbstractContextManager[F]], limit: int = MAX_OPEN) -> None:
        self._open_file = open_file
        self._limit = limit
        self._files: dict[K, tuple[F, ExitStack]] = {}

    def get(self, key: K) -> F:
        """Return the open file, which is valid until the next call."""
        if key in self._files:
            file, stack = self._files.pop(key)
        else:
            if len(self._files) >= self._limit:
                self._close_oldest()
            stack = ExitStack()
            file = stack.enter_context(self._open_file(key))
        self._files[key] = file, stack
        return file

    def close(self) -> None:
        """Close all files."""
        while self._files:
            self._close_oldest()

    def _close_oldest(self) -> None:
        _, stack = self._files.pop(next(iter(self._files)))
        stack.close()
