"""Notice that other weights were copied into the model through `.data`, which no version counter shows."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence

import numpy as np
import torch

from baft_client.saving import SAVE_TIMEOUT
from baft_torch._device.cuda import raises_degraded
from baft_torch._device.devices import ASYNCHRONOUS_TYPES, wait_for_stream
from baft_torch._device.tensors import is_freed
from baft_torch._state.watch import PLAIN_READS, TensorWatch
from baftd.errors import Degraded

__all__ = ["WeightSampler", "WeightSamples"]

ELEMENTS = 8

_Sample = torch.Tensor | tuple[bytearray, torch.dtype] | None
_Reader = Callable[[], _Sample]


class WeightSamples:
    """A few elements of some weights. They stay on their device, so the host waits only in `differ`."""

    def __init__(self, weights: Sequence[torch.Tensor], readers: Sequence[_Reader] = ()) -> None:
        self._weights = weights
        self._samples = [read() for read in readers or map(_make_reader, weights)]

    @raises_degraded
    def differ(self, ulps: int, timeout: float | None) -> bool:
        """Return whether a weight has changed by more than `ulps`. Raise Degraded if its device does not answer."""
        wait = SAVE_TIMEOUT if timeout is None else timeout
        for pair in zip(self._samples, WeightSamples(self._weights)._samples, strict=True):
            before, now = (torch.frombuffer(one[0], dtype=one[1]) if isinstance(one, tuple) else one for one in pair)
            if before is None or now is None:
                continue
            if before.device.type in ASYNCHRONOUS_TYPES and not wait_for_stream(before.device, wait):
                raise Degraded(f"the device has not finished it within {wait:g} s.")
            old, new = before.cpu().double().nan_to_num(), now.cpu().double().nan_to_num()
            if (old - new).abs().max() > ulps * torch.finfo(before.dtype).eps * old.abs().max():
                return True
        return False


class WeightSampler:
    """Samples the same weights at every step. It keeps their readers, which cost more to create than to call."""

    def __init__(self) -> None:
        self._watch = TensorWatch([])
        self._storages: list[torch.UntypedStorage] = []
        self._readers: list[_Reader] = []
        self._memory: object = None

    def take(self, weights: list[torch.Tensor]) -> WeightSamples:
        """Sample `weights`, which should be the same list as long as its tensors are."""
        if weights is not self._watch.tensors or self._memory != self._describe_memory():
            with PLAIN_READS():
                self._watch, self._storages = TensorWatch(weights), [each.untyped_storage() for each in weights]
            self._readers, self._memory = list(map(_make_reader, weights)), self._describe_memory()
        return WeightSamples(weights, self._readers)

    def release(self) -> None:
        """Let go of the memory, which the weights may leave before the next `take`."""
        self._storages, self._readers, self._memory = [], [], None

    def _describe_memory(self) -> object:
        addresses, _, _, geometry = self._watch.read(len(self._storages))
        return addresses, geometry, [each.nbytes() for each in self._storages]


def _make_reader(weight: torch.Tensor) -> _Reader:
    """Return a function that copies the sampled elements. It is valid while the weight keeps its memory."""
    with PLAIN_READS():
        if not weight.numel() or 0 in weight.stride() or is_freed(weight):
            return lambda: None
        stride = (weight.numel() - 1) // (ELEMENTS - 1)
        view = weight.detach().as_strided((ELEMENTS,), (stride,))
        if not view.is_cpu:
            return view.clone
        # With cold caches, a call into torch takes tens of microseconds. `numpy()` would forbid resizing the storage.
        size, dtype = view.element_size(), view.dtype
        memory = (ctypes.c_char * (size * ((ELEMENTS - 1) * stride + 1))).from_address(view.data_ptr())
    elements = np.ndarray(ELEMENTS, f"u{size}", memoryview(memory), strides=(size * stride,)).data
    return lambda: (bytearray(elements), dtype)
