"""Resize the buffers that a module sizes while it trains, such as those of the observers in `torch.ao.quantization`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

import torch
from torch import nn

from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.serialization.shard import TensorEntry

__all__ = ["resizable_buffers", "resize_buffers"]


def resizable_buffers(state: TrainingState) -> dict[str, tuple[nn.Module, str]]:
    """Return the module and key of each plain buffer whose module has its own way to load it, by saved name."""
    owners = {
        id(buffer): (module, key)
        for root in state.models.roots.values()
        for module in root.modules()
        if type(module)._load_from_state_dict is not nn.Module._load_from_state_dict
        for key, buffer in module._buffers.items()
        if type(buffer) is torch.Tensor
    }
    return {each.name: owners[id(each.tensor)] for each in state.models.buffers() if id(each.tensor) in owners}


def resize_buffers(state: TrainingState, saved: Iterable[TensorEntry]) -> None:
    """Offer each module zeros for its buffers that were saved with another shape. Call before loading tensors."""
    owners, live = resizable_buffers(state), state.by_name()
    blanks: dict[nn.Module, dict[str, torch.Tensor]] = defaultdict(dict)
    for entry in saved:
        if entry.name in owners and _global_shape(entry) != _global_shape(live[entry.name].entry):
            module, key = owners[entry.name]
            blanks[module][key] = live[entry.name].live.new_zeros(entry.shape)
    for module, tensors in blanks.items():
        entries = module.state_dict()
        entries.update(tensors)
        with suppress(RuntimeError):  # the comparison before loading reports the shapes that it refuses
            module.load_state_dict(entries)
    if blanks:
        state.rebuild()


def _global_shape(entry: TensorEntry) -> tuple[int, ...]:
    return entry.shape if entry.global_shape is None else entry.global_shape
