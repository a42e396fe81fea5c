"""Decide for each parameter of an accelerator job where its data is, and how to read and write it.

A MindSpore tensor has one storage. It starts in host memory, and the first operation that uses the tensor on the device
replaces it. `Tensor.device` and `_data_ptr()` describe the current storage and move nothing. They wait until pending
operations are launched, not until they finish. `asnumpy()` and `get_bytes()` of a device tensor block and return a
row-major copy.

| Placement | Example | A snapshot |
|---|---|---|
| Device | Weights after the first step | Reads it on the copy stream |
| Host | A parameter that no device operation has used | Reads it by pointer |
| Offloaded | `Parameter(device="CPU")`, or the state of a CPU optimizer | Waits for the device, then reads by pointer |
| Converted | FRACTAL_NZ, NC1HWC0 or another layout that is not row-major | Has MindSpore copy it to the host |
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import numpy as np
from mindspore import Tensor, ops

from baft_client.adapter.loading import Put
from baft_client.device.runtime import Device
from baft_client.source import Source
from baft_mindspore._device.memory import DeviceMemory
from baft_mindspore._state.parameters import NamedParameter, Parameters
from baftd.checkpoint.sharding.ranges import Box
from baftd.display import format_bytes
from baftd.errors import UnsupportedTensor
from baftd.telemetry import get_logger

__all__ = ["DeviceParameters", "LayoutChecker"]


class LayoutChecker:
    """Finds the device tensors whose memory is not row-major.

    MindSpore does not expose a tensor's format to Python. The raw memory is therefore compared with MindSpore's own
    copy, once per tensor and address.
    """

    def __init__(self, device: Device) -> None:
        self.device = device
        self._checked: dict[str, tuple[object, bool]] = {}
        """The address and entry at which each tensor was checked, and whether it was row-major."""
        self._found_any = False

    def find_converted(self, tensors: Mapping[Source, Any]) -> list[Source]:
        """Return the sources that cannot be copied by pointer. Waits for the device if one has not been checked."""
        unchecked = [source for source in tensors if self._lookup(source) is None]
        if unchecked:
            self.device.compute.synchronize()
            with DeviceMemory(self.device) as memory:
                results = {source: _is_row_major(source, tensors[source], memory) for source in unchecked}
            if False in results.values() and not self._found_any:
                self._found_any = True
                _warn_converted([source for source, result in results.items() if result is False])
            for source, result in results.items():
                # Constant tensors, such as moments before the first update, look the same in every layout.
                row_major = not self._found_any if result is None else result
                self._checked[source.entry.name] = (source.address, source.entry), row_major
        return [source for source in tensors if not self._lookup(source)]

    def _lookup(self, source: Source) -> bool | None:
        key, row_major = self._checked.get(source.entry.name, (None, False))
        return row_major if key == (source.address, source.entry) else None


class DeviceParameters(Parameters):
    """Track the parameters of a job whose target is Ascend or GPU."""

    def __init__(
        self,
        found: Sequence[NamedParameter],
        layouts: LayoutChecker,
        *,
        stable: Sequence[str] = (),
        shards: Mapping[str, tuple[tuple[int, ...], Box]] | None = None,
    ) -> None:
        """See `Parameters`. `layouts` outlives this object, so that a change of the set does not repeat its checks."""
        for one in found:
            _check_supported(one)
        super().__init__(found, stable=stable, shards=shards)
        self._layouts = layouts
        self._updated = {source for source, one in zip(self.sources, found, strict=True) if one.updated}
        self._unchecked: dict[Source, Any] = {}
        self._converted: dict[Source, Any] = {}
        self._offloaded: set[Source] = set()

    @property
    def needs_idle_device(self) -> bool:
        """True if a parameter was offloaded or converted at the last `refresh`."""
        return bool(self._offloaded or self._converted)

    def refresh(self) -> list[Source]:
        """See `Parameters`. Waits for the device only if a parameter has moved, is offloaded or is converted."""
        super().refresh()
        if self.stale:
            return self.sources
        for source in self._layouts.find_converted(self._unchecked):
            self._converted[source], source.device = self._unchecked[source], False
        self._unchecked.clear()
        if self.needs_idle_device:
            self._layouts.device.compute.synchronize()
        for source, parameter in self._converted.items():
            source.keep = copy = np.frombuffer(parameter.get_bytes(), np.uint8).copy()
            source.address = int(copy.ctypes.data)
        return self.sources

    def _locate(self, source: Source, parameter: Any) -> None:
        self._unchecked.pop(source, None)
        self._converted.pop(source, None)
        self._offloaded.discard(source)
        entry = source.entry
        source.device = bool(entry.nbytes) and not str(parameter.device).startswith("CPU")
        if source.device:
            source.keep = parameter
            if entry.nbytes > source.itemsize:
                self._unchecked[source] = parameter
            return
        super()._locate(source, parameter)
        # The device writes back into pinned host memory asynchronously.
        trained = source in self._updated and entry.kind == "stable"
        if trained or parameter.is_pinned() or _declared_device(parameter) == "CPU":
            self._offloaded.add(source)

    @contextmanager
    def writer(self) -> Iterator[Put]:
        """See `Parameters`. The device must be idle."""
        address_of = attrgetter("address")
        ordered = sorted((source for source in self.sources if source.entry.nbytes), key=address_of)
        with DeviceMemory(self._layouts.device) as memory:

            def put(address: int, nbytes: int, read: Callable[[int], None]) -> None:
                if nbytes:
                    self._put(
                        memory, ordered[bisect_right(ordered, address, key=address_of) - 1], address, nbytes, read
                    )

            yield put

    def _put(
        self, memory: DeviceMemory, source: Source, address: int, nbytes: int, read: Callable[[int], None]
    ) -> None:
        if source.device:
            host = np.empty(nbytes, np.uint8)
            read(int(host.ctypes.data))
            memory.write(source, address - source.address, int(host.ctypes.data), nbytes)
            return
        read(address)
        if source in self._converted:
            _assign(source, self._converted[source])


def _declared_device(parameter: Any) -> str | None:
    """Return the `device` argument with which the parameter was created."""
    declared: str | None = parameter._get_user_data("parameter_device")
    return declared


def _check_supported(named: NamedParameter) -> None:
    if _declared_device(named.parameter) == "Remote":
        raise UnsupportedTensor(
            f"parameter {named.name!r} is in remote storage, which cannot be read by address.",
            hint="Create it with device='CPU', or without a device.",
        )
    if getattr(named.parameter, "cache_enable", False):
        raise UnsupportedTensor(
            f"parameter {named.name!r} is cached on the device, so its table in host memory is out of date.",
            hint="Set vocab_cache_size=0.",
        )


def _is_row_major(source: Source, tensor: Any, memory: DeviceMemory) -> bool | None:
    """Return whether the tensor's memory holds its elements in order, or None if they are all equal."""
    if getattr(getattr(tensor, "param_info", None), "storage_format", ""):
        return False
    raw = np.empty(source.entry.nbytes, np.uint8)
    memory.read(source, int(raw.ctypes.data))
    if not np.array_equal(raw, np.frombuffer(tensor.get_bytes(), np.uint8)):
        return False
    return None if np.array_equal(raw[source.itemsize :], raw[: -source.itemsize]) else True


def _assign(source: Source, parameter: Any) -> None:
    """Have MindSpore write the host copy of a converted source into the parameter, and verify the result."""
    data = bytes(np.asarray(source.keep))
    ops.assign(parameter, Tensor(Tensor.convert_bytes_to_tensor(data, source.entry.shape, parameter.dtype)))
    if parameter.get_bytes() != data:
        raise UnsupportedTensor(
            f"parameter {source.entry.name!r} has a device format that cannot be written exactly.",
            hint="Call resume() before the network first runs.",
        )


def _warn_converted(sources: Sequence[Source]) -> None:
    get_logger("mindspore").warning(
        "special_format", tensors=len(sources), first=sources[0].entry.name,
        size=format_bytes(sum(source.entry.nbytes for source in sources)),
        note="these tensors are not row-major on the device, so training blocks while MindSpore converts them at each "
        "snapshot. On Ascend, MS_FORMAT_MODE=1 selects row-major formats",
    )  # fmt: skip
