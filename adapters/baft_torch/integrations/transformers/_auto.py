"""Wrap `transformers.Trainer.train` for `baftd run --auto-attach`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from transformers import Trainer

from baft_client.adapter.auto_attach.training import Training, is_attached_by_script
from baft_torch.integrations._auto_attach import claim_job, describe_model, describe_optimizers
from baft_torch.integrations.transformers._callback import BaftCallback
from baft_torch.integrations.transformers._run import Options
from baft_torch.integrations.transformers._support import check_configuration, check_trainer
from baftd.errors import UsageError

__all__ = ["train"]

_ENTRY_POINT = "transformers Trainer.train()"


class _AutoCallback(BaftCallback):
    def __init__(self, trainer: Any, training: Training) -> None:
        options = Options(extra=training.extra, replay_data=True, attach={}, resume={})
        super().__init__(trainer, training.job, options, fresh=False)
        self._training = training

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._training.on_step(is_last=state.global_step >= state.max_steps)
        super().on_step_end(args, state, control, **kwargs)

    def _set_up(self, action: Callable[[], object], undo: Callable[[], object]) -> bool:
        return self._training.set_up(_ENTRY_POINT, action, undo)

    def train_once(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a `train()` call that is already in progress, then remove the callback and its wrappers."""
        handler = self._trainer.callback_handler
        handler.add_callback(self)
        try:
            with self._hooks:
                return self._train(original, *args, **kwargs)
        finally:
            handler.callbacks = [each for each in handler.callbacks if each is not self]


def train(trainer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run one `train()` call as a job of its own, and leave the trainer as it was."""
    callbacks = trainer.callback_handler.callbacks
    if any(isinstance(each, BaftCallback) for each in callbacks):
        return original(*args, **kwargs)
    if is_attached_by_script(_ENTRY_POINT, [trainer, *callbacks]):
        return original(*args, **kwargs)
    _check_supported(trainer, trial=args[1] if len(args) > 1 else kwargs.get("trial"))

    training = Training()
    claim_job(training, partial(_describe, trainer), trainer.args.device)
    result = _AutoCallback(trainer, training).train_once(original, *args, **kwargs)
    training.finish()
    return result


def _check_supported(trainer: Any, trial: Any) -> None:
    check_trainer(trainer)
    check_configuration(trainer, trial)
    for kind in type(trainer).__mro__[: type(trainer).__mro__.index(Trainer)]:
        code = getattr(vars(kind).get("_inner_training_loop"), "__code__", None)
        if code is not None and "_inner_training_loop" not in code.co_names and not code.co_freevars:
            raise UsageError(
                f"{kind.__name__} replaces Trainer's training loop.", hint="Use baft_torch.attach() in that loop."
            )


def _describe(trainer: Any) -> dict[str, Any]:
    args, config = trainer.args, getattr(trainer.model, "config", None)
    optimizers = [] if trainer.optimizer is None else [getattr(trainer.optimizer, "optimizer", trainer.optimizer)]
    return {
        **describe_model(trainer.model),
        "hyperparameters": {
            **{name: value for name, value in vars(args).items() if not name.startswith("_")},
            "batch_size": args.train_batch_size * args.gradient_accumulation_steps * args.world_size,
            "optimizer": describe_optimizers(optimizers),
        },
        "limit": (args.max_steps, args.num_train_epochs),
        "data": [trainer.train_dataset, getattr(config, "_name_or_path", None)],
    }
