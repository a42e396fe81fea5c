"""Choose how and when a job's tensors are copied: by pointer, or through the device's runtime.

When they can be read depends on whether MindSpore allows a gate before the next update:

| Target | Mode | Tensors are read |
|---|---|---|
| CPU | both | until the next update, behind the adapter's gate |
| GPU, Ascend | PYNATIVE | until the next update, behind the adapter's gate |
| GPU, Ascend | GRAPH | all at once, at the end of the step |

In GRAPH mode on a device, a step is one launch and no Python function can run before the update. The optimizer from
`TrainFaultTolerance.get_optimizer_wrapper` has a gate there, but it waits only for copies that MindSpore starts itself,
at steps that MindSpore chooses. The adapter detects that optimizer (`own_snapshot`) but does not use it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from baft_mindspore._ascend import AscendRuntime
from baft_mindspore._device import StreamCopier
from baft_mindspore._gpu import CudaRuntime
from baftd.errors import Degraded, UsageError

__all__ = ["MindSporeComputeStream", "ReadSpan", "Transport", "transport_for"]


class ReadSpan(str, Enum):
    """How long after a step boundary the tensors may be read."""

    UNTIL_UPDATE = "until_update"
    """During the next forward and backward pass, because the adapter has a gate before the update."""
    STEP_END = "step_end"
    """Only at the step boundary: the staging barrier follows immediately, before the next step is launched."""


@dataclass(frozen=True)
class Transport:
    """The copy mechanism for this process's tensors, and when it may read them."""

    copier: StreamCopier | None
    """The value for `Session.device`. Its sources have `device=True` and a device address.

    It is None if the tensors are in host memory, where the session copies them itself.
    """
    span: ReadSpan
    own_snapshot: bool = False
    """True if MindSpore also copies the trainable parameters to the host during the next step. baftd ignores that
    copy.
    """


class MindSporeComputeStream:
    """Implements `ComputeStream` for MindSpore.

    With `graph` it has no handle, since a graph may use several streams.
    """

    def __init__(self, *, graph: bool) -> None:
        self._graph = graph

    def stream(self) -> int:
        """See `ComputeStream`."""
        if self._graph:
            return 0
        from mindspore import _c_expression as native

        try:
            # `mindspore.runtime.current_stream()` would create a new stream in MindSpore 2.10.
            current = native.current_stream()
            current.query()  # waits until pending operations are launched, not until they finish
            return int(current.stream_ptr()) if hasattr(current, "stream_ptr") else 0
        except RuntimeError as error:
            raise _device_error(error) from error

    def synchronize(self) -> None:
        """See `ComputeStream`."""
        from mindspore import runtime

        try:
            runtime.synchronize()
        except RuntimeError as error:
            raise _device_error(error) from error


def _device_error(error: RuntimeError) -> Degraded:
    first = str(error).strip().partition("\n")[0].rstrip(".")
    return Degraded(f"MindSpore cannot query or synchronize its compute stream: {first}.")


def transport_for(
    device_target: str, *, graph: bool, device: int = 0, optimizer: object = None, environ: Mapping[str, str]
) -> Transport:
    """Choose the transport. For a device, call this on the training thread after MindSpore is initialized.

    Args:
        device_target: MindSpore's `device_target`: "CPU", "GPU" or "Ascend".
        graph: True if the job runs in GRAPH mode.
        device: MindSpore's `device_id`.
        optimizer: The job's optimizer, used to detect MindSpore's own snapshot operation.
        environ: The process's environment variables, used for the same purpose.

    Raises:
        UsageError: The target is unknown.
        Degraded: The device's library or one of its functions is missing, or a device call fails.
    """
    if device_target == "CPU":
        return Transport(None, ReadSpan.UNTIL_UPDATE)
    if device_target not in ("GPU", "Ascend"):
        raise UsageError(f"unsupported device_target: expected CPU, GPU or Ascend, got {device_target!r}.")
    computing = MindSporeComputeStream(graph=graph)
    computing.synchronize()  # this sets MindSpore's context on the calling thread
    runtime = AscendRuntime(device) if device_target == "Ascend" else CudaRuntime(device)
    return Transport(
        StreamCopier(runtime, computing),
        ReadSpan.STEP_END if graph else ReadSpan.UNTIL_UPDATE,
        own_snapshot=graph and device_target == "Ascend" and has_snapshot_operation(optimizer, environ),
    )


def has_snapshot_operation(optimizer: object, environ: Mapping[str, str]) -> bool:
    """Return True if `TrainFaultTolerance.get_optimizer_wrapper` built the optimizer and its snapshots are enabled."""
    attributes = getattr(getattr(optimizer, "report", None), "attrs", {})
    enabled = environ.get("MS_ENABLE_CKPT_D2H_ASYNC") == "1" or "TRE:2" in environ.get("MS_ENABLE_TFT", "")
    return enabled and attributes.get("snapshot") is True
