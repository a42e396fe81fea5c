"""The copy of one snapshot from all devices of a rank.

After a peer dies, a receive never ends, and the copies behind it never start. `rescue` then copies everything on a
second stream. If the first stream finishes meanwhile, the update may have started, and the snapshot is dropped.
Otherwise it can only write the same bytes again, so the slot is sealed as `busy` and stays reserved. A rescue needs the
GIL, which MindSpore's GPU backend holds during its own synchronization.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from baft_client._parallel import map_parallel, split_range
from baft_client.device.host_memory import HostMemory
from baft_client.device.interface import CopyOptions, SlotMemory
from baft_client.device.streams import DeviceWarnings, poll_until
from baft_client.device.transfer import Transfer
from baftd.errors import Degraded

__all__ = ["Runs", "StreamCopy"]

MAX_GRACE = 2.0
"""Most seconds that `rescue` waits for the ordinary copy before it assumes that the compute stream is stuck."""
IN_WINDOWS, OUTSIDE, AT_BARRIER = range(3)


class Runs(NamedTuple):
    """The ranges of a slot that hold only device tensors of one kind, and padding."""

    stable: list[range]
    volatile: list[range]


class StreamCopy:
    """The copy of one snapshot's device tensors into a slot, with one `Transfer` per device.

    The training thread calls `start` and `fence`. Any thread may call the other methods. Device errors raise
    `Degraded`, after which the copy must be abandoned. Windows use it as a `DeviceGate`.
    """

    def __init__(
        self,
        transfers: Sequence[Transfer],
        options: CopyOptions,
        *,
        slot: SlotMemory,
        base: int,
        memory: HostMemory,
        runs: Runs,
        warnings: DeviceWarnings,
    ) -> None:
        """Initialize the copy. `base` is the result of `memory.acquire(slot)`, which it releases when it is idle."""
        self.transfers = transfers
        self.options = options
        self.host_wait_ns = 0
        """Time for which `fence` blocked the host."""
        self.abandoned = False
        self.memory_kind = memory.kind
        self._slot = slot
        self._base = base
        self._memory = memory
        self._runs = runs
        self._warnings = warnings
        self._blocking = memory.kind == "pageable"
        """Whether a copy blocks the host, so that it can only run at the staging barrier."""
        self._windows_open = False
        self._fenced = self._reached_boundary = self._arrived = self._idle = False
        self._enqueued = [0, 0, 0]
        self._lock = threading.Lock()
        """Held while enqueuing, which can block for as long as the device's launch queue is full."""

    def start(self) -> None:
        """Enqueue the work of the step boundary."""
        with self._lock:
            for transfer in self.transfers:
                transfer.start()
                self._enqueued[OUTSIDE] += transfer.staged
                if not (self.options.gated or self._blocking):
                    self._enqueued[OUTSIDE] += transfer.enqueue(transfer.remaining)
            self._windows_open = not self._blocking

    def anchor(self, ordinal: int, budget: int) -> None:
        """Enqueue up to `budget` bytes for the gap after the last launched kernel. Never blocks or raises."""
        if self._lock.acquire(blocking=False):
            try:
                for transfer in self.transfers if self._windows_open else ():
                    enqueued = transfer.open_window(budget)
                    self._enqueued[IN_WINDOWS] += enqueued
                    budget -= enqueued
            except Degraded as error:
                self._close_windows(error)
            finally:
                self._lock.release()

    def passed(self, ordinal: int) -> None:
        """Record the end of the gap. Never blocks or raises."""
        try:
            for transfer in self.transfers if self._windows_open else ():
                transfer.close_window(ordinal)
        except Degraded as error:
            self._close_windows(error)

    def _close_windows(self, error: Degraded) -> None:
        self._windows_open = False
        self._warnings.warn("no_windows", error, "the rest of this snapshot is copied just before the optimizer update")

    def fence(self, timeout: float) -> None:
        """Enqueue the remaining bytes, and order later computation after all reads of the state. Idempotent."""
        self._windows_open = False
        if self._fenced or self.abandoned or self._idle:
            return
        if not poll_until(self.options.is_writable, timeout):
            raise Degraded(f"the audit did not hash its reference copy within {timeout:.3g} s.")
        began = time.monotonic_ns()
        with self._lock:
            self._fenced = True
            for transfer in self.transfers:
                self._enqueued[AT_BARRIER] += transfer.remaining
                self.host_wait_ns += transfer.fence(timeout)
        if self._blocking:
            self.host_wait_ns = time.monotonic_ns() - began

    def poll_boundary(self) -> bool:
        """Return True once the device has reached the step boundary and the volatile tensors are in the slot."""
        if not self._reached_boundary and all(transfer.has_reached_boundary() for transfer in self.transfers):
            self._unload(self._runs.volatile)
            self._reached_boundary = True
        return self._reached_boundary

    def poll(self) -> bool:
        """Return True once all tensors are in the slot. Call it after `fence` or a successful `rescue`."""
        if not self._arrived and self.poll_boundary() and all(transfer.is_complete() for transfer in self.transfers):
            self._unload(self._selected() if self.options.skipped else self._runs.stable)
            self._arrived = True
        return self._arrived

    def has_read_state(self) -> bool:
        """Return True if the device is known to have read all tensors, even before `fence`. Never raises."""
        try:
            return all(
                not (transfer.remaining or transfer.streams.compute.is_capturing()) and transfer.is_idle()
                for transfer in self.transfers
            )
        except Degraded:  # the staging barrier reports a lasting error
            return False

    def _selected(self) -> Iterator[range]:
        """Yield the place in the slot of each stable tensor or part that was transferred."""
        for transfer in self.transfers:
            for target, nbytes in zip(transfer.selection.copies[0::3], transfer.selection.copies[2::3], strict=True):
                yield range(target - self._base, target - self._base + nbytes)

    def _unload(self, runs: Iterable[range]) -> None:
        """Copy from the bounce buffer, if there is one, into the slot."""
        if self._base != self._slot.address:
            slot, base = self._slot.address, self._base
            pieces = [(run.start + at, nbytes) for run in runs for at, nbytes in split_range(len(run))]
            total = sum(nbytes for _, nbytes in pieces)
            map_parallel(lambda piece: ctypes.memmove(slot + piece[0], base + piece[0], piece[1]), pieces, total)

    def rescue(self, timeout: float) -> bool:
        """Complete the copy although the compute stream may be stuck. Return False after `timeout` seconds.

        If `fence` has not been called, the state must not change until this returns.
        """
        self._windows_open = False
        until, grace = time.monotonic() + timeout, min(MAX_GRACE, timeout / 8)
        # A device that has not finished the step has nothing to save. Leave time for the snapshots before this one.
        if not poll_until(lambda: self.options.is_writable() and self.poll_boundary(), timeout / 2):
            return False
        # A training thread that is blocked in a window's launch only adds copies of the same bytes.
        if not all(transfer.rescue(grace, until) for transfer in self.transfers):
            return False
        self.poll()
        poll_until(self.is_idle, min(grace, until - time.monotonic()))
        return True

    def find_changed(self) -> str | None:
        """Return the name of a tensor whose copy differs from its sample at the step boundary. Call it after `poll`."""
        changed = (transfer.find_changed(self._slot.address) for transfer in self.transfers)
        return next(filter(None, changed), None)

    def abandon(self) -> None:
        """Enqueue nothing more. Copies that are already enqueued cannot be canceled."""
        self._windows_open, self.abandoned = False, True

    def is_idle(self) -> bool:
        """Return True if a completed or abandoned copy is known to have no work left on the device. Never raises."""
        if not self._idle and self.options.is_writable() and self._lock.acquire(blocking=False):
            try:
                if not self._idle and all(transfer.is_idle() for transfer in self.transfers):
                    self._idle = True
                    self._memory.release(self._base)
            except Degraded as error:
                note = "no snapshot is completed until the device confirms that its copies have ended"
                self._warnings.warn("copies_lost", error, note)
            finally:
                self._lock.release()
        return self._idle

    def enqueued(self) -> tuple[int, int, int]:
        """Return the stable bytes enqueued in windows, outside windows, and at the staging barrier."""
        return self._enqueued[IN_WINDOWS], self._enqueued[OUTSIDE], self._enqueued[AT_BARRIER]
