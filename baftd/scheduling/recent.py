"""Keep recent values of a quantity that is not measured every step.

Snapshot measurements arrive once per interval. At an interval of 100 steps, the latest 17 values would span 1,700
steps, and a brief disturbance would affect decisions for that long. Values therefore also expire by age.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar, overload

__all__ = ["AGE", "FORGOTTEN", "Recent"]

T = TypeVar("T")

AGE, MIN_VALUES = 64, 3
"""A value expires after `AGE` steps, but at least `MIN_VALUES` are always kept."""
FORGOTTEN = 512
"""Steps after which even the latest value is stale."""


class Recent(Sequence[T], Generic[T]):
    """Holds at most `most` values from the last `AGE` steps, plus older ones if there are few."""

    def __init__(self, most: int) -> None:
        self._all: deque[tuple[int, T]] = deque(maxlen=most)

    def add(self, step: int, value: T) -> None:
        """Add the value for `step`. Steps must increase."""
        self._all.append((step, value))
        while len(self._all) > MIN_VALUES and step - self._all[0][0] > AGE:
            self._all.popleft()

    def keep_latest(self, count: int) -> None:
        """Discard all but the latest `count` values."""
        while len(self._all) > count:
            self._all.popleft()

    def known(self, step: int) -> bool:
        """Return True if the latest value is not stale at `step`."""
        return bool(self._all) and step - self._all[-1][0] <= FORGOTTEN

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[T]:
        return (value for _, value in self._all)

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[T]: ...
    def __getitem__(self, index: int | slice) -> T | Sequence[T]:
        """Return values by position, oldest first."""
        return [value for _, value in self._all][index]
