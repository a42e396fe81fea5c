"""Choose how tensors on each type of accelerator are copied, and connect the devices to the shared copier.

| Device type | Copies |
|---|---|
| cuda (also ROCm) | Asynchronous, through `torch.cuda` |
| npu | Asynchronous, through AscendCL on torch_npu's streams |
| Any other | Blocking, to host memory at the step boundary |

torch_npu's own copies are not used. Depending on its version, it synchronizes the stream after a copy to memory that it
did not allocate. Its events also pass through its task queue, which stops when the device waits for a dead peer.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any

import torch

from baft_client.device.ascend import AscendRuntime
from baft_client.device.copier import StreamCopier
from baft_client.device.runtime import Device, DeviceRuntime
from baft_client.device.streams import poll_until
from baft_client.source import Source
from baft_torch._device.cuda import TorchCudaRuntime, raises_degraded
from baftd.errors import Degraded
from baftd.telemetry import get_logger

__all__ = [
    "ASYNCHRONOUS_TYPES",
    "create_copier",
    "current_device",
    "has_private_format",
    "is_available",
    "open_device",
    "wait_for_stream",
]

ASYNCHRONOUS_TYPES = ("cuda", "npu")
NPU_BASE_FORMATS = frozenset({0, 1, 2, 30})
"""The values of aclFormat in which elements are stored as their strides say: NCHW, NHWC, ND and NCDHW."""


class TorchComputeStream:
    """Implements `ComputeStream` with the calling thread's current stream on one device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = torch.get_device_module(device)

    @raises_degraded
    def stream(self) -> Any:
        """See `ComputeStream`."""
        stream = self._module.current_stream(self._device)
        # Reading the handle waits until torch_npu's task queue has launched all operations, but not for the device.
        return stream.npu_stream if self._device.type == "npu" else stream

    @raises_degraded
    def synchronize(self) -> None:
        """See `ComputeStream`."""
        self._module.current_stream(self._device).synchronize()

    @raises_degraded
    def is_capturing(self) -> bool:
        """See `ComputeStream`. Older releases of torch_npu cannot capture graphs."""
        query = getattr(self._module, "is_current_stream_capturing", None)
        return query is not None and bool(query())


@cache
def open_device(device: torch.device) -> Device | None:
    """Return the copier's access to a device, or None for the CPU and for a device without asynchronous copies."""
    if device.type == "cpu":
        return None
    try:
        return Device(_open_runtime(device), TorchComputeStream(device))
    except Degraded as error:
        get_logger("torch").warning(
            "synchronous_copy",
            device=str(device),
            why=str(error),
            note="training blocks at each snapshot while the tensors are copied to an extra buffer in host memory",
        )
        return None


def _open_runtime(device: torch.device) -> DeviceRuntime:
    if device.type == "cuda":
        return TorchCudaRuntime(device)
    if device.type == "npu":
        with torch.get_device_module(device).device(device.index):  # the runtime adopts the thread's context
            return AscendRuntime(device.index)
    raise Degraded("asynchronous copies are implemented only for cuda and npu devices.")


def create_copier(pin_for: Iterable[torch.device] = ()) -> StreamCopier:
    """Return a copier for sources whose `keep` is their storage. It also pins the slots for the devices `pin_for`."""
    return StreamCopier(_device_of, devices=[opened for device in pin_for if (opened := open_device(device))])


def _device_of(source: Source) -> Device:
    assert isinstance(source.keep, torch.UntypedStorage)
    device = open_device(source.keep.device)
    assert device is not None  # tensors on other devices are staged in host memory
    return device


def wait_for_stream(device: torch.device, timeout: float) -> bool:
    """Wait for the work on the current stream of a cuda or npu device. Return False after `timeout` seconds."""
    return poll_until(torch.get_device_module(device).current_stream(device).record_event().query, timeout)


def has_private_format(tensor: torch.Tensor) -> bool:
    """Return True if torch_npu stores the tensor in a tiled format such as FRACTAL_NZ, which its strides hide."""
    get_format = getattr(torch.ops.npu, "get_npu_format", None) if tensor.device.type == "npu" else None
    return get_format is not None and get_format(tensor) not in NPU_BASE_FORMATS


def is_available(device_type: str) -> bool:
    """Return True if this process can use devices of the given type."""
    query = getattr(getattr(torch, device_type, None), "is_available", None)
    return query is not None and bool(query())


def current_device(device_type: str) -> torch.device:
    """Return the calling thread's current device of an accelerator type."""
    query = getattr(getattr(torch, device_type, None), "current_device", None)
    return torch.device(device_type, 0 if query is None else query())
