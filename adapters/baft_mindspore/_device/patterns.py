"""Check on the device that a tensor still has the pattern that hides its format.

Some tensors never show their format: a gradient accumulator is zero at every step boundary. One full comparison has
found that their memory is in row-major order anyway, and it stays so for as long as the pattern lasts. The device can
check that at the speed of its own memory, and returns one boolean.

The check comes before the snapshot, and not on its host copy, because that copy can miss a change: a rank may save
only a part of a replicated tensor, and a padded format stores some elements beyond the bytes that are copied.

The comparison briefly takes one byte of device memory per element of the tensor.
"""

from __future__ import annotations

from typing import Any

from mindspore import Tensor, ops

from baft_client.source import Source
from baft_mindspore._device.formats import Verdict, read_sample
from baft_mindspore._device.memory import DeviceMemory
from baftd.telemetry import get_logger

__all__ = ["Pattern"]


class Pattern:
    """The pattern of a tensor that has just been judged `CONSTANT` or `SYMMETRIC`. The device must be idle."""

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
