"""Isolate the uses of MindFormers internals. Each one raises UsageError if the installed version lacks it.

MindFormers creates callbacks before its `Model` and gives them neither the model nor the configuration.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import mindformers
from mindformers.core.callback import callback as monitors
from mindformers.trainer import base_trainer
from mindspore import Model, Parameter
from mindspore.train import ModelCheckpoint

from baftd.errors import UsageError
from baftd.releases import SUPPORTED

__all__ = [
    "PROCESS_COUNTERS",
    "Training",
    "check_monitors",
    "find_training",
    "install_model_class",
    "leave_initialization_to_compiler",
    "load_path",
    "reset_intervals",
    "set_initial_step",
    "trainer_config",
    "unregister_initial_loss_scale",
]

CounterTable = Mapping[tuple[type, ...], Sequence[str]]
"""Attribute names by callback class."""

_INTERVAL_STARTS: CounterTable = {
    (ModelCheckpoint,): ("_last_triggered_step",),
    (monitors.MFLossMonitor,): ("last_print_time",),
    (monitors.TrainingStateMonitor,): ("last_print_time", "sr_last_print_time"),
    (monitors.StressTestModelMonitor,): ("last_checked_step",),
}
"""Attributes that hold the `cur_step_num` at which a monitor last acted."""
_INITIAL_STEPS: CounterTable = {
    (monitors.CheckpointMonitor,): ("_append_step_num",),
    (monitors.MFLossMonitor, monitors.TrainingStateMonitor, monitors.SDCMonitor): ("initial_step",),
}
"""Attributes that a monitor adds to `cur_step_num` to get the step number."""
_OPTIONAL = ("sr_last_print_time",)
"""Attributes that exist only if their feature is configured."""

PROCESS_COUNTERS = ("dump_step",)
"""Counters of the monitors that must not be restored: `dump_step` indexes the files that this process dumped."""


def install_model_class(model_class: type) -> None:
    """Make the trainer create its `Model` from `model_class`, a subclass."""
    current = getattr(base_trainer, "Model", None)
    if current not in (Model, model_class):
        raise _unsupported(f"mindformers.trainer.base_trainer.Model is {current!r}, not mindspore.Model")
    base_trainer.Model = model_class


class Training(NamedTuple):
    """What a running `training_process` has built so far."""

    config: Any
    callbacks: list[Any]
    model: Any
    trainer: Any


def find_training() -> Training | None:
    """Return the training that is calling, if there is one."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "training_process":
            trainer = frame.f_locals.get("self")
            if isinstance(trainer, base_trainer.BaseTrainer):
                given = frame.f_locals.get("callbacks")
                callbacks = given if isinstance(given, list) else []
                return Training(trainer.config, callbacks, frame.f_locals.get("model"), trainer)
        frame = frame.f_back
    return None


def trainer_config() -> Any:
    """Return the resolved configuration of the trainer that is calling."""
    training = find_training()
    if training is None:
        raise _unsupported("Model.train was not called by BaseTrainer.training_process")
    return _check_config(training.config)


def load_path(config: Any) -> Any:
    """Return the checkpoint that MindFormers loads, if any. Release 1.8 has no `checkpoint` section."""
    return (config.checkpoint or {}).get("load_path", config.load_checkpoint)


def leave_initialization_to_compiler(trainer: Any) -> None:
    """Keep a trainer that expected to load a checkpoint from initializing the whole model before it is sharded."""
    trainer.network_delay_inited = trainer.optimizer_delay_inited = False


def unregister_initial_loss_scale(network: Any) -> None:
    """Give `network` the same parameters whether or not MindFormers resumed from its own checkpoint.

    MindFormers passes the saved loss scale to the update cell as a Parameter, which the cell then registers. Only the
    constructor of the train-step cell reads it; the current scale is in `scale_sense`.
    """
    manager = getattr(network, "loss_scaling_manager", None)
    if manager is not None and isinstance(value := getattr(manager, "loss_scale_value", None), Parameter):
        del manager.loss_scale_value
        manager.loss_scale_value = float(value)


def check_monitors(callbacks: Sequence[Any]) -> None:
    """Raise UsageError if a monitor lacks an attribute that a resume must set."""
    for callback, name in (*_attributes(callbacks, _INTERVAL_STARTS), *_attributes(callbacks, _INITIAL_STEPS)):
        if not hasattr(callback, name) and name not in _OPTIONAL:
            raise _unsupported(f"{type(callback).__name__} has no attribute {name}")


def set_initial_step(callbacks: Sequence[Any], step: int) -> None:
    """Make the monitors report `cur_step_num + step` as the step number."""
    for callback, name in _attributes(callbacks, _INITIAL_STEPS):
        setattr(callback, name, step)


def reset_intervals(callbacks: Sequence[Any], cur_step_num: int) -> None:
    """Make the monitors count their saving and logging intervals from `cur_step_num`."""
    for callback, name in _attributes(callbacks, _INTERVAL_STARTS):
        setattr(callback, name, cur_step_num)


def _attributes(callbacks: Sequence[Any], table: CounterTable) -> Iterable[tuple[Any, str]]:
    for classes, names in table.items():
        yield from ((callback, name) for callback in callbacks if isinstance(callback, classes) for name in names)


def _check_config(config: Any) -> Any:
    for name in ("initial_step", "initial_epoch", "global_batch_size"):
        if config.runner_config.get(name) is None:
            raise _unsupported(f"the trainer did not set runner_config.{name}")
    return config


def _unsupported(reason: str) -> UsageError:
    return UsageError(
        f"BaftCheckpoint cannot attach to MindFormers {mindformers.__version__}: {reason}.",
        hint=f"Use a MindFormers release from {' to '.join(SUPPORTED['mindformers'])}, with its stock trainer.",
    )
