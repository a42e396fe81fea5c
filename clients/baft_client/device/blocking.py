"""Support for the blocking `DeviceCopier` interface, which release 0.1.0 accepts as `Session.device`."""

from __future__ import annotations

import mmap
import time
from collections.abc import Sequence
from typing import Protocol

from baft_client.device.interface import CopyOptions, SlotMemory
from baft_client.source import Source
from baftd.errors import Degraded

__all__ = ["BlockingLayoutCopier", "DeviceCopier"]


class DeviceCopier(Protocol):
    """Copies sources in accelerator memory into mapped slots. The host waits for it at the staging barrier."""

    def slots(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Register the (address, size) of every slot in use. Called again on changes, and with [] before unmapping."""

    def start(self, jobs: Sequence[tuple[Source, int]], *, gated: bool = False) -> None:
        """Start copying (source, destination address) pairs. If `gated`, stable ones wait for windows."""

    def anchor(self, ordinal: int, budget: int) -> None:
        """Open window `ordinal`: enqueue up to `budget` bytes of a gated copy. Never blocks or raises."""

    def passed(self, ordinal: int) -> None:
        """Close window `ordinal`. Never raises."""

    def rest(self) -> None:
        """Enqueue the remaining copies and order later device work after them."""

    def flush(self, deadline: float) -> bool:
        """Wait for the enqueued copies. Return False if that takes more than `deadline` seconds."""

    def copied(self) -> tuple[int, int, int]:
        """Return the latest copy's bytes enqueued inside windows, outside windows, and at the barrier."""

    def cancel(self) -> None:
        """Abort the copies. No slot memory is accessed after this returns."""

    def check(self) -> str | None:
        """Return the name of a source that has changed since `start`, or None."""


class BlockingLayoutCopier:
    """Implements `LayoutCopier` with a `DeviceCopier`."""

    can_skip = False

    def __init__(self, copier: DeviceCopier, offsets: Sequence[int]) -> None:
        self._copier = copier
        self._offsets = offsets
        self._ranges: list[tuple[int, int]] = []

    def pin(self, slot: SlotMemory, *, replaced: bool) -> None:
        """See `LayoutCopier`."""
        padding = slot.address % mmap.PAGESIZE
        pages = (slot.address - padding, slot.capacity + padding)
        if replaced and pages in self._ranges:
            self._ranges.remove(pages)
            self._copier.slots(list(self._ranges))
        if pages not in self._ranges:
            self._copier.slots([*self._ranges, pages])
            self._ranges.append(pages)

    def prepare(self, sources: Sequence[Source], slot: SlotMemory, options: CopyOptions) -> _BlockingCopy:
        """See `LayoutCopier`."""
        placed = zip(sources, self._offsets, strict=True)
        jobs = [(source, slot.address + offset) for source, offset in placed if source.device and source.entry.nbytes]
        return _BlockingCopy(self._copier, jobs, gated=options.gated)

    def holds(self, sources: Sequence[Source]) -> bool:
        """See `LayoutCopier`."""
        return True

    def close(self) -> None:
        """See `LayoutCopier`."""
        self._copier.cancel()
        self._copier.slots([])


class _BlockingCopy:
    """Implements `DeviceCopy`. Polling never calls the copier, which need not be thread-safe."""

    synchronous = True

    def __init__(self, copier: DeviceCopier, jobs: list[tuple[Source, int]], *, gated: bool) -> None:
        self.host_wait_ns = 0
        self._copier = copier
        self._jobs = jobs
        self._gated = gated
        self._has_volatile = any(source.entry.kind == "volatile" for source, _ in jobs)
        self._ended = False
        self._changed: str | None = None

    def start(self) -> None:
        self._copier.start(self._jobs, gated=self._gated)

    def anchor(self, ordinal: int, budget: int) -> None:
        if self._gated:
            self._copier.anchor(ordinal, budget)

    def passed(self, ordinal: int) -> None:
        if self._gated:
            self._copier.passed(ordinal)

    def fence(self, timeout: float) -> None:
        if not self.rescue(timeout):
            raise Degraded(f"the device did not finish the copy within {timeout:.3g} s.")

    def rescue(self, timeout: float) -> bool:
        if not self._ended:
            began = time.monotonic_ns()
            self._copier.rest()
            if not self._copier.flush(timeout):
                return False
            self._changed, self._ended = self._copier.check(), True
            self.host_wait_ns = time.monotonic_ns() - began
        return True

    def poll_boundary(self) -> bool:
        return self._ended or not self._has_volatile

    def poll(self) -> bool:
        return self._ended

    def find_changed(self) -> str | None:
        return self._changed

    def abandon(self) -> None:
        if not self._ended:
            self._copier.cancel()
            self._ended = True

    def is_idle(self) -> bool:
        return self._ended

    def enqueued(self) -> tuple[int, int, int]:
        return self._copier.copied()
