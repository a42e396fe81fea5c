"""Undo what the start hooks of a resumed run do to state that the checkpointer has already restored."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from itertools import chain
from typing import Any

import torch

from baft_client.adapter.extra import TRAINING_RECORD
from baft_torch._device.tensors import local_tensor, plain_tensors
from baft_torch._state.changed_attributes import ChangedAttributes
from baft_torch._state.extra import ExtraState
from baft_torch.integrations.lightning._support import Warn

__all__ = ["back_up"]


def back_up(
    trainer: Any, averages: list[Any], user_extra: Mapping[str, Any], attributes: ChangedAttributes, warn: Warn
) -> Callable[[], None]:
    """Copy the weights, attributes, options, schedulers and `user_extra`. Return a function that puts them back."""
    restore_attributes = attributes.back_up()
    extra = ExtraState({name: value for name, value in user_extra.items() if name != TRAINING_RECORD})
    values = extra.state()
    generators = [(each, each.get_state()) for each in extra.generators().values()]
    modules = [trainer.lightning_module, *averages, *extra.modules.values()]
    weights = {key: each.to("cpu", copy=True) for key, each in _local_tensors(modules)}
    groups = [group for each in trainer.optimizers for group in each.param_groups]
    options = [deepcopy({key: value for key, value in group.items() if key != "params"}) for group in groups]
    schedulers = [(each.scheduler, deepcopy(each.scheduler.state_dict())) for each in trainer.lr_scheduler_configs]

    def restore() -> None:
        restore_attributes()
        extra.load(values)
        for generator, generator_state in generators:
            generator.set_state(generator_state)
        for key, tensor in _local_tensors(modules):
            if key in weights and tensor.shape == weights[key].shape:
                tensor.copy_(weights[key])
        for group, saved in zip(groups, options, strict=True):
            if group.get("lr") != saved.get("lr"):
                warn(
                    "start_hook_undone",
                    "a start hook changed the learning rate after the resume, and the checkpoint's rate was put "
                    "back. To change it, edit configure_optimizers()",
                )
            group.update(saved)
        for scheduler, state in schedulers:
            scheduler.load_state_dict(state)

    return restore


def _local_tensors(modules: list[Any]) -> Iterator[tuple[tuple[int, str], torch.Tensor]]:
    """Yield this rank's shard of every parameter and persistent buffer."""
    for index, module in enumerate(modules):
        persistent = module.state_dict().keys()
        for name, tensor in chain(module.named_parameters(), module.named_buffers()):
            if name in persistent or isinstance(tensor, torch.nn.Parameter):
                yield from (((index, key), local_tensor(each, key)) for key, each in plain_tensors(tensor, name))
