"""Streams, events and copies on Ascend devices, through libascendcl.

Signatures, constants and return codes follow CANN's "AscendCL API reference (C)" (aclrtMemcpyAsync, aclrtMemcpy2dAsync,
aclrtRecordEvent, aclrtStreamWaitEvent, aclrtCreateEventExWithFlag, aclrtQueryEventStatus,
aclrtSynchronizeStreamWithTimeout, aclrtHostRegisterV2, ...) and the header `acl/acl_rt.h`. This module relies on the
following documented behavior:

- A context is set per thread, and streams and events belong to a context. MindSpore creates its own context and sets it
  on the training thread, so this module takes it from there.
- A copy into pageable host memory is synchronous.
- Host memory that the runtime did not allocate can be page-locked only on kernels newer than Linux 5.10.
- The latest error message is per thread, and reading it clears it.
"""

from __future__ import annotations

import platform
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ctypes import byref, c_float, c_int, c_int32, c_size_t, c_uint32, c_uint64, c_void_p

from baft_mindspore._library import Library
from baftd.errors import Degraded

__all__ = ["AscendRuntime"]

HOST_TO_DEVICE, DEVICE_TO_HOST = 1, 2
"""aclrtMemcpyKind."""
SYNC, TIME_LINE = 0x1, 0x8
"""Event flags: streams can wait for the event (SYNC), and it records a timestamp (TIME_LINE)."""
COMPLETE = 1
"""aclrtEventRecordedStatus of a completed event."""
PINNED = 0x10000000
"""ACL_HOST_REG_PINNED."""
STREAM_SYNC_TIMEOUT = 507046
"""ACL_ERROR_RT_STREAM_SYNC_TIMEOUT."""
LAST_KERNEL_WITHOUT_PINNING = (5, 10)
"""The newest kernel version that cannot page-lock memory that the runtime did not allocate."""

FUNCTIONS: dict[str, Sequence[type]] = {
    "aclrtSetDevice": [c_int32],
    "aclrtGetCurrentContext": [c_void_p],
    "aclrtSetCurrentContext": [c_void_p],
    "aclrtCreateStream": [c_void_p],
    "aclrtDestroyStream": [c_void_p],
    "aclrtSynchronizeStreamWithTimeout": [c_void_p, c_int32],
    "aclrtCreateEventExWithFlag": [c_void_p, c_uint32],
    "aclrtDestroyEvent": [c_void_p],
    "aclrtRecordEvent": [c_void_p, c_void_p],
    "aclrtStreamWaitEvent": [c_void_p, c_void_p],
    "aclrtQueryEventStatus": [c_void_p, c_void_p],
    "aclrtEventElapsedTime": [c_void_p, c_void_p, c_void_p],
    "aclrtMemcpyAsync": [c_void_p, c_size_t, c_void_p, c_size_t, c_int, c_void_p],
    "aclrtMemcpy2dAsync": [c_void_p, c_size_t, c_void_p, c_size_t, c_size_t, c_size_t, c_int, c_void_p],
    "aclrtHostRegisterV2": [c_void_p, c_uint64, c_uint32],
    "aclrtHostUnregister": [c_void_p],
    "aclrtMallocHost": [c_void_p, c_size_t],
    "aclrtFreeHost": [c_void_p],
}
OPTIONAL = frozenset({"aclrtHostRegisterV2", "aclrtHostUnregister"})


class AscendRuntime(Library):
    """Implements `DeviceRuntime` for the Ascend device that the calling thread uses."""

    device = "The Ascend device"
    hint = (
        "Run `source <CANN toolkit>/set_env.sh` before training, using the CANN release that this MindSpore version "
        "requires."
    )

    def __init__(self, device: int, *, library: str = "libascendcl.so", kernel: str = "") -> None:
        """Load the runtime and use the calling thread's context.

        Args:
            device: Device ID, used if the thread has no context yet.
            library: Name or path of the runtime library.
            kernel: Linux kernel release. Defaults to the running kernel.

        Raises:
            Degraded: The library or a function is missing, or a runtime call fails.
        """
        super().__init__([library], FUNCTIONS, optional=OPTIONAL, explain="aclGetRecentErrMsg")
        self._kernel = kernel or platform.release()
        self._context = self._current_context()
        if not self._context:
            self.call("aclrtSetDevice", device)
            self._context = self._current_context()

    def error_message(self, code: int) -> str:
        """See `Library`."""
        return self.read_error_text()

    @contextmanager
    def current(self) -> Iterator[None]:
        """See `DeviceRuntime`."""
        before = self._current_context()
        if before != self._context:
            self.call("aclrtSetCurrentContext", self._context)
        try:
            yield
        finally:
            if before not in (0, self._context):
                self.call("aclrtSetCurrentContext", before)

    def _current_context(self) -> int:
        """Return the thread's context, or 0 if it has none, which the runtime reports as an error."""
        context = c_void_p()
        if self.call_unchecked("aclrtGetCurrentContext", byref(context)):
            self.read_error_text()  # clear the message so that it is not attributed to a later error
            return 0
        return context.value or 0

    # ------------------------------------------------------------ streams and events

    def create_stream(self) -> int:
        """See `DeviceRuntime`."""
        return self.call_for_handle("aclrtCreateStream")

    def destroy_stream(self, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtDestroyStream", stream)

    def synchronize(self, stream: int, seconds: float) -> bool:
        """See `DeviceRuntime`."""
        milliseconds = max(1, min(int(seconds * 1e3), 0x7FFFFFFF))
        code = self.call_unchecked("aclrtSynchronizeStreamWithTimeout", stream, milliseconds)
        if code == STREAM_SYNC_TIMEOUT:
            self.read_error_text()  # a timeout is expected here, so clear the error message
        elif code:
            raise self.make_error("aclrtSynchronizeStreamWithTimeout", code)
        return code == 0

    def create_event(self) -> int:
        """See `DeviceRuntime`."""
        return self.call_for_handle("aclrtCreateEventExWithFlag", SYNC | TIME_LINE)

    def destroy_event(self, event: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtDestroyEvent", event)

    def record(self, event: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtRecordEvent", event, stream)

    def wait(self, stream: int, event: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtStreamWaitEvent", stream, event)

    def passed(self, event: int) -> bool:
        """See `DeviceRuntime`."""
        status = c_int()
        self.call("aclrtQueryEventStatus", event, byref(status))
        return status.value == COMPLETE

    def milliseconds(self, begins: int, ends: int) -> float:
        """See `DeviceRuntime`."""
        length = c_float()
        self.call("aclrtEventElapsedTime", byref(length), begins, ends)
        return length.value

    # ------------------------------------------------------------ copies and host memory

    def copy_to_host(self, host: int, device: int, nbytes: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtMemcpyAsync", host, nbytes, device, nbytes, DEVICE_TO_HOST, stream)

    def copy_rows_to_host(self, host: int, device: int, width: int, pitch: int, rows: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtMemcpy2dAsync", host, width, device, pitch, width, rows, DEVICE_TO_HOST, stream)

    def copy_to_device(self, device: int, host: int, nbytes: int, stream: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtMemcpyAsync", device, nbytes, host, nbytes, HOST_TO_DEVICE, stream)

    def register_host(self, address: int, nbytes: int) -> None:
        """See `DeviceRuntime`. Also raises Degraded if the kernel is too old."""
        found = re.match(r"(\d+)\.(\d+)", self._kernel)
        if found is None or (int(found[1]), int(found[2])) <= LAST_KERNEL_WITHOUT_PINNING:
            raise Degraded(
                f"Linux {self._kernel} cannot page-lock slot memory for an Ascend device.",
                hint="Use a kernel newer than 5.10.",
            )
        self.call("aclrtHostRegisterV2", address, nbytes, PINNED)

    def unregister_host(self, address: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtHostUnregister", address)

    def allocate_host(self, nbytes: int) -> int:
        """See `DeviceRuntime`."""
        return self.call_for_handle("aclrtMallocHost", nbytes)

    def free_host(self, address: int) -> None:
        """See `DeviceRuntime`."""
        self.call("aclrtFreeHost", address)
