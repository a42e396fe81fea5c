"""Notice that other weights were copied into the model through `.data`, which no version counter shows."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from baft_client.saving import SAVE_TIMEOUT
from baft_torch._device.cuda import raises_degraded
from baft_torch._device.devices import ASYNCHRONOUS_TYPES, wait_for_stream
from baft_torch._device.tensors import is_freed
from baft_torch._state.watch import PLAIN_READS
from baftd.errors import Degraded

__all__ = ["WeightSamples"]

ELEMENTS = 8


class WeightSamples:
    """A few elements of some weights. They stay on their device, so the host waits only in `differ`."""

    def __init__(self, weights: Sequence[torch.Tensor]) -> None:
        self._weights = weights
        with PLAIN_READS():
            self._samples = list(map(_sample, weights))

    @raises_degraded
    def differ(self, ulps: int, timeout: float | None) -> bool:
        """Return whether a weight has changed by more than `ulps`. Raise Degraded if its device does not answer."""
        wait = SAVE_TIMEOUT if timeout is None else timeout
        for before, now in zip(self._samples, WeightSamples(self._weights)._samples, strict=True):
            if before is None or now is None:
                continue
            if before.device.type in ASYNCHRONOUS_TYPES and not wait_for_stream(before.device, wait):
                raise Degraded(f"the device has not finished it within {wait:g} s.")
            old, new = before.cpu().double().nan_to_num(), now.cpu().double().nan_to_num()
            if (old - new).abs().max() > ulps * torch.finfo(before.dtype).eps * old.abs().max():
                return True
        return False


def _sample(weight: torch.Tensor) -> torch.Tensor | None:
    if not weight.numel() or 0 in weight.stride() or is_freed(weight):
        return None
    return weight.detach().as_strided((ELEMENTS,), ((weight.numel() - 1) // (ELEMENTS - 1),)).clone()
