"""Open the newest complete step of a MindSpore or MindFormers checkpoint directory for `baftd import`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from baftd.convert.importer import ImportPlan
from baftd.convert.mindspore.importer import OpenCheckpoint, build_shards, opened_checkpoints
from baftd.convert.mindspore.iteration import open_iteration
from baftd.convert.mindspore.steps import SavedStep, default_strategy, list_steps, read_updates
from baftd.convert.mindspore.strategy_files import StrategyFiles, find_strategy
from baftd.convert.mindspore.trained_steps import read_progress
from baftd.convert.unsupported import LOAD_IN_SCRIPT
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.formats.mindformers import is_never_saved

__all__ = ["ImportSource", "open_source"]

_MAX_LISTED = 8
_NO_RANDOM_STATE = "Random number generators are not restored: the files do not contain their state."
_SELECT_HINT = "Select one with --name, e.g. --name '*-5_100.ckpt' or --name iteration_00000500."


@dataclass(frozen=True)
class ImportSource(ImportPlan):
    """The plan for a validated step, with the open files that its shards read."""

    files: Sequence[OpenCheckpoint]


@contextmanager
def open_source(
    location: Path,
    *,
    pattern: str,
    step: int | None,
    strategy: Path | None,
    check_step: Callable[[int], None],
    progress: Callable[[int, int], None],
) -> Iterator[ImportSource]:
    """Open the newest step at `location` whose files are all present and valid.

    Args:
        location: A checkpoint file or directory, or a MindFormers output directory.
        pattern: The names of the files or `iteration_*` directories to consider.
        step: The number of batches already trained, to override what the files record.
        strategy: The strategy files. Defaults to the `strategy` directory of `location`.
        check_step: Called with the step number before CRCs are verified. It may raise to refuse the import.
        progress: Called with the number of files verified and the total.

    Raises:
        UsageError: The arguments do not identify a step, or a file cannot be read.
        FormatError: No step is complete.
        VerificationFailed: The only step has a wrong CRC.
        LayoutError: The step does not match the strategy.
    """
    steps = list_steps(location, pattern)
    if step is not None and len(steps) > 1:
        raise UsageError(
            f"{location} has {len(steps)} steps, and --step does not select one: it overrides the step number.",
            hint=_SELECT_HINT,
        )
    strategy_path = strategy or (default_strategy(location) if any(saved.files for saved in steps) else None)
    strategy_files = None if strategy_path is None else find_strategy(strategy_path, "--strategy")
    skipped = []
    for saved in steps:
        if saved.problem:
            skipped.append(f"Skipped {saved.label}: {saved.problem}")
            continue
        with ExitStack() as stack:
            try:
                source = (_open_files if saved.files else _open_iteration)(stack, saved, step, strategy_files)
                check_step(source.step)
                for number, file in enumerate(source.files):
                    progress(number, len(source.files))
                    file.check()
            except VerificationFailed as error:
                if len(steps) == 1:
                    raise
                skipped.append(f"Skipped {saved.label}: {error.message}")
                continue
            selection = [f"Selected {saved.label}, the newest complete step."] if len(steps) > 1 else []
            notes = [*selection, *_shortened(skipped), *_further_runs(saved), *source.notes]
            yield replace(source, notes=notes)
            return
    raise FormatError(
        " ".join([f"{location} has no complete step.", *_shortened(skipped)]),
        hint="To see why a step cannot be imported, or to import an unconfirmed one, select it with --name.",
    )


def _further_runs(saved: SavedStep) -> list[str]:
    """Return a note if an earlier run got further. File names cannot tell, since they start over in each run."""
    furthest = max(saved.earlier_runs, key=read_updates, default=None)
    if furthest is None or read_updates(furthest) <= read_updates(saved.label):
        return []
    return [f"{furthest} has a higher step, but belongs to an earlier run."]


def _shortened(skipped: list[str]) -> list[str]:
    more = len(skipped) - _MAX_LISTED
    return skipped if more <= 0 else [*skipped[:_MAX_LISTED], f"Skipped {more} more."]


def _open_files(stack: ExitStack, saved: SavedStep, step: int | None, strategy: StrategyFiles | None) -> ImportSource:
    """Open a step that has one file per rank."""
    files = stack.enter_context(opened_checkpoints(saved.files))
    if saved.previous:
        _check_truncation(files, saved.previous)
    trained = read_progress(files, step)
    cuts, unsaved = None, []
    if strategy is not None:
        parts = {rank: {one.name: one.shape for one in file.file.parameters} for rank, file in enumerate(files)}
        unsaved = sorted(filter(is_never_saved, strategy.names.difference(*parts.values())))
        cuts = strategy.cuts(world=len(files), part_shapes=parts, leave_out=unsaved)
    shards, skipped = build_shards(files, cuts, trained.epoch_and_batch)
    notes = [f"{_NO_RANDOM_STATE} {trained.note}"]
    if skipped:
        notes.append(f"Skipped entries that are not parameters of the job: {', '.join(skipped[:_MAX_LISTED])}.")
    if unsaved:
        more = f" and {len(unsaved) - _MAX_LISTED} more" if len(unsaved) > _MAX_LISTED else ""
        notes.append(f"MindFormers does not save these parameters: {', '.join(unsaved[:_MAX_LISTED])}{more}.")
    if strategy is None:
        notes.append("Without strategy files (--strategy), each parameter is treated as local to its rank.")
        if not saved.previous and any(file.file.crc is None for file in files):
            notes.append(
                "The files could not be checked for truncation: they have no CRC, and there are no strategy files."
            )
        if len(files) == 1 and not files[0].file.is_marked:
            notes.append(
                f"MindSpore does not appear to have written {files[0].path}, but it was imported for a MindSpore job. "
                f"A PyTorch or JAX job cannot resume it, so remove such a job with `baftd rm`. {LOAD_IN_SCRIPT}"
            )
    return ImportSource(shards, trained.step, trained.updates, notes, files)


def _check_truncation(files: Sequence[OpenCheckpoint], previous: Sequence[Path]) -> None:
    """Raise `FormatError` if a .ckpt file ends early. Without a CRC, one that ends between records looks valid."""
    for file, path in zip(files, previous, strict=True):
        if file.file.crc is not None or path.suffix != ".ckpt":
            continue
        try:
            with opened_checkpoints([path]) as (older,):
                expected = list(older.parameters)
        except FormatError:
            continue  # a damaged older file says nothing about this one
        present = list(file.parameters)
        if len(present) < len(expected) and present == expected[: len(present)]:
            missing = expected[len(present)]
            raise FormatError(f"{file.path} is truncated: it has no parameter {missing!r}, but {path.name} does.")


def _open_iteration(
    stack: ExitStack, saved: SavedStep, step: int | None, strategy: StrategyFiles | None
) -> ImportSource:
    """Open an `iteration_*` directory."""
    iteration = stack.enter_context(open_iteration(saved.label))
    common, origin = iteration.common, "--step"
    if step is None:
        step, origin = common.step, "common.json"
    if step is None:
        raise UsageError(
            f"{saved.label / 'common.json'} does not record the step.",
            hint="Pass the number of batches already trained with --step.",
        )
    notes = [f"{_NO_RANDOM_STATE} The data resumes after batch {step}, according to {origin}."]
    if not iteration.has_optimizer:
        notes.append("The step has no optimizer files: the optimizer starts from its initial state.")
    if strategy is not None:
        notes.append("--strategy is not used: an iteration directory describes its own sharding.")
    updates = step if common.global_step is None else common.global_step
    return ImportSource(iteration.shards, step, updates, notes, iteration.files)
