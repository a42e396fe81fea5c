"""Check that the installed Lightning version and the Trainer's configuration are supported."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from typing import Any, TypeAlias

from baft_client.adapter.release_checks import check_objects, report_if_untested
from baftd.errors import UsageError
from baftd.releases import check_not_too_old, unsupported_release

__all__ = [
    "PACKAGES", "TRACKERS", "Warn", "callbacks_of_type", "check_trainer", "check_version", "is_custom", "lightning_of",
    "overrides",
]  # fmt: skip

Warn: TypeAlias = Callable[[str, str], None]
"""Logs a warning, given its event name and message."""

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_OWN_MODULES = ("lightning.", "pytorch_lightning.", "lightning_fabric.")

TRACKERS = (
    "epoch_progress",
    "epoch_loop.batch_progress",
    "epoch_loop.scheduler_progress",
    "epoch_loop.automatic_optimization.optim_progress",
    "epoch_loop.manual_optimization.optim_step_progress",
    "epoch_loop.val_loop.batch_progress",
)
"""The fit loop's progress trackers. Their paths are also their keys in Lightning's checkpoint."""

# No callback hook runs between the end of validation and the next fetch, and Lightning's own restart logic is not
# exact, so the integration depends on these private attributes.
_PRIVATE_API = {
    "fit_loop": (
        "run reset setup_data on_run_start on_advance_end on_run_end epoch_progress max_batches _can_stop_early "
        "_combined_loader _data_fetcher _last_train_dl_reload_epoch _load_combined_loader_states _restarting "
        "_should_reload_train_dl"
    ),
    "fit_loop.epoch_loop": (
        "on_run_start on_advance_end batch_progress scheduler_progress automatic_optimization.optim_progress "
        "manual_optimization.optim_step_progress _batches_that_stepped _num_ready_batches_reached "
        "_results.update_metrics"
    ),
    "fit_loop.epoch_loop.val_loop": (
        "run setup_data batch_progress _combined_loader _has_run _last_val_dl_reload_epoch _seen_batches_per_dataloader"
    ),
    "_logger_connector": "_callback_metrics _first_loop_iter _logged_metrics _progress_bar_metrics",
    "_checkpoint_connector": "restore",
}

_UNSUPPORTED_CALLBACKS = {
    "StochasticWeightAveraging": ("replaces the LR scheduler", "Use the WeightAveraging callback of Lightning 2.6."),
    "BaseFinetuning": (
        "adds parameter groups",
        "Give the optimizer all parameters up front, and change requires_grad in on_train_epoch_start.",
    ),
    "ModelPruning": ("replaces parameters", "Prune the model before fit(), or in a separate run."),
}


def lightning_of(trainer: Any) -> Any:
    """Return the Lightning package that defines `trainer`."""
    modules = [kind.__module__ for kind in type(trainer).__mro__]
    return import_module(next(name for name in PACKAGES if f"{name}.trainer.trainer" in modules))


def callbacks_of_type(trainer: Any, *names: str) -> list[Any]:
    """Return the instances of Lightning's callback classes `names`. This version of Lightning may lack a class."""
    kinds = tuple(getattr(lightning_of(trainer).callbacks, name, ()) for name in names)
    return [each for each in trainer.callbacks if isinstance(each, kinds)]


def is_custom(owner: Any, name: str) -> bool:
    """Return True if `owner` has a method `name` whose implementation is from outside Lightning."""
    method = getattr(owner, name, None)
    return callable(method) and not str(getattr(method, "__module__", "")).startswith(_OWN_MODULES)


def overrides(trainer: Any, *hooks: str) -> bool:
    """Return True if the module or a callback has its own implementation of one of `hooks`."""
    return any(is_custom(owner, hook) for owner in (trainer.lightning_module, *trainer.callbacks) for hook in hooks)


def check_version(trainer: Any) -> None:
    """Raise UsageError if Lightning is too old. A newer version is accepted if it has the attributes in use."""
    check_not_too_old("lightning", lightning_of(trainer).__version__)


def check_trainer(trainer: Any, *, has_layout: bool = False) -> None:
    """Raise UsageError if training with `trainer` could not be resumed correctly."""
    check_version(trainer)
    lightning = lightning_of(trainer)
    for path in (f"{owner}.{name}" for owner, names in _PRIVATE_API.items() for name in names.split()):
        try:
            attrgetter(path)(trainer)
        except AttributeError:
            raise unsupported_release("lightning", f"Trainer.{path} is missing", lightning.__version__) from None
    report_if_untested("lightning", lightning.__version__)
    _check_strategy(trainer.strategy, lightning.strategies)
    check_objects(*vars(trainer.strategy).values())  # among them is the state of its communication hook
    if getattr(trainer.strategy, "_model_averaging_period", None) is not None and not has_layout:
        raise UsageError(
            "BaftCallback does not support post-local SGD without a layout, because the ranks' weights differ.",
            hint='Use BaftCallback(job, layout={"model.*": "own"}).',
        )
    for name, (effect, hint) in _UNSUPPORTED_CALLBACKS.items():
        if found := callbacks_of_type(trainer, name):
            raise UsageError(
                f"BaftCallback does not support {type(found[0]).__name__}: it {effect} during training, so a restart "
                "could not load the checkpoint.",
                hint=hint,
            )
    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        raise UsageError(
            "BaftCallback does not support training_step(dataloader_iter): it cannot tell which batches were trained.",
            hint="Use training_step(batch, batch_idx).",
        )


def _check_strategy(strategy: Any, strategies: Any) -> None:
    supported = (strategies.SingleDeviceStrategy, strategies.DDPStrategy, strategies.ModelParallelStrategy)
    unsupported = (strategies.DeepSpeedStrategy, strategies.XLAStrategy, strategies.SingleDeviceXLAStrategy)
    if not isinstance(strategy, supported) or isinstance(strategy, unsupported):
        raise UsageError(
            f"BaftCallback does not support {type(strategy).__name__}.",
            hint="Use a single device or DDP. To shard the model, use ModelParallelStrategy with fully_shard().",
        )
