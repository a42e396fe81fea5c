"""Streams, events and copies on Ascend devices, through libascendcl.

Signatures, constants and return codes follow CANN's "AscendCL API reference (C)" (aclrtMemcpyAsync, aclrtMemcpy2dAsync,
aclrtRecordEvent, aclrtStreamWaitEvent, aclrtCreateEventExWithFlag, aclrtQueryEventStatus,
aclrtMalloc, aclrtHostRegisterV2, ...) and the header `acl/acl_rt.h`. This module relies on the
following documented behavior:

- A context is set per thread, and streams and events belong to a context. The framework sets its context on the
  training thread, so this module takes it from there.
- A copy into pageable host memory is synchronous, and addresses need no alignment. CANN 8.0 guaranteed neither.
- Host memory that the runtime did not allocate can be page-locked only on kernels newer than Linux 5.10.
- Reading the latest error message clears it. The report of a failed device is part of one such message, that of the
  first thread to meet the failure. From then on, every query of an event fails. This follows the runtime's source.
"""

from __future__ import annotations

import platform
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ctypes import byref, c_int, c_int32, c_size_t, c_uint32, c_uint64, c_void_p, create_string_buffer

from baft_client.device import failure_report
from baft_client.device.library import pci_numa_node
from baft_client.device.runtime import SIZE, SOURCE, TARGET, DeviceRuntime
from baftd.errors import Degraded

__all__ = ["AscendRuntime"]

SYNC, TIME_LINE = 0x1, 0x8
"""Event flags: streams can wait for the event (SYNC), and it records a timestamp (TIME_LINE)."""
COMPLETE = 1
"""aclrtEventRecordedStatus of a completed event."""
MAPPED, PINNED = 0x2, 0x10000000
"""ACL_HOST_REG_* flags. With PINNED alone, CANN reports success without calling a driver that can only map memory."""
HUGE_FIRST = 0
"""ACL_MEM_MALLOC_HUGE_FIRST."""
CAPTURE_RELAXED = 2
"""ACL_MODEL_RI_CAPTURE_MODE_RELAXED: this thread's calls do not invalidate a graph capture."""
NOT_SUPPORTED = 207000
"""ACL_ERROR_RT_FEATURE_NOT_SUPPORT."""
NO_CONTEXT = 107002
"""ACL_ERROR_RT_CONTEXT_NULL."""
LAST_KERNEL_WITHOUT_PINNING = (5, 10)
"""The newest kernel version that cannot page-lock memory that the runtime did not allocate."""

FUNCTIONS: dict[str, Sequence[type]] = {
    "aclrtSetDevice": [c_int32],
    "aclrtGetCurrentContext": [c_void_p],
    "aclrtSetCurrentContext": [c_void_p],
    "aclrtDeviceGetPCIBusId": [c_int32, c_void_p, c_int32],
    "aclrtCreateStream": [c_void_p],
    "aclrtDestroyStream": [c_void_p],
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
    "aclrtMalloc": [c_void_p, c_size_t, c_int],
    "aclrtFree": [c_void_p],
    "aclmdlRICaptureThreadExchangeMode": [c_void_p],
}
OPTIONAL = frozenset(
    {"aclrtHostRegisterV2", "aclrtHostUnregister", "aclmdlRICaptureThreadExchangeMode", "aclrtDeviceGetPCIBusId"}
)
CALLS = {
    "create_stream": "aclrtCreateStream",
    "destroy_stream": "aclrtDestroyStream",
    "create_event": "aclrtCreateEventExWithFlag",
    "destroy_event": "aclrtDestroyEvent",
    "record": "aclrtRecordEvent",
    "wait": "aclrtStreamWaitEvent",
    "elapsed_ms": "aclrtEventElapsedTime",
    "register_host": "aclrtHostRegisterV2",
    "unregister_host": "aclrtHostUnregister",
    "allocate_host": "aclrtMallocHost",
    "free_host": "aclrtFreeHost",
    "allocate_device": "aclrtMalloc",
    "free_device": "aclrtFree",
}
FLAGS = {"create_event": (SYNC | TIME_LINE,), "register_host": (PINNED | MAPPED,), "allocate_device": (HUGE_FIRST,)}
HOST_CALLS = frozenset({
    "aclrtDeviceGetPCIBusId", "aclrtHostRegisterV2", "aclrtHostUnregister", "aclrtMallocHost", "aclrtFreeHost",
    "aclrtMalloc", "aclrtFree",
})  # fmt: skip
"""Functions that may fail on a healthy device, and that CANN does not give the report of a failed one."""


class AscendRuntime(DeviceRuntime):
    """Implements `DeviceRuntime` for the Ascend device that the calling thread uses."""

    device = "The Ascend device"
    hint = "Run `source <CANN toolkit>/set_env.sh` before training, using the CANN release that the framework requires."
    calls = CALLS
    flags = FLAGS
    memcpy = "aclrtMemcpyAsync", (TARGET, SIZE, SOURCE, SIZE)
    memcpy_2d = "aclrtMemcpy2dAsync"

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
        self.name = f"npu:{device}"
        self._device = device
        self._can_capture = self.has("aclmdlRICaptureThreadExchangeMode")
        self._kernel = kernel or platform.release()
        self._context = self._current_context()
        if not self._context:
            self.call("aclrtSetDevice", device)
            self._context = self._current_context()

    def error_message(self, name: str, code: int) -> str:
        """See `Library`. No one else can read the message afterwards, so it is kept if it may be a device's report."""
        text = self.read_error_text()
        if name not in HOST_CALLS and code not in (NO_CONTEXT, NOT_SUPPORTED):
            failure_report.keep(self.name, code, text)
        return text

    @contextmanager
    def current(self) -> Iterator[None]:
        """See `DeviceRuntime`."""
        before = self._current_context()
        if before != self._context:
            self.call("aclrtSetCurrentContext", self._context)
        try:
            mode = c_int(CAPTURE_RELAXED)
            self._exchange_capture_mode(mode)
            try:
                yield
            finally:
                self._exchange_capture_mode(mode)
        finally:
            if before not in (0, self._context):
                self.call("aclrtSetCurrentContext", before)

    def numa_node(self) -> int:
        """See `DeviceRuntime`. Needs CANN 9.2 and a device that is attached by PCIe."""
        if not self.has("aclrtDeviceGetPCIBusId"):
            return -1
        bus_id = create_string_buffer(32)
        if self.call_unchecked("aclrtDeviceGetPCIBusId", self._device, bus_id, len(bus_id)):
            self.read_error_text()
            return -1
        return pci_numa_node(bus_id.value.decode())

    def _exchange_capture_mode(self, mode: c_int) -> None:
        """Swap the thread's capture mode with `mode`. Older releases and devices cannot capture graphs."""
        if self._can_capture and (code := self.call_unchecked("aclmdlRICaptureThreadExchangeMode", byref(mode))):
            error = self.make_error("aclmdlRICaptureThreadExchangeMode", code)
            if code != NOT_SUPPORTED:
                raise error
            self._can_capture = False

    def _current_context(self) -> int:
        """Return the thread's context, or 0 if it has none, which the runtime reports as an error."""
        context = c_void_p()
        if code := self.call_unchecked("aclrtGetCurrentContext", byref(context)):
            self.error_message("aclrtGetCurrentContext", code)  # so that it is not attributed to a later error
            return 0
        return context.value or 0

    def query(self, event: int) -> bool:
        """See `DeviceRuntime`."""
        status = c_int()
        earlier_report = failure_report.read(self.name)
        self.call("aclrtQueryEventStatus", event, byref(status))
        if earlier_report:
            failure_report.discard(self.name, earlier_report)
        return status.value == COMPLETE

    def register_host(self, address: int, nbytes: int) -> None:
        """See `DeviceRuntime`. Also raises Degraded if the kernel is too old."""
        found = re.match(r"(\d+)\.(\d+)", self._kernel)
        if found is None or (int(found[1]), int(found[2])) <= LAST_KERNEL_WITHOUT_PINNING:
            raise Degraded(
                f"Linux {self._kernel} cannot page-lock slot memory for an Ascend device.",
                hint="Use a kernel newer than 5.10.",
            )
        super().register_host(address, nbytes)
