"""Notice that tensors have changed since their snapshot was sealed, when its mutation checks no longer apply.

Values are compared, and not version counters, because a script may swap weights in and back, or offload them.
"""

from __future__ import annotations

from math import ceil

import torch

from baft_client.adapter._last_step import ROUNDING_ULPS
from baft_torch._device.devices import ASYNCHRONOUS_TYPES
from baft_torch._state.training_state import TrainingState
from baft_torch._state.weight_samples import WeightSamples
from baftd.errors import Degraded

__all__ = ["StateSamples"]

MAX_TENSORS = 64
_DTYPES = (torch.bfloat16, torch.float16, torch.float32, torch.float64)


class StateSamples:
    """A few elements of evenly spaced stable tensors, which include those of an average in `extra`."""

    def __init__(self, state: TrainingState) -> None:
        items = [item for item in state.items if item.entry.kind == "stable" and item.local.dtype in _DTYPES]
        if any("train_mode" in group for tree in state.optimizers for group in tree.optimizer.param_groups):
            items = []  # a schedule-free optimizer swaps the weights, and saves whether it has done so
        stride = max(1, ceil(len(items) / MAX_TENSORS))
        self._device = state.accelerator
        self._samples = {item.entry.name: WeightSamples([item.local]) for item in items[::stride]}

    def find_change(self) -> str:
        """Return the name of a tensor that has changed, or an empty string. This waits for the device."""
        device = self._device
        is_asynchronous = device is not None and device.type in ASYNCHRONOUS_TYPES
        if is_asynchronous and torch.get_device_module(device).is_current_stream_capturing():
            return ""
        try:
            return next((name for name, samples in self._samples.items() if samples.differ(ROUNDING_ULPS, None)), "")
        except Degraded:  # the next snapshot reports a device that has failed
            return ""
