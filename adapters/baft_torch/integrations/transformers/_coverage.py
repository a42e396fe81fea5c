"""Find out whether Trainer's loads do nothing but fill tensors that a baftd checkpoint holds.

A baftd checkpoint has every parameter, frozen or not, every persistent buffer and the optimizer's state. Code from
other packages that takes part in a load may restore more than that, or depend on the loaded values.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

import transformers.trainer
from accelerate.optimizer import AcceleratedOptimizer
from torch import nn

from baft_client.adapter._private_names import DEFERRED_LOADS
from baft_client.adapter.overrides import is_own
from baft_client.adapter.release_checks import supports_feature

__all__ = ["covers_engine", "covers_optimizer", "covers_weights"]

_FRAMEWORKS = ("torch", "transformers", "accelerate", "deepspeed")
_LOAD_METHODS = (
    "_inner_training_loop", "_init_training_state", "_prepare_for_training", "_load_from_checkpoint",
    "_issue_warnings_after_load", "_load_optimizer_and_scheduler", "_load_scaler", "_load_callback_state",
)  # fmt: skip
_LOAD_FUNCTIONS = ("load_sharded_checkpoint", "load_fsdp_model", "load_fsdp_optimizer", "deepspeed_load_checkpoint")
_SET_UP_METHODS = (
    "get_train_dataloader", "_get_dataloader", "_get_train_sampler", "set_initial_training_values", "_wrap_model",
    "create_optimizer_and_scheduler", "create_optimizer", "get_optimizer_cls_and_kwargs", "get_decay_parameter_names",
    "create_scheduler",
)  # fmt: skip
"""The methods that run after the weights are loaded, unless FSDP or DeepSpeed loads them."""
_STATE_METHODS = ("state_dict", "load_state_dict", "_save_to_state_dict", "_load_from_state_dict", "set_extra_state")
_STATE_HOOKS = (
    "_state_dict_hooks", "_load_state_dict_pre_hooks", "_load_state_dict_post_hooks",
    "_optimizer_state_dict_post_hooks", "_optimizer_load_state_dict_pre_hooks", "_optimizer_load_state_dict_post_hooks",
)  # fmt: skip


def covers_weights(trainer: Any) -> bool:
    """Return True if `_load_from_checkpoint` can be postponed, or replaced by baftd's load."""
    if not _has_stock_loads(trainer) or not _is_plain_model(trainer.model):
        return False
    if trainer.is_fsdp_enabled:
        return True
    # PEFT's load_adapter() also adds, resizes, casts and freezes parameters. It does not read the base weights.
    return not hasattr(trainer.model, "peft_config") and _set_up_ignores_weights(trainer)


def covers_optimizer(trainer: Any) -> bool:
    """Return the same for `_load_optimizer_and_scheduler`."""
    optimizer = trainer.model_wrapped.basic_optimizer if trainer.is_deepspeed_enabled else trainer.optimizer
    while type(optimizer) is AcceleratedOptimizer:
        optimizer = optimizer.optimizer
    return _has_stock_loads(trainer) and _has_plain_state(optimizer)


def covers_engine(trainer: Any) -> bool:
    """Return the same for `deepspeed_load_checkpoint`, which loads both the weights and the optimizer."""
    has_stock_load = _are_stock(trainer.model_wrapped, ("load_checkpoint", "load_module_state_dict"))
    return has_stock_load and covers_optimizer(trainer) and _is_plain_model(trainer.model)


def _has_stock_loads(trainer: Any) -> bool:
    if not supports_feature(DEFERRED_LOADS):  # an override or a hook under a new name would go unnoticed
        return False
    return _are_stock(trainer, _LOAD_METHODS) and _are_stock(transformers.trainer, _LOAD_FUNCTIONS)


def _set_up_ignores_weights(trainer: Any) -> bool:
    """Return False if the loop's set-up may derive something from the weights, such as master copies."""
    if trainer.accelerator.mixed_precision == "fp8":
        return False
    if trainer.optimizer_cls_and_kwargs is not None and not _is_stock(trainer.optimizer_cls_and_kwargs[0]):
        return False
    return _are_stock(trainer, _SET_UP_METHODS)


def _is_plain_model(model: nn.Module) -> bool:
    if any(map(nn.parameter.is_lazy, [*model.parameters(), *model.buffers()])):  # the load gives them their shapes
        return False
    return all(map(_has_plain_state, model.modules()))


def _has_plain_state(owner: Any) -> bool:
    """Return True if only the frameworks' code saves and loads a module or optimizer."""
    return _are_stock(owner, _STATE_METHODS) and all(map(_is_stock, _state_hooks(owner)))


def _state_hooks(owner: Any) -> Iterator[Any]:
    for name in _STATE_HOOKS:
        for hook in vars(owner).get(name, {}).values():
            yield getattr(hook, "hook", hook)  # PyTorch wraps some


def _are_stock(owner: Any, names: Collection[str]) -> bool:
    return all(_is_stock(getattr(owner, name)) for name in names if hasattr(owner, name))


def _is_stock(function: Any) -> bool:
    """Return True if the frameworks define a callable and all that it wraps. baftd's own wrappers do not count."""
    if hasattr(function, "__wrapped__") and not _is_stock(function.__wrapped__):
        return False
    if isinstance(function, partial):
        return is_own(function.func) or _is_stock(function.func)
    if hasattr(function, "__globals__"):  # functools.wraps() replaces `__module__`
        module = function.__globals__.get("__name__", "")
    else:
        module = getattr(function, "__module__", "")
    return str(module).partition(".")[0] in _FRAMEWORKS
