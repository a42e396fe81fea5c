"""Check the Trainer's version and configuration."""

from __future__ import annotations

import inspect
from typing import Any

import transformers

from baft_client.adapter._private_names import EVALUATION_WORKERS, TRAINER_SUBCLASS
from baft_client.adapter.release_checks import check_features, check_objects, report_if_untested
from baft_torch.integrations.transformers._loop import loop_class
from baft_torch.integrations.transformers._trl import is_trl_trainer
from baftd.errors import UsageError
from baftd.releases import check_not_too_old, unsupported_release

__all__ = ["check_configuration", "check_loop_attributes", "check_trainer"]

_METHODS = (
    ("_inner_training_loop", "batch_size", "resume_from_checkpoint", "trial"),
    (
        "_maybe_log_save_evaluate",
        "tr_loss", "grad_norm", "model", "trial", "epoch", "ignore_keys_for_eval", "start_time", "learning_rate",
    ),
    ("_load_best_model",),
    ("_load_from_checkpoint", "resume_from_checkpoint"),
    ("_load_optimizer_and_scheduler", "checkpoint"),
    ("_load_rng_state", "checkpoint"),
    ("_load_scaler", "checkpoint"),
    ("get_batch_samples", "epoch_iterator"),
)  # fmt: skip
"""The Trainer methods that are wrapped or called in all versions: each name, followed by parameter names."""


def check_trainer(trainer: Any) -> None:
    """Raise UsageError unless `trainer` is a Trainer of a supported version and configuration."""
    if not isinstance(trainer, transformers.Trainer):
        raise UsageError(f"enable() expects a transformers.Trainer, got {type(trainer).__name__}.")
    check_not_too_old("transformers", transformers.__version__)
    for name, *parameters in (*_METHODS, *loop_class().METHODS):
        method = getattr(transformers.Trainer, name, None)
        if method is None or not set(parameters) <= set(inspect.signature(method).parameters):
            raise unsupported_release("transformers", f"it has no Trainer.{name}({', '.join(parameters)})")
    report_if_untested("transformers")
    if is_trl_trainer(trainer):
        report_if_untested("trl")
    check_objects(trainer)
    if type(trainer) is not transformers.Trainer:
        check_features(TRAINER_SUBCLASS)
    if trainer.args.dataloader_persistent_workers:
        check_features(EVALUATION_WORKERS)
    check_configuration(trainer)


def check_loop_attributes(trainer: Any) -> None:
    """Raise UsageError if the training loop, which has started, lacks an attribute that is saved."""
    for name in loop_class().ATTRIBUTES:
        if not hasattr(trainer, name):
            raise unsupported_release("transformers", f"it has no Trainer.{name}")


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
    if trainer.is_fsdp_enabled and not getattr(trainer.accelerator, "is_fsdp2", False):
        raise UsageError(
            "FSDP version 1 is not supported: its flat parameters do not describe their sharding.",
            hint='Set fsdp_config={"version": 2}, or fsdp_version: 2 in the Accelerate configuration.',
        )
