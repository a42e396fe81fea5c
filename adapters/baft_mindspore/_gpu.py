"""Streams, events and copies for MindSpore's CUDA backend, through libcudart.

Signatures and constants follow version 11 of NVIDIA's "CUDA Runtime API" (memory, stream, event and error management),
which MindSpore links against. `cudaErrorNotReady` is a status, not an error. Every nonzero code remains as the thread's
last error, which MindSpore would attribute to one of its own kernels, so it is cleared immediately.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ctypes import byref, c_float, c_int, c_size_t, c_uint, c_void_p

from baft_mindspore._library import Library

__all__ = ["CudaRuntime"]

HOST_TO_DEVICE, DEVICE_TO_HOST = 1, 2
"""cudaMemcpyKind."""
NON_BLOCKING = 1
"""cudaStreamNonBlocking: the stream does not synchronize with the default stream."""
NOT_READY = 600
"""cudaErrorNotReady."""
POLL_INTERVAL = 0.0002
"""Seconds between stream queries."""

FUNCTIONS: dict[str, Sequence[type]] = {
    "cudaGetDevice": [c_void_p],
    "cudaSetDevice": [c_int],
    "cudaGetLastError": [],
    "cudaStreamCreateWithFlags": [c_void_p, c_uint],
    "cudaStreamDestroy": [c_void_p],
    "cudaStreamQuery": [c_void_p],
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
    "cudaMallocHost": [c_void_p, c_size_t],
    "cudaFreeHost": [c_void_p],
}


class CudaRuntime(Library):
    """Implements `DeviceRuntime` for one GPU."""

    device = "The GPU"
    hint = "Add the directory of the CUDA 11 runtime that this MindSpore build uses to LD_LIBRARY_PATH."

    def __init__(self, device: int, *, libraries: Sequence[str] = ("libcudart.so.11.0", "libcudart.so")) -> None:
        """Load the runtime.

        Args:
            device: Index of the GPU among those visible to this process.
            libraries: Names or paths of the runtime library. The first that loads is used.

        Raises:
            Degraded: The library or a function is missing.
        """
        super().__init__(libraries, FUNCTIONS, explain="cudaGetErrorString", text=[c_int])
        self._device = device

    def error_message(self, code: int) -> str:
        """See `Library`."""
        self.call_unchecked("cudaGetLastError")
        return self.read_error_text(code)

    @contextmanager
    def current(self) -> Iterator[None]:
        """See `DeviceRuntime`."""
        before = c_int()
        self.call("cudaGetDevice", byref(before))
        if before.value != self._device:
            self.call("cudaSetDevice", self._device)
        try:
            yield
        finally:
            if before.value != self._device:
                self.call("cudaSetDevice", before.value)

    # ------------------------------------------------------------ streams and events

    def create_stream(self) -> int:
        """See `DeviceRuntime`."""
        return self.call_for_handle("cudaStreamCreateWithFlags", NON_BLOCKING)

    def destroy_stream(self, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaStreamDestroy", stream)

    def synchronize(self, stream: int, seconds: float) -> bool:
        """See `DeviceRuntime`."""
        until = time.monotonic() + seconds
        while not self._ready("cudaStreamQuery", stream):
            if time.monotonic() > until:
                return False
            time.sleep(POLL_INTERVAL)
        return True

    def create_event(self) -> int:
        """See `DeviceRuntime`."""
        return self.call_for_handle("cudaEventCreateWithFlags", 0)

    def destroy_event(self, event: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaEventDestroy", event)

    def record(self, event: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaEventRecord", event, stream)

    def wait(self, stream: int, event: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaStreamWaitEvent", stream, event, 0)

    def passed(self, event: int) -> bool:
        """See `DeviceRuntime`."""
        return self._ready("cudaEventQuery", event)

    def milliseconds(self, begins: int, ends: int) -> float:
        """See `DeviceRuntime`."""
        length = c_float()
        self.call("cudaEventElapsedTime", byref(length), begins, ends)
        return length.value

    # ------------------------------------------------------------ copies and host memory

    def copy_to_host(self, host: int, device: int, nbytes: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaMemcpyAsync", host, device, nbytes, DEVICE_TO_HOST, stream)

    def copy_rows_to_host(self, host: int, device: int, width: int, pitch: int, rows: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaMemcpy2DAsync", host, width, device, pitch, width, rows, DEVICE_TO_HOST, stream)

    def copy_to_device(self, device: int, host: int, nbytes: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaMemcpyAsync", device, host, nbytes, HOST_TO_DEVICE, stream)

    def register_host(self, address: int, nbytes: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaHostRegister", address, nbytes, 0)

    def unregister_host(self, address: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaHostUnregister", address)

    def allocate_host(self, nbytes: int) -> int:
        """See `DeviceRuntime`."""
        return self.call_for_handle("cudaMallocHost", nbytes)

    def free_host(self, address: int) -> None:
        """See `DeviceRuntime`."""
        self.call("cudaFreeHost", address)

    def _ready(self, name: str, handle: int) -> bool:
        """Call a query function, and return True if the stream or event has completed."""
        code = self.call_unchecked(name, handle)
        if code == NOT_READY:
            self.call_unchecked("cudaGetLastError")
        elif code:
            raise self.make_error(name, code)
        return code == 0
