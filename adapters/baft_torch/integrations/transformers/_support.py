"""Check the Trainer's version and configuration, and override its methods on one instance."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import transformers

from baft_torch._util.patching import MethodHooks
from baftd.errors import UsageError

__all__ = ["check_configuration", "check_loop_attributes", "check_trainer", "override"]

_METHODS = {
    "_inner_training_loop": ("batch_size", "resume_from_checkpoint", "trial"),
    "_init_training_state": ("max_steps", "num_update_steps_per_epoch", "num_train_epochs"),
    "_prepare_for_training": ("max_steps", "train_dataloader", "resume_from_checkpoint"),
    "_run_epoch": (
        "model", "epoch", "train_dataloader", "trial", "ignore_keys_for_eval", "start_time", "resume_from_checkpoint",
        "epochs_trained", "steps_trained_in_current_epoch",
    ),
    "_maybe_log_save_evaluate": (
        "tr_loss", "grad_norm", "model", "trial", "epoch", "ignore_keys_for_eval", "start_time", "learning_rate",
    ),
    "_finalize_training": ("trial", "num_train_samples", "start_time"),
    "_get_grad_norm": (),
    "_get_learning_rate": (),
    "_load_from_checkpoint": ("resume_from_checkpoint",),
    "_load_optimizer_and_scheduler": ("checkpoint",),
    "_load_rng_state": ("checkpoint",),
    "_load_scaler": ("checkpoint",),
    "get_batch_samples": ("epoch_iterator",),
    "get_resumed_dataloader": ("dataloader", "num_batches"),
}  # fmt: skip
"""The Trainer methods that the integration wraps or calls, with the parameters that it relies on.

Callbacks alone cannot resume a run: Trainer derives its position in the data before the first one is called.
"""

_LOOP_ATTRIBUTES = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")


def check_trainer(trainer: Any) -> None:
    """Raise UsageError unless `trainer` is a Trainer of a supported version and configuration."""
    if not isinstance(trainer, transformers.Trainer):
        raise UsageError(f"enable() expects a transformers.Trainer, got {type(trainer).__name__}.")
    for name, parameters in _METHODS.items():
        method = getattr(transformers.Trainer, name, None)
        if method is None or not set(parameters) <= set(inspect.signature(method).parameters):
            raise _unsupported_version(f"{name}({', '.join(parameters)})")
    check_configuration(trainer)


def check_loop_attributes(trainer: Any) -> None:
    """Raise UsageError if the training loop, which has started, lacks an attribute that is saved."""
    for name in _LOOP_ATTRIBUTES:
        if not hasattr(trainer, name):
            raise _unsupported_version(name)


def _unsupported_version(missing: str) -> UsageError:
    return UsageError(
        f"transformers {transformers.__version__} is not supported: it has no Trainer.{missing}.",
        hint="Install transformers 5.27.",
    )


def check_configuration(trainer: Any, trial: Any = None) -> None:
    """Raise UsageError for a configuration that would not resume correctly."""
    if trial is not None or trainer.hp_search_backend is not None:
        raise UsageError(
            "hyperparameter search is not supported: a rerun may give a trial's checkpoint to other hyperparameters.",
            hint="Search with a trainer that is not enabled, then call enable() for the final run.",
        )
    optim = getattr(trainer.args.optim, "value", trainer.args.optim)
    if optim in ("lomo", "adalomo") or optim.endswith("_layerwise"):
        raise UsageError(
            f"optim={optim!r} is not supported: it updates weights during the backward pass, while they are copied.",
            hint="Use an optimizer that updates in step().",
        )
    if trainer.args.device.type == "xla" or transformers.utils.is_sagemaker_mp_enabled():
        raise UsageError(
            "XLA and SageMaker model parallelism are not supported.", hint="Use Trainer's own checkpoints instead."
        )
    if trainer.is_fsdp_enabled and not trainer.accelerator.is_fsdp2:
        raise UsageError(
            "FSDP version 1 is not supported: its flat parameters do not describe their sharding.",
            hint='Set fsdp_config={"version": 2}.',
        )


@contextmanager
def override(trainer: Any, **wrappers: Callable[..., Any]) -> Iterator[None]:
    """Apply `wrap_method` to the named methods for the duration of the block."""
    with MethodHooks() as hooks:
        for name, wrapper in wrappers.items():
            hooks.wrap(trainer, name, wrapper)
        yield
