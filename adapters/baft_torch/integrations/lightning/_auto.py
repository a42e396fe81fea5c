"""Wrap Lightning's `Trainer.fit` for `baftd run --auto-attach`."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from torch.utils.data import Dataset

from baft_client.adapter.auto_attach.signature import digest_values, public_scalars
from baft_client.adapter.auto_attach.training import Training, is_attached_by_script
from baft_torch.integrations._auto_attach import claim_job, describe_model, describe_optimizers, script_seed
from baft_torch.integrations.lightning._callback import BaftCallback
from baft_torch.integrations.lightning._fit import FitHooks
from baft_torch.integrations.lightning._support import callbacks_of_type, check_trainer, check_version, is_custom
from baftd.errors import UsageError

__all__ = ["fit"]

_ENTRY_POINT = "Lightning Trainer.fit()"


class _AutoCallback(BaftCallback):
    """Chooses its job when the fit starts: only then do the process group, the data and the optimizers exist."""

    def __init__(self) -> None:
        self._training = Training()
        self._seed = script_seed()
        super().__init__(self._training.job)
        self._options = replace(self._options, extra=self._training.extra)

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage == "fit":  # a hook may call test()
            self._set_up(partial(self._track, trainer, pl_module), self._remove_hooks)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if self._fit is not None:
            self._set_up(partial(self._claim, self._fit, trainer, pl_module), self._remove_hooks)

    def _set_up(self, action: Callable[[], object], undo: Callable[[], object]) -> bool:
        return self._training.set_up(_ENTRY_POINT, action, undo)

    def _track(self, trainer: Any, module: Any) -> None:
        # The module's configure_callbacks() has run by now.
        others = [each for each in trainer.callbacks if each is not self]
        if _has_baft_callback(others) or is_attached_by_script(_ENTRY_POINT, [module, *others]):
            trainer.callbacks = others
            return
        check_trainer(trainer)
        for tuner in callbacks_of_type(trainer, "LearningRateFinder", "BatchSizeFinder"):
            if any(is_custom(tuner, hook) for hook in dir(tuner) if hook.startswith("on_train_")):
                raise UsageError(f"{type(tuner).__name__} tunes in the middle of training.", hint="Tune before fit().")
        self._fit = FitHooks(trainer, self.job, self._options, self._set_up)

    def _claim(self, fit: FitHooks, trainer: Any, module: Any) -> None:
        claim_job(self._training, partial(self._describe, trainer, module), trainer.strategy.root_device)
        fit.rename(self._training.job)
        fit.install()

    def on_train_batch_end(self, trainer: Any, *args: Any, **kwargs: Any) -> None:
        ends_last_epoch = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
        self._training.on_step(is_last=ends_last_epoch or trainer.global_step == trainer.max_steps)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self._training.finish()

    def _describe(self, trainer: Any, module: Any) -> dict[str, Any]:
        hyperparameters = {
            **getattr(trainer.datamodule, "hparams", {}),
            **module.hparams,
            "optimizer": describe_optimizers(trainer.optimizers),
            "torch_seed": self._seed,
            "default_root_dir": os.path.relpath(trainer.default_root_dir),
        }
        source = trainer.fit_loop._data_source.instance
        # The module's plain attributes count as data, because some are counters that an earlier fit() has changed.
        attributes = digest_values(public_scalars(module))
        datasets = [value for value in vars(module).values() if isinstance(value, Dataset)]
        return {
            **describe_model(module),
            "hyperparameters": hyperparameters,
            "limit": (trainer.max_steps, trainer.max_epochs),
            "data": [datasets if source is module else source, attributes],
        }


def fit(trainer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run one `fit()` call as a job of its own, and leave the trainer's callbacks as they were."""
    check_version(trainer)
    is_tuner_run = any(getattr(each, "_early_exit", False) for each in trainer.callbacks)
    is_dry_run = trainer.fast_dev_run or trainer.limit_train_batches == 0
    if is_tuner_run or is_dry_run or _has_baft_callback(trainer.callbacks):
        return original(*args, **kwargs)
    callback = _AutoCallback()
    trainer.callbacks = [*trainer.callbacks, callback]
    try:
        return original(*args, **kwargs)
    finally:
        trainer.callbacks = [each for each in trainer.callbacks if each is not callback]


def _has_baft_callback(callbacks: list[Any]) -> bool:
    return any(isinstance(each, BaftCallback) for each in callbacks)
