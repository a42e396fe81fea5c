"""The host memory that a device copies into. Copies are asynchronous only if it is pinned.

| Kind | Used when | Cost |
|---|---|---|
| pinned | The driver can pin the slots | None |
| bounce | It can only allocate pinned memory | One buffer per snapshot in flight, and a background copy into the slot |
| pageable | Neither works | Training blocks during the whole copy |
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
from array import array
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Literal

import numpy as np

from baft_client.device.interface import SlotMemory
from baft_client.device.runtime import Copies, DeviceRuntime
from baft_client.device.streams import DeviceWarnings, poll_until
from baftd.errors import Degraded
from baftd.memory import preflight
from baftd.text.display import format_bytes

__all__ = ["HostMemory", "split_at_pieces"]

PIN_BYTES = 64 << 20
"""Bytes pinned per call. Launches in other threads, `mmap` and `fork` wait for the call: 34 ms at 2 GB/s."""
MAX_BOUNCE_BUFFERS = 3
MAX_MEMORY_SHARE = 0.25
"""Largest fraction of the available memory for one bounce buffer, under a limit that the daemon does not check."""
MAX_LOCAL_RANKS = 16
TURN_TIMEOUT = 500.0
"""Seconds that a rank waits while the node's other ranks allocate their bounce buffers."""


def split_at_pieces(copies: Copies, base: int) -> Copies:
    """Split copies into the slot at `base` so that none spans two pinned pieces, which CUDA rejects."""
    rows, origin = np.frombuffer(copies, np.int64).reshape(-1, 3), base - base % mmap.PAGESIZE
    first = (rows[:, 0] - origin) // PIN_BYTES
    counts = (rows[:, 0] + rows[:, 2] - 1 - origin) // PIN_BYTES - first + 1
    target, source, size = np.repeat(rows, counts, axis=0).T
    piece = origin + PIN_BYTES * (np.repeat(first + counts - counts.cumsum(), counts) + np.arange(len(target)))
    start, stop = np.maximum(target, piece), np.minimum(target + size, piece + PIN_BYTES)
    return array("Q", np.stack([start, source + (start - target), stop - start], axis=1).tobytes())


@contextmanager
def _checked_allocation(nbytes: int, *, host: bool) -> Iterator[None]:
    """Raise `Degraded` unless the block may allocate `nbytes` under this process's limits and, if `host`, the host's.

    Ranks take turns unless all of them would fit, so that each sees what the others have allocated.
    """

    def available() -> int:
        return preflight.available_private(preflight.read("/"), host=host)

    def try_lock() -> bool:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    if nbytes * MAX_LOCAL_RANKS <= (1 - MAX_MEMORY_SHARE) * available():
        yield
        return
    with open("/proc/meminfo", "rb") as lock:  # a file that all processes in a container share
        if not poll_until(try_lock, TURN_TIMEOUT):
            raise Degraded(f"other ranks have been allocating their bounce buffers for {TURN_TIMEOUT:g} s.")
        try:
            if nbytes > MAX_MEMORY_SHARE * (left := available()):
                raise Degraded(f"{format_bytes(nbytes)} is too much of the {format_bytes(left)} of available memory.")
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # closing is not enough if the process has forked


class HostMemory:
    """Provides the targets of device copies for one layout. One background thread may `pin` and `add_buffer`."""

    def __init__(self, runtime: DeviceRuntime, extent: range, warnings: DeviceWarnings) -> None:
        """Initialize without pinning anything. `extent` covers the offsets of all device tensors in a slot."""
        self.kind: Literal["pinned", "bounce", "pageable"] = "pinned"
        self.reserve: Callable[[int, int], bool] = lambda allocated, requested: False
        """Reports the bytes of the bounce buffers and requests more. Returns whether the daemon counts them."""
        self._runtime = runtime
        self._extent = range(extent.start - extent.start % mmap.PAGESIZE, extent.stop)
        self._warnings = warnings
        self._cleanups: list[Callable[[], None]] = []
        self._pageable: list[ctypes.Array[ctypes.c_char]] = []
        self._free_buffers: list[int] = []
        self._buffers: set[int] = set()
        self._pieces: dict[SlotMemory, list[int]] = {}
        """The addresses that the driver has pinned."""
        self._pinned: set[SlotMemory] = set()
        """The slots whose current pages are all pinned."""

    @property
    def has_pieces(self) -> bool:
        """Whether copies need `split_at_pieces`."""
        return self._extent.stop + mmap.PAGESIZE > PIN_BYTES

    def pin(
        self, slot: SlotMemory, *, replaced: bool, pace: Callable[[range], AbstractContextManager[object]] = nullcontext
    ) -> None:
        """Pin a slot that has memory, or choose a fallback.

        Args:
            slot: No copy into it may be in flight.
            replaced: Pages that were pinned earlier may be gone. The device would still write to the old ones.
            pace: Wraps the pinning of each piece.

        Raises:
            Degraded: The old pages cannot be unpinned.
        """
        if slot in self._pinned and not replaced:
            return
        self._unpin(slot)
        if self.kind != "pinned":
            return
        # Drivers pin whole pages, and the image starts inside one on hosts with pages larger than 4 KiB.
        pages = range(slot.address - slot.address % mmap.PAGESIZE, slot.address + slot.capacity)
        size = PIN_BYTES if self._extent else len(pages)  # a caller that copies by itself does not split its copies
        try:
            for offset in range(0, len(pages), size):
                piece = pages[offset : offset + size]
                with pace(piece), self._runtime.current():
                    self._runtime.register_host(piece.start, len(piece))
                    self._pieces[slot].append(piece.start)
        except Degraded as error:
            self._warnings.release(partial(self._unpin, slot))
            self._fall_back(error)
        else:
            self._pinned.add(slot)

    def _unpin(self, slot: SlotMemory) -> None:
        self._pinned.discard(slot)
        pieces = self._pieces.setdefault(slot, [])
        while pieces:
            with self._runtime.current():
                self._runtime.unregister_host(pieces[-1])
                pieces.pop()

    def _fall_back(self, cause: Degraded) -> None:
        note = "the slots cannot be pinned, so training blocks while device tensors are copied"
        if self._extent:
            try:
                self.add_buffer()
            except Degraded as error:
                note += f". No bounce buffer either: {error.message}"
            else:
                size = format_bytes(len(self._extent))
                note = f"the slots cannot be pinned, so device tensors go through bounce buffers of {size}"
        self.kind = "bounce" if self._buffers else "pageable"
        self._warnings.warn("not_registered", cause, note)

    def add_buffer(self) -> None:
        """Allocate another bounce buffer. Raises `Degraded`."""
        nbytes = len(self._extent)
        if len(self._buffers) >= MAX_BOUNCE_BUFFERS:
            raise Degraded(f"all {len(self._buffers)} bounce buffers are in use.")
        try:
            counted = self.reserve(len(self._buffers) * nbytes, nbytes)
            with _checked_allocation(nbytes, host=not counted):
                address = self._allocate_pinned(nbytes)
                ctypes.memset(address, 0, nbytes)  # the padding between tensors is copied into the slot too
            self._buffers.add(address - self._extent.start)
            self._free_buffers.append(address - self._extent.start)
        finally:
            self.reserve(len(self._buffers) * nbytes, 0)

    def _allocate_pinned(self, nbytes: int) -> int:
        with self._runtime.current():
            address = self._runtime.allocate_host(nbytes)
            self._cleanups.append(partial(self._runtime.free_host, address))
        return address

    def allocate(self, nbytes: int) -> int:
        """Return the address of a small buffer that lives until `close`. It is pinned unless `kind` is pageable."""
        if self.kind != "pageable":
            return self._allocate_pinned(nbytes)
        self._pageable.append(ctypes.create_string_buffer(nbytes))
        return ctypes.addressof(self._pageable[-1])

    def lacks_buffer(self, slot: SlotMemory) -> bool:
        """Return whether `acquire` needs `add_buffer` first."""
        return self.kind == "bounce" and slot not in self._pinned and not self._free_buffers

    def acquire(self, slot: SlotMemory) -> int:
        """Return the address that a tensor's offset is relative to: the slot's, or that of a bounce buffer."""
        return self._free_buffers.pop() if self.kind == "bounce" and slot not in self._pinned else slot.address

    def release(self, base: int) -> None:
        """Return a result of `acquire` that the device no longer writes to."""
        if base in self._buffers:
            self._free_buffers.append(base)

    def close(self) -> None:
        """Unpin the slots and free all buffers."""
        while self._pieces:
            self._cleanups += (partial(self._runtime.unregister_host, piece) for piece in self._pieces.popitem()[1])
        while self._cleanups:
            self._warnings.release(partial(self._run_on_device, self._cleanups.pop()))
        if self._buffers:
            self.reserve(0, 0)

    def _run_on_device(self, call: Callable[[], None]) -> None:
        with self._runtime.current():
            call()
