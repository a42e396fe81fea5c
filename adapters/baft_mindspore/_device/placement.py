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
| Unproven | Moments that are still zero, which hide their format | Has the device check that, then reads by pointer |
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
from baft_mindspore._device.formats import Verdict, check_format, read_elements, read_sample
from baft_mindspore._device.memory import DeviceMemory
from baft_mindspore._state.parameters import NamedParameter, Parameters
from baftd.checkpoint.sharding.ranges import Box
from baftd.errors import UnsupportedTensor
from baftd.telemetry import get_logger
from baftd.text.display import format_bytes

__all__ = ["DeviceParameters", "LayoutChecker"]


class _Pattern:
    """The pattern of a tensor that has just been judged `CONSTANT` or `SYMMETRIC`. The device must be idle.

    Some tensors never show their format: a gradient accumulator is zero at every step boundary. One full comparison has
    found that their memory is in row-major order anyway, and it stays so for as long as the pattern lasts. The device
    can check that at the speed of its own memory, and returns one boolean.

    The check comes before the snapshot, and not on its host copy, because that copy can miss a change: a rank may save
    only a part of a replicated tensor, and a padded format stores some elements beyond the bytes that are copied.

    The comparison briefly takes one byte of device memory per element of the tensor.
    """

    def __init__(self, verdict: Verdict, source: Source, memory: DeviceMemory) -> None:
        self._sample = read_sample(source, memory).tobytes() if verdict is Verdict.CONSTANT else None
        self.is_checkable = True
        """False once the device has failed to compare this tensor."""

    def holds(self, source: Source, tensor: Any, memory: DeviceMemory) -> bool:
        """Return True if the tensor is known to still have the pattern."""
        # The sample also tells -0.0 from 0.0. An accumulator that is cleared by a multiplication has both.
        if self._sample is not None and read_sample(source, memory).tobytes() != self._sample:
            return False
        try:
            return bool(ops.equal(*self._operands(source, tensor)).all().asnumpy())
        except (RuntimeError, TypeError) as error:  # no memory for the result, or no kernel for the dtype
            self.is_checkable = False
            get_logger("mindspore").info(
                "format_compared_on_host", tensor=source.entry.name, why=str(error).strip().partition("\n")[0],
                note="each snapshot waits for a full comparison until the values show the tensor's format",
            )  # fmt: skip
            return False

    def _operands(self, source: Source, tensor: Any) -> tuple[Any, Any]:
        if self._sample is not None:
            return tensor, Tensor(Tensor.convert_bytes_to_tensor(self._sample[: source.itemsize], (1,), tensor.dtype))
        # A view ignores the format, so both operands must be views.
        transposed = tensor.swapaxes(-1, -2)
        return transposed, transposed.swapaxes(-1, -2)


class LayoutChecker:
    """Checks the format of each device tensor, and remembers it for as long as the tensor keeps its address."""

    def __init__(self, device: Device) -> None:
        self.device = device
        self._proven: dict[str, tuple[object, Verdict]] = {}
        """The address and entry at which each tensor's format was proven, and the result."""
        self._patterns: dict[str, tuple[object, _Pattern]] = {}
        """The same for each tensor whose format is hidden by a pattern."""
        self._has_warned = False

    def check(self, tensors: Mapping[Source, Any]) -> dict[Source, Verdict]:
        """Return the verdict on each source. Waits for the device unless all formats have been proven before."""
        verdicts = {source: self._lookup(source) for source in tensors}
        unproven = [source for source, verdict in verdicts.items() if verdict is Verdict.UNKNOWN]
        if not unproven:
            return verdicts
        self.device.compute.synchronize()
        with DeviceMemory(self.device) as memory:
            for source in unproven:
                verdicts[source] = self._check(source, tensors[source], memory)
        for source in unproven:
            if verdicts[source].is_proof:
                self._proven[source.entry.name] = _key(source), verdicts[source]
        special = [source for source in unproven if verdicts[source] is Verdict.SPECIAL]
        if special and not self._has_warned:
            self._has_warned = True
            _warn_converted(special)
        return verdicts

    def _check(self, source: Source, tensor: Any, memory: DeviceMemory) -> Verdict:
        name = source.entry.name
        key, pattern = self._patterns.get(name, (None, None))
        if pattern is not None and key == _key(source):
            if pattern.is_checkable and pattern.holds(source, tensor, memory):
                return Verdict.UNKNOWN
            if not pattern.is_checkable:
                return check_format(source, tensor, memory)
        self._patterns.pop(name, None)
        verdict = check_format(source, tensor, memory)
        if verdict in (Verdict.CONSTANT, Verdict.SYMMETRIC):
            self._patterns[name] = _key(source), _Pattern(verdict, source, memory)
        return verdict

    def _lookup(self, source: Source) -> Verdict:
        key, verdict = self._proven.get(source.entry.name, (None, Verdict.UNKNOWN))
        return verdict if key == _key(source) else Verdict.UNKNOWN


def _key(source: Source) -> object:
    """Return what must stay the same for a tensor to keep its format."""
    return source.address, source.entry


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
        self._unproven: dict[Source, Any] = {}
        self._converted: dict[Source, Any] = {}
        self._offloaded: set[Source] = set()

    @property
    def needs_idle_device(self) -> bool:
        """True if a parameter was offloaded, converted or unproven at the last `refresh`."""
        return bool(self._offloaded or self._converted or self._unproven)

    def refresh(self) -> list[Source]:
        """See `Parameters`. Waits for the device only if a parameter has moved, or if `needs_idle_device`."""
        super().refresh()
        if self.stale:
            return self.sources
        for source, verdict in self._layouts.check(self._unproven).items():
            if verdict is Verdict.SPECIAL:
                self._converted[source] = self._unproven.pop(source)
                source.device = False
            elif verdict is Verdict.ROW_MAJOR:
                del self._unproven[source]
        if self.needs_idle_device:
            self._layouts.device.compute.synchronize()
        for source, parameter in self._converted.items():
            source.keep = copy = np.frombuffer(parameter.get_bytes(), np.uint8).copy()
            source.address = int(copy.ctypes.data)
        return self.sources

    def _locate(self, source: Source, parameter: Any) -> None:
        self._unproven.pop(source, None)
        self._converted.pop(source, None)
        self._offloaded.discard(source)
        entry = source.entry
        source.device = bool(entry.nbytes) and not str(parameter.device).startswith("CPU")
        if source.device:
            source.keep = parameter
            if entry.nbytes > source.itemsize:
                self._unproven[source] = parameter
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
        if source in self._unproven:
            _put_unproven(memory, source, self._unproven[source], address - source.address, nbytes, read)
            return
        if source.device:
            host = np.empty(nbytes, np.uint8)
            read(int(host.ctypes.data))
            memory.write(source, address - source.address, int(host.ctypes.data), nbytes)
            return
        read(address)
        if source in self._converted:
            _assign(source, self._converted[source], bytes(np.asarray(source.keep)))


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


def _put_unproven(
    memory: DeviceMemory, source: Source, parameter: Any, offset: int, nbytes: int, read: Callable[[int], None]
) -> None:
    """Write by pointer, and have MindSpore write the tensor instead if the new values reveal a special format."""
    wanted = read_elements(parameter).copy()
    host = int(wanted.ctypes.data) + offset
    read(host)
    memory.write(source, offset, host, nbytes)
    if not np.array_equal(read_elements(parameter), wanted):
        _assign(source, parameter, wanted.tobytes())


def _assign(source: Source, parameter: Any, data: bytes) -> None:
    """Have MindSpore write row-major `data` into a parameter with a special format, and verify the result."""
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
