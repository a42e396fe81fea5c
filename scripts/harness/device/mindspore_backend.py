"""Run MindSpore's CPU build as if its target were Ascend or GPU, with its parameters on the simulated device.

    backend = install("Ascend", lead=0.1)       # in a fresh process; the training code is unchanged

MindSpore computes on the CPU as usual, in each parameter's real storage, which stands for results that the host has
launched. The adapter never sees that storage once a parameter has moved. It sees a simulated device pointer, and the
results reach that memory through kernels on the simulated compute stream. Only these calls are replaced:

| Call | Behavior, as in MindSpore 2.10 on a device |
|---|---|
| `Cell.__call__` | Moves the cell's parameters to the device on first use, and occupies the stream for `call_seconds` |
| `Tensor.device`, `_data_ptr()`, `current_stream().query()` | Launch pending operations without waiting for them |
| `asnumpy()`, `get_bytes()` | Wait for the stream, and return a row-major copy |
| `runtime.synchronize()`, `_pynative_executor.sync()` | Wait for the device |
| `mindspore.get_context()`, `set_device()`, `device_context` | Report the target. MindSpore's own modules see "CPU" |

`Parameter(device="CPU")` moves to pinned host memory instead, which the stream writes asynchronously. Activations,
buffers and the results of operations stay on the CPU, and a parameter must keep its storage once it has moved.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import _c_expression, nn

from baft_client.device.ascend import AscendRuntime
from baft_client.device.cuda import CudaRuntime
from baft_mindspore._device import transport
from scripts.harness.device.formats import Format
from scripts.harness.device.simulator import Simulator

try:
    from mindspore.graph.api import _pynative_executor
except ImportError:  # before 2.9
    from mindspore.common.api import _pynative_executor

__all__ = ["Backend", "install"]

_TensorPy = _c_expression.TensorPy


@dataclass
class _Storage:
    """The memory of a parameter that has moved."""

    parameter: Any
    address: int
    launched: bytes
    """The row-major contents after all launched kernels."""
    pinned: Any = None
    """The host array at `address`, if the parameter is offloaded."""
    order: Any = None
    """In a special format, the row-major index of each element of the device's memory."""

    def to_device(self, data: bytes) -> bytes:
        """Convert from row-major order to the device's."""
        if self.order is None:
            return data
        return np.frombuffer(data, f"V{self.parameter.itemsize}").take(self.order).tobytes()

    def to_row_major(self, data: bytes) -> bytes:
        """Convert from the device's order to row-major."""
        if self.order is None:
            return data
        return np.frombuffer(data, f"V{self.parameter.itemsize}").take(np.argsort(self.order)).tobytes()


class Backend:
    """The installed replacement of MindSpore's device backend."""

    def __init__(self, target: str, sim: Simulator, call_seconds: float) -> None:
        self.sim = sim
        self.stream = sim.default_stream()
        self.call_seconds = call_seconds
        """Device time of each outermost cell call."""
        self.stays_on_host: set[str] = set()
        """Names of parameters that no device operation uses."""
        self.special_format: dict[str, Format] = {}
        """The formats of the parameters that are not row-major on the device, by name. They must need no padding."""
        self._target = target
        self._storages: dict[int, _Storage] = {}
        self._depth = 0
        self._pending = False

    def move(self, parameters: Iterable[Any]) -> None:
        """Move parameters as their first use would. Call it for those that only `mindspore.jit` functions use."""
        for parameter in parameters:
            if id(parameter) in self._storages or parameter.name in self.stays_on_host:
                continue
            if not (parameter.nbytes and _TensorPy._data_ptr(parameter)):
                continue
            data = _TensorPy.get_bytes(parameter)
            if parameter._get_user_data("parameter_device") == "CPU":
                pinned = np.frombuffer(data, np.uint8).copy()
                storage = _Storage(parameter, int(pinned.ctypes.data), data, pinned)
            else:
                storage = _Storage(parameter, self.sim.malloc(len(data)), data)
                if arrange := self.special_format.get(parameter.name):
                    storage.order = arrange(np.arange(parameter.size).reshape(parameter.shape)).reshape(parameter.size)
                self.sim.write(storage.address, storage.to_device(data))
            self._storages[id(parameter)] = storage

    def launched(self, parameter: Any) -> bytes:
        """Return what the parameter holds once the device has finished, without waiting for it."""
        self.flush()
        return bytes(_TensorPy.get_bytes(parameter))

    def flush(self) -> None:
        """Launch a kernel for each parameter that MindSpore has changed, and adopt what others wrote to the device."""
        self._pending = False
        idle = not self.sim.state().pending
        for storage in self._storages.values():
            computed = _TensorPy.get_bytes(storage.parameter)
            if computed != storage.launched:
                storage.launched = computed
                if storage.pinned is None:
                    self.sim.launch(self.stream, label="write", write=(storage.address, storage.to_device(computed)))
                else:
                    write_back = partial(ctypes.memmove, storage.address, computed, len(computed))
                    self.sim.launch(self.stream, label="write back", callback=write_back)
            elif idle and (stored := self._read(storage)) != computed:
                storage.launched = stored
                ctypes.memmove(_TensorPy._data_ptr(storage.parameter), stored, len(stored))

    def _read(self, storage: _Storage) -> bytes:
        if storage.pinned is not None:
            return bytes(storage.pinned)
        return storage.to_row_major(self.sim.read(storage.address, len(storage.launched)))

    # ------------------------------------------------------------ the replaced calls

    def _call(self, original: Callable[..., Any], cell: Any, *args: Any, **kwargs: Any) -> Any:
        outermost = not self._depth
        if outermost:
            self.flush()
            self.move(cell.get_parameters())
            self.sim.launch(self.stream, self.call_seconds, label=type(cell).__name__)
        self._depth += 1
        try:
            return original(cell, *args, **kwargs)
        finally:
            self._depth -= 1
            self._pending = True

    def _synchronize(self) -> None:
        self.flush()
        self.sim.synchronize_device()

    def _data_ptr(self, original: Callable[[Any], int], tensor: Any) -> int:
        if self._pending:
            self.flush()
        storage = self._storages.get(id(tensor))
        return original(tensor) if storage is None else storage.address

    def _device(self, tensor: Any) -> str:
        storage = self._storages.get(id(tensor))
        return "CPU" if storage is None or storage.pinned is not None else f"{self._target}:0"

    def _is_pinned(self, original: Callable[[Any], bool], tensor: Any) -> bool:
        storage = self._storages.get(id(tensor))
        return original(tensor) if storage is None else storage.pinned is not None

    def _get_bytes(self, original: Callable[[Any], bytes], tensor: Any) -> bytes:
        storage = self._storages.get(id(tensor))
        if storage is None:
            return original(tensor)
        self.flush()
        if storage.pinned is None:
            self.sim.synchronize(self.stream)
        return self._read(storage)

    def _asnumpy(self, original: Callable[[Any], Any], tensor: Any) -> Any:
        array, storage = original(tensor), self._storages.get(id(tensor))
        if storage is None:
            return array
        data = np.frombuffer(tensor.get_bytes(), np.uint8).copy() if storage.pinned is None else storage.pinned
        return data.view(array.dtype).reshape(array.shape)

    def _patch(self) -> None:
        _wrap(nn.Cell, "__call__", self._call)
        for name in ("_data_ptr", "is_pinned", "get_bytes", "asnumpy"):
            _wrap(ms.Tensor, name, getattr(self, f"_{name.lstrip('_')}"))
        ms.Tensor.device = property(self._device)
        ms.runtime.synchronize = _pynative_executor.sync = self._synchronize
        _c_expression.current_stream = lambda: SimpleNamespace(query=self.flush, stream_ptr=lambda: self.stream)
        get_context, set_device = ms.get_context, ms.set_device
        ms.set_device = lambda device_target, device_id=None: set_device("CPU")
        ms.hal.get_device_name = lambda index=0: f"Simulated {self._target}"
        getattr(ms.device_context, self._target.lower()).is_available = lambda: True
        ms.get_context = lambda key: self._target if key == "device_target" else get_context(key)


def _wrap(owner: type, name: str, replacement: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    setattr(owner, name, method)


def install(
    target: str = "Ascend",
    *,
    call_seconds: float = 0.002,
    kernel: str = "6.1.0",
    launch_blocking: bool = False,
    **options: Any,
) -> Backend:
    """Replace the backend for the rest of this process. Call it before `attach()`.

    Args:
        target: "Ascend" or "GPU".
        call_seconds: Device time of each outermost cell call.
        kernel: The Linux release that the Ascend runtime sees.
        launch_blocking: Run MindSpore's CPU kernels synchronously, which is much faster on a machine with few cores.
            The simulated stream stays asynchronous.
        options: Arguments of `Simulator`.
    """
    if launch_blocking:
        ms.set_device("CPU")
        ms.runtime.launch_blocking()
    sim = Simulator(**options)
    backend = Backend(target, sim, call_seconds)
    backend._patch()
    vars(transport).update(
        AscendRuntime=partial(AscendRuntime, library=sim.path, kernel=kernel),
        CudaRuntime=partial(CudaRuntime, libraries=[sim.path]),
    )
    return backend
