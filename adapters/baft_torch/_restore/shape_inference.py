"""Keep a pipeline's shape inference from changing restored state.

In its first step, a torch.distributed.pipelining schedule runs an additional forward pass to learn the shapes of its
transfers. That pass updates buffers and attributes, and older releases such as 2.9 also let it advance the RNGs. A
checkpoint already has these effects from the job's first run, so a resumed run must not add them again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch

from baft_torch._device.tensors import unwrap_dtensor
from baft_torch._state import rng
from baft_torch._state.changed_attributes import ChangedAttributes
from baft_torch._state.models import ModelTree
from baft_torch._util.patching import MethodHooks

__all__ = ["isolate_shape_inference"]

_INITIALIZERS = ("_initialize_stage", "_initialize_stages")
"""The private methods that infer shapes, in schedules with one and with several stages per rank."""


def isolate_shape_inference(
    schedule: Any, models: ModelTree, generators: dict[str, torch.Generator], attributes: ChangedAttributes
) -> MethodHooks:
    """Undo the side effects of the schedule's next initialization. The hooks remove themselves when it runs."""
    hooks = MethodHooks()

    def initialize(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        hooks.close()
        restore_attributes = attributes.back_up()
        with rng.preserved(generators), _preserved_modules(models):
            result = original(*args, **kwargs)
        restore_attributes()
        return result

    for name in _INITIALIZERS:
        if hasattr(schedule, name):
            hooks.wrap(schedule, name, initialize)
    return hooks


@contextmanager
def _preserved_modules(models: ModelTree) -> Iterator[None]:
    """Undo the block's changes to saved buffers and extra state. The copies are on the host, to spare device memory."""
    buffers = [(holder, key, holder[key]) for holder, key in models.buffer_slots() if holder.get(key) is not None]
    tensors = [unwrap_dtensor(buffer) for _, _, buffer in buffers]
    values = [(tensor, tensor.detach().to("cpu", copy=True)) for tensor in tensors if _is_writable(tensor)]
    extra_states = deepcopy(models.extra_states())
    yield
    for holder, key, buffer in buffers:
        holder[key] = buffer
    for tensor, value in values:
        if tensor.shape == value.shape:
            tensor.data.copy_(value)
    models.set_extra_states(extra_states)


def _is_writable(tensor: torch.Tensor) -> bool:
    """Return True for a plain, dense tensor that is neither expanded nor offloaded."""
    if type(tensor) is not torch.Tensor or tensor.layout is not torch.strided or tensor.is_meta:
        return False
    return (tensor.is_contiguous() or all(tensor.stride())) and tensor.untyped_storage().nbytes() > 0
