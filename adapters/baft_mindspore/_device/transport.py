"""Connect the shared device copier to MindSpore's device and compute stream."""

from __future__ import annotations

from baft_client.device import script_errors
from baft_client.device.ascend import AscendRuntime
from baft_client.device.cuda import CudaRuntime
from baft_client.device.runtime import Device
from baftd.errors import UsageError

__all__ = ["MindSporeComputeStream", "open_device"]


class MindSporeComputeStream:
    """Implements `ComputeStream` for MindSpore. In GRAPH mode it exposes no stream, since a graph may use several."""

    def __init__(self, *, graph: bool) -> None:
        self._graph = graph

    def stream(self) -> int | None:
        """See `ComputeStream`."""
        if self._graph:
            return None
        from mindspore import _c_expression as native

        try:
            # `mindspore.runtime.current_stream()` would create a new stream in MindSpore 2.10.
            current = native.current_stream()
            current.query()  # waits until pending operations are launched, not until they finish
            return (int(current.stream_ptr()) or None) if hasattr(current, "stream_ptr") else None
        except RuntimeError as error:
            raise script_errors.defer(error) from error

    def synchronize(self) -> None:
        """See `ComputeStream`."""
        from mindspore import runtime

        try:
            runtime.synchronize()
        except RuntimeError as error:
            raise script_errors.defer(error) from error

    def is_capturing(self) -> bool:
        """See `ComputeStream`. MindSpore captures only inside the launch of a compiled graph."""
        return False


def open_device(target: str, *, graph: bool, index: int = 0) -> Device | None:
    """Return the job's accelerator, or None on the CPU. Call it on the training thread.

    Args:
        target: MindSpore's `device_target`: "CPU", "GPU" or "Ascend".
        graph: True if the job runs in GRAPH mode.
        index: MindSpore's `device_id`.

    Raises:
        UsageError: The target is unknown.
        Degraded: The device's library or one of its functions is missing, or a device call fails.
    """
    if target == "CPU":
        return None
    if target not in ("GPU", "Ascend"):
        raise UsageError(f"unsupported device_target: expected CPU, GPU or Ascend, got {target!r}.")
    compute = MindSporeComputeStream(graph=graph)
    compute.synchronize()  # this sets MindSpore's context on the calling thread
    return Device(AscendRuntime(index) if target == "Ascend" else CudaRuntime(index), compute)
