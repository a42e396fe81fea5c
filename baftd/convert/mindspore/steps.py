"""List the steps in a MindSpore or MindFormers checkpoint directory, newest first."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from baftd.convert.mindspore.importer import find_checkpoints, list_checkpoints
from baftd.convert.mindspore.iteration import has_optimizer_files
from baftd.convert.mindspore.strategy_files import read_file
from baftd.errors import FormatError, UsageError
from baftd.formats.mindformers import parse_common, parse_last_file

__all__ = ["SavedStep", "default_strategy", "list_steps"]

_ITERATION = re.compile(r"iteration_([0-9]{8,18})")
_TRACKER = "latest_checkpointed_iteration.txt"
_FILE_NAME = re.compile(
    r"(?P<prefix>.*?)(?:_rank_[0-9]+(?:_(?P<run>[0-9]{1,9}))?)?"
    r"-(?P<epoch>[0-9]{1,9})_(?P<batch>[0-9]{1,9})(?P<ending>(?:_breakpoint)?\.[a-z]+)"
)
"""A `ModelCheckpoint` file. MindFormers adds the rank to the prefix, and each rerun adds a number."""


@dataclass(frozen=True)
class SavedStep:
    """A step that may be importable.

    Attributes:
        label: The directory or a file of the step, for messages.
        files: The file of each rank. Empty for an `iteration_*` directory.
        previous: The files of the preceding step of the same run, against which truncation is detected.
        problem: Why the step must be skipped, if that is known without opening its files.
        note: A remark to print if this step is imported.
    """

    label: Path
    files: Sequence[Path] = ()
    previous: Sequence[Path] = ()
    problem: str = ""
    note: str = ""


class _FileName(NamedTuple):
    """The parts of a file name that all ranks share. Newer steps compare greater."""

    prefix: str
    run: int
    epoch: int
    batch: int
    ending: str


def list_steps(location: Path, pattern: str) -> list[SavedStep]:
    """Return the steps at `location` whose file or directory name matches `pattern`, newest first.

    Raises:
        UsageError: Nothing matches, or the order of the steps cannot be determined.
    """
    try:
        if location.is_file():
            return [SavedStep(location, [location])]
        location = _checkpoint_directory(location)
        if _ITERATION.fullmatch(location.resolve().name) or (location / "common.json").is_file():
            return [SavedStep(location)]
        iterations = [path for path in location.iterdir() if _ITERATION.fullmatch(path.name) and path.is_dir()]
        matching = [path for path in iterations if fnmatchcase(path.name, Path(pattern).name)]
        has_ranks = any(location.glob("rank_*/*.ckpt")) or any(location.glob("rank_*/*.safetensors"))
        if matching and has_ranks and pattern == "*":
            raise UsageError(
                f"{location} has both rank_<r> and iteration_* checkpoints.",
                hint="Select a format with --name 'iteration_*', --name '*.safetensors' or --name '*.ckpt'.",
            )
        if matching:
            return _iteration_steps(location, matching, selected=pattern != "*" and len(matching) == 1)
        if iterations and not has_ranks:
            raise UsageError(
                f"{location} has no iteration directory {pattern}.", hint=f"Pass e.g. --name {max(iterations).name}."
            )
        return _file_steps(location, pattern)
    except OSError as error:
        raise UsageError(f"{error.filename or location} cannot be read: {error.strerror}.") from error


def default_strategy(location: Path) -> Path | None:
    """Return the strategy directory of a checkpoint directory, if it has one. Unsharded jobs leave it empty."""
    candidates = [location / "strategy"]
    if location.resolve().name == "checkpoint":
        candidates.append(location.resolve().parent / "strategy")
    try:
        return next((path for path in candidates if path.is_dir() and any(path.iterdir())), None)
    except OSError as error:
        raise UsageError(f"{error.filename} cannot be read: {error.strerror}.") from error


def _checkpoint_directory(location: Path) -> Path:
    """Return `location/checkpoint` if `location` is a MindFormers output directory, otherwise `location`."""
    own = ("rank_*/*.ckpt", "rank_*/*.safetensors", "iteration_*", "*.ckpt", "*.safetensors")
    if (location / "checkpoint").is_dir() and not any(any(location.glob(pattern)) for pattern in own):
        return location / "checkpoint"
    return location


def _iteration_steps(location: Path, directories: Sequence[Path], *, selected: bool) -> list[SavedStep]:
    """Order `iteration_*` directories. Unless the user selected one, apply the tracker file and the health monitor."""
    if selected:
        return [SavedStep(directories[0])]
    tracker = location / _TRACKER
    # MindFormers rewrites the tracker in place, so a crash can leave it empty.
    text = read_file(tracker).strip() if tracker.exists() else b""
    finished = int(text) if text.isdigit() and len(text) <= 18 else None
    numbered = sorted(((int(path.name.removeprefix("iteration_")), path) for path in directories), reverse=True)
    steps = []
    for number, path in numbered:
        problem = ""
        if finished is not None and number > finished:
            problem = f"{_TRACKER} names step {finished}, so this save did not finish or belongs to an earlier run."
        elif finished is None and not has_optimizer_files(path):
            problem = f"it has no optimizer files, and no {_TRACKER} confirms that the save finished."
        elif _is_abnormal(path):
            problem = "the MindFormers health monitor marked it as abnormal."
        steps.append(SavedStep(path, problem=problem))
    return steps


def _is_abnormal(directory: Path) -> bool:
    path = directory / "common.json"
    try:
        return path.is_file() and bool(parse_common(read_file(path), str(path)).ckpt_status)
    except FormatError:
        return False  # opening the step reports the malformed file


def _file_steps(location: Path, pattern: str) -> list[SavedStep]:
    """Group the ranks' files into steps by their names."""
    found = list_checkpoints(location, pattern)
    named = _parse_names(found) if any(len(paths) > 1 for paths in found.values()) else None
    if named is None:
        files = find_checkpoints(location, pattern)
        return [SavedStep(files[0], files)]
    steps = []
    previous: dict[tuple[int, str], list[Path]] = {}
    furthest: tuple[tuple[int, int], Path] | None = None
    for name in sorted({name for files in named.values() for name in files}):
        files = [by_name[name] for by_name in named.values() if name in by_name]
        missing = [folder.name for folder, by_name in named.items() if name not in by_name]
        if missing:
            more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
            steps.append(SavedStep(files[0], problem=f"its file is missing in {missing[0]}{more}."))
            continue
        step = SavedStep(files[0], files, previous.get((name.run, name.ending), ()))
        if furthest is not None and furthest[0] > (name.epoch, name.batch):
            step = replace(step, note=f"{furthest[1]} has a higher step, but belongs to an earlier run.")
        else:
            furthest = (name.epoch, name.batch), files[0]
        steps.append(step)
        previous[name.run, name.ending] = files
    return steps[::-1]


def _parse_names(found: Mapping[Path, Sequence[Path]]) -> dict[Path, dict[_FileName, Path]] | None:
    """Index each rank's files by parsed name, or return None if the names do not define an order.

    If the files have several prefixes, keep the one that MindFormers wrote last according to `meta.json`.
    """
    named: dict[Path, dict[_FileName, Path]] = {folder: {} for folder in found}
    for folder, paths in found.items():
        for path in paths:
            name = _parse_name(path.name)
            if name is None or named[folder].setdefault(name, path) != path:
                return None
    prefixes = {name.prefix for files in named.values() for name in files}
    if len(prefixes) == 1:
        return named
    meta = next(iter(found)) / "meta.json"
    last = _parse_name(parse_last_file(read_file(meta), str(meta))) if meta.is_file() else None
    if last is None or last.prefix not in prefixes:
        return None
    return {
        folder: {name: path for name, path in files.items() if name.prefix == last.prefix}
        for folder, files in named.items()
    }


def _parse_name(name: str) -> _FileName | None:
    match = _FILE_NAME.fullmatch(name)
    if match is None:
        return None
    return _FileName(match["prefix"], int(match["run"] or 0), int(match["epoch"]), int(match["batch"]), match["ending"])
