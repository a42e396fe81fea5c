"""Wrap Lightning's `Trainer.fit` for `baftd run --auto-attach`."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from torch.utils.data import Dataset

from baft_client.adapter.auto_attach.signature import digest_values, public_scalars
from baft_client.adapter.auto_attach.training import Training, is_attached_by_script, refuse
from baft_torch.integrations._auto_attach import claim_job, describe_model, describe_optimizers, script_seed
from baft_torch.integrations.lightning._callback import BaftCallback
from baft_torch.integrations.lightning._fit import FitHooks
from baft_torch.integrations.lightning._support import check_trainer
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
        # The module's configure_callbacks() has run by now.
        others = [each for each in trainer.callbacks if each is not self]
        if _has_baft_callback(others) or is_attached_by_script(_ENTRY_POINT, [pl_module, *others]):
            trainer.callbacks = others
            return
        try:
            check_trainer(trainer)
        except UsageError as error:
            trainer.callbacks = others
            refuse(_ENTRY_POINT, error)
            return
        self._fit = FitHooks(trainer, self.job, self._options)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if self._fit is not None:
            claim_job(self._training, partial(self._describe, trainer, pl_module), trainer.strategy.root_device)
            self._fit.rename(self._training.job)
            self._fit.install()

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
