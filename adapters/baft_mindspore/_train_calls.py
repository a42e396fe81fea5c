"""Work out where each `Model.train` call of a job resumes, and refuse a script whose own resume would undercount."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from baft_mindspore._state.data import DataPosition
from baftd.errors import UsageError
from baftd.telemetry import Logger

__all__ = ["Position", "ScriptState", "TrainCalls"]

_SAMPLED_WEIGHTS = 8


@dataclass(frozen=True)
class ScriptState:
    """What the script had built when it first called `train()`, before baftd loaded anything."""

    updates: int
    """The optimizers' step counters."""
    weights: int
    """A checksum of the smallest trained weights."""

    @classmethod
    def read(cls, updates: int, weights: Sequence[Any]) -> ScriptState:
        """Sample the state, given the parameters that an optimizer updates."""
        checksum = 0
        for parameter in sorted(weights, key=lambda one: int(one.nbytes))[:_SAMPLED_WEIGHTS]:
            checksum = zlib.crc32(parameter.get_bytes(), checksum)
        return cls(updates, checksum)


@dataclass(frozen=True)
class Position:
    """How much of one call is already trained. Steps count from the start of the call, like `cur_step_num`."""

    start: int
    """The dataset's `init_step` at the start of the call."""
    initial_epoch: int
    """The call's `initial_epoch` in an uninterrupted run."""
    offset: int
    """Steps of that epoch that `start` skips."""
    length: int
    done: int
    drift: int
    """The part of `done` and `length` that is due to epochs whose length differed from the dataset's size."""


class TrainCalls:
    """Divides a job's trained batches among its `train()` calls, in the order in which the script makes them.

    Args:
        data: The job's position.
        script: The script's own state.
        log: Receives the warnings.
        keep_epochs: Accept any change in the number of epochs.
        single: True if the job ends with its first call.
    """

    def __init__(
        self, data: DataPosition, script: ScriptState, log: Logger, *, keep_epochs: bool, single: bool
    ) -> None:
        self._data = data
        self._script = script
        self._log = log
        self._keep_epochs = keep_epochs
        self._single = single
        self._count = 0
        """Number of calls so far, including those skipped because an earlier run completed them."""
        self._begin = self._end = 0
        """The job's batch count at the start and at the planned end of the current call."""

    def place(self, epochs: int, initial_epoch: int, dataset: Any, steps: int, *, sinks: bool, loops: bool) -> Position:
        """Return the position of the next call.

        Args:
            epochs: The `epoch` argument.
            initial_epoch: The `initial_epoch` argument.
            dataset: The call's dataset.
            steps: Steps per epoch, which is `sink_size` in sink mode.
            sinks: True in sink mode.
            loops: True if one launch runs a whole sink.

        Raises:
            UsageError: The script resumed by itself and asks for the remaining epochs.
        """
        data, start = self._data, int(dataset.get_init_step())
        if not self._count:
            data.resolve_import(steps)
            self._check_request(epochs, initial_epoch, start, steps)
            start = data.pin_origin("init_step", start)
            initial_epoch = data.pin_origin("initial_epoch", initial_epoch)
        elif data.trained < self._end or data.drift(self._begin):
            data.stopped[str(self._count - 1)] = data.trained - self._begin
            self._end = data.trained
        if sinks:
            start -= start % steps  # as MindSpore does
        offset = start % steps
        length = data.stopped.get(str(self._count), max(0, (epochs - initial_epoch) * steps - offset))
        drift = 0
        if not sinks and str(self._count) not in data.stopped:
            data.locate(dataset, start, self._end, epochs)
            drift = data.drift(self._end)
        self._count += 1
        self._begin, self._end = self._end, self._end + length
        done = data.trained - self._begin
        if loops and done < length and (repeated := done % steps):
            note = (
                f"the checkpoint is {repeated} steps into a sink of {steps}, and a launch runs a whole sink, so those "
                "batches are trained again. To avoid that, use the sink_size that the checkpoint was saved with"
            )
            self._log.warning("data_position", batch=data.trained - repeated, note=note)
            data.trained, done = data.trained - repeated, done - repeated
        return Position(start, initial_epoch, offset, length + drift, done, drift)

    def _check_request(self, epochs: int, initial_epoch: int, start: int, steps: int) -> None:
        """Raise UsageError if `epochs` may count from a file that the script loaded instead of from the job's start."""
        data, script = self._data, self._script
        first = data.first_call
        data.first_call = asdict(script) | first | {"epochs": epochs, "steps": epochs * steps}
        if not data.trained or self._keep_epochs or initial_epoch != data.origin.get("initial_epoch", initial_epoch):
            return
        planned = (epochs - initial_epoch) * steps
        if not first:  # imported, resharded, or saved by baftd 0.2
            has_reloaded = self._single and script.updates > 0 and data.trained > planned
        elif script.updates > first["updates"]:
            has_reloaded = data.trained >= planned or (epochs != first["epochs"] and epochs * steps != first["steps"])
        else:  # a file without optimizer state
            is_shorter = epochs < first["epochs"] and epochs * steps < first["steps"]
            has_reloaded = is_shorter and script.weights != first["weights"]
        if has_reloaded:
            data.first_call = first
            earlier = f" instead of {first['epochs']}" if first and epochs != first["epochs"] else ""
            raise UsageError(
                f"the script starts from other weights than the job's first run, as if it had loaded its own "
                f"checkpoint, and asks for {epochs} epochs{earlier}. baftd counts epochs from the start of the job, "
                f"so it would train {max(0, planned - data.trained)} more steps instead of {planned}.",
                hint="Remove the script's own resume, or pass the total: train(total, ..., initial_epoch=finished). "
                f"To continue from the script's file, use a new job name. If {epochs} is the total, pass "
                "keep='epochs' to BaftCallback, or set BAFT_AUTO_ATTACH_BY_ORDER=1 with --auto-attach.",
            )
        if first and script.updates > first["updates"] and start == data.origin.get("init_step", start):
            note = (
                "the script loaded a checkpoint of its own, which baftd's replaces. Callbacks count epochs and steps "
                "from the start of the job, so an offset that the script adds to them, as in file names, is too "
                "large. Remove the script's own resume"
            )
            self._log.warning("own_resume", note=note)
