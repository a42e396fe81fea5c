"""Determine how far the run that wrote a MindSpore checkpoint had trained.

The optimizer's `global_step` counts updates. It falls behind the number of batches when loss scaling skips an update
or gradients are accumulated, so `step_num` and the file name are better sources for the data position.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from baftd.errors import FormatError, UsageError
from baftd.limits import LARGEST

if TYPE_CHECKING:
    from baftd.convert.mindspore.importer import OpenCheckpoint

__all__ = ["TrainingProgress", "common_counters", "read_progress"]

_COUNTERS = ("global_step", "state_step", "step_t", "step_num", "epoch_num")
_FILE_NAME = re.compile(r".*-([1-9][0-9]{0,8})_([1-9][0-9]{0,8})(?:_breakpoint)?")
"""`ModelCheckpoint` names its files <prefix>-<epoch>_<batch in the epoch>, both counted from 1."""
_MIXED_HINT = "The job may have stopped while saving. Select a step that every rank has, e.g. --name '*-5_100.ckpt'."


@dataclass(frozen=True)
class TrainingProgress:
    """The step to import a checkpoint as, and where that number came from."""

    step: int
    updates: int
    note: str
    epoch_and_batch: tuple[int, int] | None = None
    """From the file name. Only the trainer knows the epoch length that turns it into a position."""


def read_progress(files: Sequence[OpenCheckpoint], step: int | None) -> TrainingProgress:
    """Check that all ranks saved the same step, and return it. `step` is the value of --step, if given.

    Raises:
        FormatError: The ranks disagree.
        UsageError: The files record no usable step and `step` is None.
    """
    counters = common_counters(files)
    named = _common_file_position(files)
    updates, batches = counters.get("global_step"), counters.get("step_num")
    if updates is not None and not 0 <= updates <= LARGEST:
        updates = None
    deferred = None
    # step_num and file names start over in each Model.train call; they are totals only if they cover all updates.
    if step is not None:
        source = "--step"
    elif batches is not None and (updates or 0) <= batches <= LARGEST:
        step, source = batches, "step_num"
    elif named is not None and named[0] == 1 and named[1] >= (updates or 0):
        step, source = named[1], "the file name"
    elif updates is not None:
        step, deferred = updates, named
        source = "global_step, which counts optimizer updates"
        if batches is not None:
            source += f" (step_num is {batches} and was ignored)"
        if named is not None:
            source += f". The trainer will compare it with the file name (epoch {named[0]}, batch {named[1]})"
        source += ". If the run skipped updates or accumulated gradients, pass the number of batches with --step"
    else:
        raise UsageError(
            f"{files[0].path} has no valid step_num or global_step.",
            hint="Pass the number of batches already trained with --step.",
        )
    note = f"The data resumes after batch {step}, according to {source}."
    return TrainingProgress(step, step if updates is None else updates, note, deferred)


def common_counters(files: Sequence[OpenCheckpoint]) -> dict[str, int]:
    """Return the step counters by name, or raise `FormatError` if they differ. Ranks may lack redundant ones."""
    first: dict[str, tuple[int, OpenCheckpoint]] = {}
    for file in files:
        for name in file.parameters:
            if name.rpartition(".")[2] not in _COUNTERS or (value := file.read_integer(name)) is None:
                continue
            expected, other = first.setdefault(name, (value, file))
            if value != expected:
                raise FormatError(
                    f"the ranks saved different steps: {name} is {expected} in {other.path} "
                    f"and {value} in {file.path}.",
                    hint=_MIXED_HINT,
                )
    return {name: value for name, (value, _) in first.items()}


def _common_file_position(files: Sequence[OpenCheckpoint]) -> tuple[int, int] | None:
    """Return the epoch and batch in the file names, if every name follows the `ModelCheckpoint` pattern."""
    positions = []
    for file in files:
        if not (match := _FILE_NAME.fullmatch(file.path.stem)):
            return None
        positions.append((int(match[1]), int(match[2])))
    for file, position in zip(files, positions, strict=True):
        if position != positions[0]:
            raise FormatError(
                f"the ranks saved different steps, according to the file names {files[0].path} and {file.path}.",
                hint=_MIXED_HINT,
            )
    return positions[0]
