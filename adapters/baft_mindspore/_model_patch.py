"""Patch a `Model` so that its training loop starts at the job's position, in sink and non-sink mode."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Protocol

import mindspore as ms

from baft_client.adapter._private_names import DATA_SINKING
from baft_client.adapter.release_checks import check_features
from baft_mindspore._layout.parallel import GRAPH_PARALLEL, parallel_of
from baft_mindspore._state.compiled import build_model
from baft_mindspore._util.framework import disable_dataset_warmup, has_device_queue
from baftd.errors import UsageError

__all__ = [
    "PATCHED_METHODS",
    "find_training_model",
    "launches_whole_sinks",
    "patch_model",
    "start_inside_sink",
    "suggest_sink_size",
]

PATCHED_METHODS = ("_train_process", "_train_dataset_sink_process")
_MAX_SUGGESTED_SINK = 16


class _Resumer(Protocol):
    """The part of `BaftCallback` that a patched training loop calls."""

    @property
    def ckpt(self) -> object: ...
    def begin_run(self, params: Any) -> None: ...
    def say_sinks(self, steps: int, *, epochs: int, batches: int) -> None: ...
    def place(self, epochs: int, params: Any, dataset: Any, initial_epoch: int, steps: int, *, sinks: bool) -> int: ...
    def nothing_left(self) -> None: ...


def find_training_model() -> Any:
    """Return the `Model` that is entering its callbacks and has yet to choose its training loop, or None."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "_train" and isinstance(model := frame.f_locals.get("self"), ms.Model):
            return model
        frame = frame.f_back
    return None


def patch_model(model: Any, callback: _Resumer) -> None:
    """Make `model` resume before it creates the data iterator, whose position cannot be set later."""
    for name in PATCHED_METHODS:
        process = getattr(model, name, None)
        if process is None:
            raise UsageError(f"invalid model: expected a mindspore.train.Model, got {type(model).__name__}.")
        setattr(model, name, _wrap(model, process, callback, sinks=name != "_train_process"))
    disable_dataset_warmup(model)


def launches_whole_sinks() -> bool:
    """Return True if sink mode calls the callbacks once per sink. In PYNATIVE mode it calls them at every step."""
    return bool(ms.get_context("mode") == ms.GRAPH_MODE)


def suggest_sink_size(steps: int) -> int:
    """Return a smaller sink size that divides `steps`."""
    return max(size for size in range(1, min(steps - 1, _MAX_SUGGESTED_SINK) + 1) if not steps % size)


class _ExactStep(int):
    """An `init_step` that `DatasetHelper` does not round down to a whole sink."""

    def __mod__(self, other: int) -> int:
        return 0


def start_inside_sink(dataset: Any, params: Any, skipped: int) -> Callable[[], None]:
    """Make a PYNATIVE sink loop start `skipped` steps into its first sink. Call the result at the first step."""
    position = int(dataset.get_init_step())
    dataset.set_init_step(_ExactStep(position))

    def shorten_sink() -> None:
        if int(dataset.get_init_step()) != position:
            raise UsageError(
                f"cannot resume at batch {position}: MindSpore {ms.__version__} moved the data to a whole sink.",
                hint="Resume with dataset_sink_mode=False, or with sink_size=1.",
            )
        params.dataset_helper.iter.index += skipped

    return shorten_sink


def _wrap(model: Any, process: Callable[..., None], callback: _Resumer, *, sinks: bool) -> Callable[..., None]:
    def resuming_process(
        epoch: int, train_dataset: Any, list_callback: Any = None, cb_params: Any = None, *rest: Any
    ) -> None:
        if callback not in cb_params.list_callback:
            process(epoch, train_dataset, list_callback, cb_params, *rest)
            return
        if sinks:
            check_features(DATA_SINKING)
        epoch_index = 1 if sinks else 0  # index of initial_epoch, which follows sink_size
        args = [*rest, *([-1, 0] if sinks else [0])[len(rest) :]]
        if parallel_of(cb_params.train_network).mode in GRAPH_PARALLEL and not has_device_queue(train_dataset):
            # The network is sharded, and its parameters get their shapes, only when it is compiled.
            build_model(model, train_dataset, sink_size=args[0] if sinks else -1, epoch=epoch, sink_mode=sinks)
        callback.begin_run(cb_params)
        order = list_callback._callbacks
        if callback.ckpt is None:
            order.remove(callback)
            process(epoch, train_dataset, list_callback, cb_params, *rest)
            return
        order.sort(key=lambda one: one is callback)
        steps = batches = int(train_dataset.get_dataset_size())
        if sinks and args[0] > 0:
            steps = args[0]  # sink_size then defines the epoch length, regardless of the dataset's size
        if sinks and steps > 1 and launches_whole_sinks():
            callback.say_sinks(steps, epochs=epoch, batches=batches)
        args[epoch_index] = callback.place(epoch, cb_params, train_dataset, args[epoch_index], steps, sinks=sinks)
        if args[epoch_index] < epoch:
            process(epoch, train_dataset, list_callback, cb_params, *args)
        else:
            callback.nothing_left()

    return resuming_process
