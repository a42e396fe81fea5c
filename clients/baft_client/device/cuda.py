"""Streams, events and copies on NVIDIA GPUs through libcudart.

Signatures and constants follow NVIDIA's `cuda_runtime_api.h` and `driver_types.h`, and are the same in CUDA 11 to 13.
Every nonzero code, including the status `cudaErrorNotReady`, may remain as the thread's last error. A framework would
attribute it to one of its own kernels, so it is cleared immediately.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from ctypes import CDLL, byref, c_int, c_size_t, c_uint, c_void_p, create_string_buffer
from functools import cached_property

from baft_client.device.library import pci_numa_node
from baft_client.device.runtime import SIZE, SOURCE, TARGET, DeviceRuntime

__all__ = ["CudaRuntime"]

NON_BLOCKING = 1
"""cudaStreamNonBlocking: the stream does not synchronize with the default stream."""
NOT_READY = 600
"""cudaErrorNotReady."""
PORTABLE = 1
"""cudaHostRegisterPortable and cudaHostAllocPortable: the memory is pinned for all devices."""
CAPTURE_RELAXED = 2
"""cudaStreamCaptureModeRelaxed: this thread's queries and allocations do not invalidate a graph capture."""
CONTEXT_STATE = "cuDevicePrimaryCtxGetState"
"""The driver function that tells whether the process has a context on a device."""
QUEUE_SCALES = {"0.25x": 0.25, "0.5x": 0.5, "2x": 2, "4x": 4}
"""The values of CUDA_SCALE_LAUNCH_QUEUES."""

FUNCTIONS: dict[str, Sequence[type]] = {
    "cudaGetDevice": [c_void_p],
    "cudaSetDevice": [c_int],
    "cudaGetLastError": [],
    "cudaDeviceGetPCIBusId": [c_void_p, c_int, c_int],
    "cudaThreadExchangeStreamCaptureMode": [c_void_p],
    "cudaStreamCreateWithFlags": [c_void_p, c_uint],
    "cudaStreamDestroy": [c_void_p],
    "cudaStreamWaitEvent": [c_void_p, c_void_p, c_uint],
    "cudaEventCreateWithFlags": [c_void_p, c_uint],
    "cudaEventDestroy": [c_void_p],
    "cudaEventRecord": [c_void_p, c_void_p],
    "cudaEventQuery": [c_void_p],
    "cudaEventElapsedTime": [c_void_p, c_void_p, c_void_p],
    "cudaMemcpyAsync": [c_void_p, c_void_p, c_size_t, c_int, c_void_p],
    "cudaMemcpy2DAsync": [c_void_p, c_size_t, c_void_p, c_size_t, c_size_t, c_size_t, c_int, c_void_p],
    "cudaHostRegister": [c_void_p, c_size_t, c_uint],
    "cudaHostUnregister": [c_void_p],
    "cudaHostAlloc": [c_void_p, c_size_t, c_uint],
    "cudaFreeHost": [c_void_p],
    "cudaMalloc": [c_void_p, c_size_t],
    "cudaFree": [c_void_p],
}
CALLS = {
    "create_stream": "cudaStreamCreateWithFlags",
    "destroy_stream": "cudaStreamDestroy",
    "create_event": "cudaEventCreateWithFlags",
    "destroy_event": "cudaEventDestroy",
    "record": "cudaEventRecord",
    "wait": "cudaStreamWaitEvent",
    "elapsed_ms": "cudaEventElapsedTime",
    "register_host": "cudaHostRegister",
    "unregister_host": "cudaHostUnregister",
    "allocate_host": "cudaHostAlloc",
    "free_host": "cudaFreeHost",
    "allocate_device": "cudaMalloc",
    "free_device": "cudaFree",
}
FLAGS = {
    "create_stream": (NON_BLOCKING,),
    "create_event": (0,),
    "wait": (0,),
    "register_host": (PORTABLE,),
    "allocate_host": (PORTABLE,),
}


class CudaRuntime(DeviceRuntime):
    """Implements `DeviceRuntime` for one GPU."""

    device = "The GPU"
    hint = "Add the directory of the CUDA runtime that the framework uses to LD_LIBRARY_PATH."
    calls = CALLS
    flags = FLAGS
    memcpy = "cudaMemcpyAsync", (TARGET, SOURCE, SIZE)
    memcpy_2d = "cudaMemcpy2DAsync"

    def __init__(self, device: int, *, libraries: Sequence[str] = ("libcudart.so.11.0", "libcudart.so")) -> None:
        """Load the runtime.

        Args:
            device: Index of the GPU among those visible to this process.
            libraries: Names or paths of the runtime library. The first that loads is used. It should be the
                one that the framework has loaded, such as "libcudart.so.12".

        Raises:
            Degraded: The library or a function is missing.
        """
        super().__init__(libraries, FUNCTIONS, explain="cudaGetErrorString", text=[c_int])
        self._device = device
        self.name = f"cuda:{device}"

    @cached_property
    def _context_state(self) -> Callable[..., int] | None:
        function: Callable[..., int] | None = getattr(self._library, CONTEXT_STATE, None)
        if function is None:
            with suppress(OSError):  # without a driver, the first runtime call reports the problem
                function = getattr(CDLL("libcuda.so.1"), CONTEXT_STATE, None)
        return function

    def error_message(self, name: str, code: int) -> str:
        """See `Library`."""
        self.call_unchecked("cudaGetLastError")
        return self.read_error_text(code)

    def current(self) -> AbstractContextManager[None]:
        """See `DeviceRuntime`."""
        return self._switch()

    @contextmanager
    def _switch(self) -> Iterator[None]:
        before = c_int()
        self.call("cudaGetDevice", byref(before))
        try:
            with self.relaxed_capture():
                if before.value != self._device:
                    self.call("cudaSetDevice", self._device)
                yield
        finally:
            if before.value != self._device and self._has_context(before.value):
                self.call("cudaSetDevice", before.value)

    @contextmanager
    def relaxed_capture(self) -> Iterator[None]:
        """Keep this thread's calls, such as event queries, from invalidating a graph capture in another thread."""
        mode = c_int(CAPTURE_RELAXED)
        self.call("cudaThreadExchangeStreamCaptureMode", byref(mode))
        try:
            yield
        finally:
            self.call("cudaThreadExchangeStreamCaptureMode", byref(mode))

    def _has_context(self, device: int) -> bool:
        """Return False if the process is known not to use the device.

        A new thread starts on device 0. Since CUDA 12, switching back to it would create a context there, which costs
        every rank of the node hundreds of megabytes on that GPU.
        """
        flags, active = c_uint(), c_int()
        if self._context_state is None or self._context_state(device, byref(flags), byref(active)):
            return True
        return bool(active.value)

    def numa_node(self) -> int:
        """See `DeviceRuntime`."""
        bus_id = create_string_buffer(32)
        self.call("cudaDeviceGetPCIBusId", bus_id, len(bus_id), self._device)
        return pci_numa_node(bus_id.value.decode())

    def benefits_from_gaps(self) -> bool:
        """See `DeviceRuntime`. A gap's kernel waits for the copy before it, so nothing may wait for that kernel."""
        shares_one_queue = os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1"
        launches_block = os.environ.get("CUDA_LAUNCH_BLOCKING") == "1"
        return not (shares_one_queue or launches_block)

    def queue_depth(self) -> int:
        """See `DeviceRuntime`."""
        return int(super().queue_depth() * QUEUE_SCALES.get(os.environ.get("CUDA_SCALE_LAUNCH_QUEUES", ""), 1))

    def query(self, event: int) -> bool:
        """See `DeviceRuntime`."""
        code = self.call_unchecked("cudaEventQuery", event)
        if code == NOT_READY:
            self.call_unchecked("cudaGetLastError")
        elif code:
            raise self.make_error("cudaEventQuery", code)
        return code == 0
