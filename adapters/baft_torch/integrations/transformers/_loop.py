"""Start Trainer's loop at a saved position, and read the values that it keeps to itself.

Trainer derives its position in the data from `resume_from_checkpoint` before any callback runs, so this needs private
methods. The loop was one function until transformers 5.2 and has been split since 5.3. Only this module knows which.
"""

from __future__ import annotations

import inspect
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers.trainer
from transformers import Trainer

from baft_torch._util.patching import MethodHooks, patch_attribute

__all__ = ["VERSION", "Loop", "loop_class"]

Method = Callable[..., Any]

VERSION = tuple(map(int, transformers.__version__.split(".")[:2]))
"""The major and minor version of transformers."""

_RESULTS = ("grad_norm", "learning_rate")


class Loop(ABC):
    """One execution of `Trainer._inner_training_loop`.

    `prepare(loader)` is called once the model and optimizer are ready and Trainer has loaded its own checkpoint.
    """

    METHODS: tuple[tuple[str, ...], ...]
    """The methods that this class relies on: each name, followed by parameter names."""
    ATTRIBUTES: tuple[str, ...] = ()
    """The attributes that the trainer must have when `prepare` is called."""

    def __init__(self, trainer: Any, hooks: MethodHooks, prepare: Callable[[Any], None]) -> None:
        self.steps_per_epoch = 0
        self.epoch = self.steps = 0
        """The first epoch to enter, and the steps to skip in it. They are Trainer's own choice until `seek()`."""
        self._trainer = trainer
        self._hooks = hooks
        self._prepare = prepare

    @abstractmethod
    def run(self, original: Method, batch_size: int | None, **kwargs: Any) -> Any:
        """Call `original`, which is the trainer's `_inner_training_loop`."""

    @abstractmethod
    def running_loss(self) -> torch.Tensor:
        """Return the tensor in which the loop sums the loss between two log entries."""

    @abstractmethod
    def results(self) -> dict[str, Any]:
        """Return the `grad_norm` and `learning_rate` of the last step, if there was one."""

    def seek(self, epoch: int, steps: int, reopen: Callable[[Method], Any]) -> None:
        """Start after `steps` steps of `epoch`. Call this from `prepare`.

        If `steps` is not 0, the epoch's batches come from `reopen(skip)`, where `skip(loader, count)` is Trainer's
        function for skipping batches.
        """
        self.epoch, self.steps = epoch, steps
        self._hooks.wrap(self._trainer, "_load_rng_state", _ignore)
        if hasattr(Trainer, "get_resumed_dataloader"):
            self._hooks.wrap(self._trainer, "get_resumed_dataloader", lambda skip, *_: reopen(skip))
            return
        skip = transformers.trainer.skip_first_batches

        def reopen_once(*_: Any) -> Any:
            undo()
            return reopen(skip)

        if steps:
            undo = patch_attribute(transformers.trainer, "skip_first_batches", reopen_once)
            self._hooks.callback(undo)


@dataclass
class _FirstEpoch:
    """The start of Trainer's `range()` of epochs. Trainer asks for it before it creates the optimizer to load into."""

    loop: Loop

    def __index__(self) -> int:
        return self.loop.epoch

    def __str__(self) -> str:
        return str(self.loop.epoch)


class _SplitLoop(Loop):
    """The loop of transformers 5.3 and later."""

    METHODS = (
        ("_init_training_state", "max_steps", "num_update_steps_per_epoch"),
        ("_run_epoch", "resume_from_checkpoint", "epochs_trained", "steps_trained_in_current_epoch"),
        ("_get_grad_norm",),
        ("_get_learning_rate",),
    )
    ATTRIBUTES = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos")

    def run(self, original: Method, batch_size: int | None, **kwargs: Any) -> Any:
        self._results: dict[str, Any] = {}
        self._hooks.wrap(self._trainer, "_init_training_state", self._init_training_state)
        self._hooks.wrap(self._trainer, "_run_epoch", self._run_epoch)
        for name in _RESULTS:
            self._hooks.wrap(self._trainer, f"_get_{name}", partial(self._keep_result, name))
        self._hooks.wrap(self._trainer.callback_handler, "on_train_begin", self._on_train_begin)
        return original(batch_size, **kwargs)

    def running_loss(self) -> torch.Tensor:
        loss: torch.Tensor = self._trainer._tr_loss
        return loss

    def results(self) -> dict[str, Any]:
        return self._results

    def _keep_result(self, name: str, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._results[name] = original(*args, **kwargs)
        return self._results[name]

    def _init_training_state(
        self, original: Method, max_steps: int, num_update_steps_per_epoch: int, *args: Any, **kwargs: Any
    ) -> tuple[_FirstEpoch, int]:
        self.steps_per_epoch = num_update_steps_per_epoch
        self.epoch, batches = original(max_steps, num_update_steps_per_epoch, *args, **kwargs)
        self.steps = batches // self._trainer.args.gradient_accumulation_steps
        return _FirstEpoch(self), batches

    def _on_train_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        if self.steps_per_epoch:
            self._prepare(self._trainer.callback_handler.train_dataloader)
        return original(*args, **kwargs)

    def _run_epoch(self, original: Method, **kwargs: Any) -> Any:
        kwargs["epochs_trained"] = self.epoch
        kwargs["steps_trained_in_current_epoch"] = self.steps * self._trainer.args.gradient_accumulation_steps
        if self.steps and kwargs["resume_from_checkpoint"] is None:
            # Trainer skips batches only if it has a checkpoint, from which it reads nothing but the RNG state.
            kwargs["resume_from_checkpoint"] = "baftd"
        return original(**kwargs)


class _SingleLoop(Loop):
    """The loop of transformers 4.57 to 5.2, whose position and running loss are local variables.

    It computes the position as `divmod(state.global_step, steps per epoch)`, and only if it has a checkpoint. It
    therefore always gets one, and sees a step that encodes the position until `on_train_begin`.
    """

    METHODS = (("set_initial_training_values",), ("_load_callback_state",))

    def run(self, original: Method, batch_size: int | None, **kwargs: Any) -> Any:
        trainer, hooks = self._trainer, self._hooks
        self._state: Any = None
        self._startup = hooks.enter_context(MethodHooks())
        hooks.wrap(trainer, "set_initial_training_values", self._set_initial_training_values)
        hooks.wrap(trainer, "_load_callback_state", self._load_callback_state)
        hooks.wrap(trainer.callback_handler, "on_train_begin", self._on_train_begin)
        if kwargs.get("resume_from_checkpoint") is None:
            kwargs["resume_from_checkpoint"] = self._create_placeholder()
        return original(batch_size, **kwargs)

    def running_loss(self) -> torch.Tensor:
        loss: torch.Tensor = _loop_variables()["tr_loss"]
        return loss

    def results(self) -> dict[str, Any]:
        variables = _loop_variables()
        return {name: variables[name] for name in _RESULTS}

    def _create_placeholder(self) -> str:
        """Return a checkpoint from which Trainer loads nothing."""
        trainer, startup = self._trainer, self._startup
        directory = startup.enter_context(tempfile.TemporaryDirectory(prefix="baftd-"))

        def keep_state(*_: Any) -> None:  # the last call before Trainer replaces its state with the checkpoint's
            self._state = state = trainer.state
            intervals = {name: getattr(trainer.args, name) for name in ("logging_steps", "eval_steps", "save_steps")}
            saved = type(state)(train_batch_size=state.train_batch_size, **intervals)
            saved.save_to_json(Path(directory, transformers.trainer.TRAINER_STATE_NAME))

        startup.wrap(trainer, "_load_from_checkpoint", _ignore)
        startup.wrap(trainer, "_load_optimizer_and_scheduler", lambda original, _: original(None))
        startup.wrap(trainer, "_load_scaler", keep_state)
        startup.callback(patch_attribute(transformers.trainer, "deepspeed_load_checkpoint", _ignore))
        self._hooks.wrap(trainer, "_load_rng_state", _ignore)
        return directory

    def _set_initial_training_values(self, original: Method, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        epochs, self.steps_per_epoch, *others = original(*args, **kwargs)
        return epochs, self.steps_per_epoch + 1, *others  # the end of an epoch is not the start of the next

    def _load_callback_state(self, original: Method) -> None:
        trainer = self._trainer
        self._startup.close()
        if self._state is None:
            original()
        else:
            trainer.state = self._state
        if not (variables := _loop_variables()):
            return
        trainer.state.max_steps, trainer.state.num_train_epochs = variables["max_steps"], variables["num_train_epochs"]
        self.epoch, steps = divmod(trainer.state.global_step, self.steps_per_epoch)
        self.steps = 0 if trainer.args.ignore_data_skip else steps
        self._prepare(variables["train_dataloader"])
        self._startup.callback(setattr, trainer.args, "ignore_data_skip", trainer.args.ignore_data_skip)
        self._startup.callback(self._set_step, trainer.state.global_step)
        trainer.args.ignore_data_skip = False
        trainer.state.global_step = self.epoch * (self.steps_per_epoch + 1) + self.steps

    def _set_step(self, step: int) -> None:
        self._trainer.state.global_step = self._trainer._globalstep_last_logged = step

    def _on_train_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._startup.close()
        return original(*args, **kwargs)


def loop_class() -> type[Loop]:
    """Return the class for the installed transformers."""
    return _SplitLoop if VERSION > (5, 3) or hasattr(Trainer, "_run_epoch") else _SingleLoop


def _loop_variables() -> dict[str, Any]:
    """Return the local variables of the calling `Trainer._inner_training_loop`, or nothing if it was replaced."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "_inner_training_loop" and frame.f_globals is vars(transformers.trainer):
            return dict(frame.f_locals)
        frame = frame.f_back
    return {}


def _ignore(*_: Any, **__: Any) -> None:
    pass
