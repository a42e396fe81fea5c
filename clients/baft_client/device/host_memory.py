"""The host memory that a device copies into. Copies are asynchronous only if it is pinned.

| Kind | Used when | Cost |
|---|---|---|
| pinned | The driver can pin the slots | None |
| bounce | It can only allocate pinned memory | One buffer per snapshot in flight, and a background copy into the slot |
| pageable | Neither works | Training blocks during the whole copy |
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable
from functools import partial
from typing import Literal

from baft_client.device.interface import SlotMemory
from baft_client.device.runtime import DeviceRuntime
from baft_client.device.streams import DeviceWarnings
from baftd.display import format_bytes
from baftd.errors import Degraded
from baftd.memory import preflight

__all__ = ["HostMemory"]

MAX_BOUNCE_BUFFERS = 3
MAX_MEMORY_SHARE = 0.25
"""Largest fraction of the available memory for one bounce buffer. The node's other ranks need theirs too."""


class HostMemory:
    """Provides the targets of device copies for one layout."""

    def __init__(self, runtime: DeviceRuntime, extent: range, warnings: DeviceWarnings) -> None:
        """Initialize without pinning anything. `extent` covers the offsets of all device tensors in a slot."""
        self.kind: Literal["pinned", "bounce", "pageable"] = "pinned"
        self._runtime = runtime
        self._extent = range(extent.start - extent.start % mmap.PAGESIZE, extent.stop)
        self._warnings = warnings
        self._cleanups: list[Callable[[], None]] = []
        self._pageable: list[ctypes.Array[ctypes.c_char]] = []
        self._free_buffers: list[int] = []
        self._buffers: set[int] = set()
        self._pinned: set[int] = set()
        self._stale: set[int] = set()
        """Pinned addresses whose pages may have been replaced. The device would still write to the old ones."""

    def pin(self, slot: SlotMemory, *, replaced: bool) -> None:
        """Pin a granted slot, or choose a fallback. Raises `Degraded` if its `replaced` pages cannot be unpinned."""
        # Drivers pin whole pages, and the image starts inside one on hosts with pages larger than 4 KiB.
        padding = slot.address % mmap.PAGESIZE
        address = slot.address - padding
        if replaced and address in self._pinned:
            self._stale.add(address)
        if address in self._stale:
            self._run_on_device(partial(self._runtime.unregister_host, address))
            self._stale.remove(address)
            self._pinned.remove(address)
        if self.kind == "pinned" and address not in self._pinned:
            try:
                self._run_on_device(partial(self._runtime.register_host, address, slot.capacity + padding))
            except Degraded as error:
                self._fall_back(error)
            else:
                self._pinned.add(address)

    def _fall_back(self, cause: Degraded) -> None:
        self.kind = "pageable"
        note = "the slots cannot be pinned, so training blocks while device tensors are copied"
        if self._extent:
            try:
                self._free_buffers.append(self._new_bounce_buffer())
            except Degraded as error:
                note += f". No bounce buffer either: {error.message}"
            else:
                self.kind = "bounce"
                size = format_bytes(len(self._extent))
                note = f"the slots cannot be pinned, so device tensors go through bounce buffers of {size}"
        self._warnings.warn("not_registered", cause, note)

    def _new_bounce_buffer(self) -> int:
        nbytes, limits = len(self._extent), preflight.read("/")
        available = min([limits.memory_available, *(cgroup.available for cgroup in limits.cgroups)])
        if len(self._buffers) >= MAX_BOUNCE_BUFFERS or nbytes > MAX_MEMORY_SHARE * available:
            raise Degraded(
                f"{len(self._buffers)} bounce buffers are in use, and another of {format_bytes(nbytes)} is not "
                f"allocated ({format_bytes(available)} of memory available)."
            )
        address = self._allocate_pinned(nbytes)
        ctypes.memset(address, 0, nbytes)  # the padding between tensors is copied into the slot too
        self._buffers.add(address - self._extent.start)
        return address - self._extent.start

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

    def acquire(self, slot: SlotMemory) -> int:
        """Return the address that a tensor's offset is relative to: the slot's, or that of a bounce buffer."""
        if self.kind != "bounce":
            return slot.address
        return self._free_buffers.pop() if self._free_buffers else self._new_bounce_buffer()

    def release(self, base: int) -> None:
        """Return a result of `acquire` that the device no longer writes to."""
        if base in self._buffers:
            self._free_buffers.append(base)

    def close(self) -> None:
        """Unpin the slots and free all buffers."""
        while self._pinned:
            self._cleanups.append(partial(self._runtime.unregister_host, self._pinned.pop()))
        while self._cleanups:
            self._warnings.release(partial(self._run_on_device, self._cleanups.pop()))

    def _run_on_device(self, call: Callable[[], None]) -> None:
        with self._runtime.current():
            call()
