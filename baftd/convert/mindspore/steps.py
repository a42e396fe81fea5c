"""List the steps in a MindSpore or MindFormers checkpoint directory, newest first.

`ModelCheckpoint` names a file <prefix>[_<run>]-<epoch>_<batch>[_breakpoint].<format>, which shows the files of
different ranks that belong to one step. Scripts often put the rank into the prefix (`pangu3`, `llama_rank_3`). The run
number is added if the directory has files from an earlier run.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import NamedTuple

from baftd.convert.mindspore.importer import find_checkpoints, list_checkpoints, opened_checkpoints
from baftd.convert.mindspore.iteration import has_optimizer_files
from baftd.convert.mindspore.strategy_files import read_file
from baftd.convert.mindspore.trained_steps import common_counters
from baftd.errors import FormatError, UsageError
from baftd.formats.mindformers import parse_common, parse_last_file

__all__ = ["SavedStep", "default_strategy", "list_steps", "read_updates"]

_ITERATION = re.compile(r"iteration_([0-9]{8,18})")
_TRACKER = "latest_checkpointed_iteration.txt"

_FILE_NAME = re.compile(r"(.*)-([0-9]{1,9})_([0-9]{1,9})((?:_breakpoint)?\.[a-z]+)")
_RUN = "(?:_([1-9][0-9]{0,8}))?"


@dataclass(frozen=True)
class SavedStep:
    """A step that may be importable.

    Attributes:
        label: The directory or a file of the step, for messages.
        files: The file of each rank. Empty for an `iteration_*` directory.
        previous: The files of the preceding step, against which truncation is detected.
        problem: Why the step must be skipped, if that is known without opening its files.
        earlier_runs: A file of the last complete step of each earlier run.
    """

    label: Path
    files: Sequence[Path] = ()
    previous: Sequence[Path] = ()
    problem: str = ""
    earlier_runs: Sequence[Path] = ()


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
    ranks = _index(found) if any(len(paths) > 1 for paths in found.values()) else None
    if ranks is None:
        files = find_checkpoints(location, pattern)
        return [SavedStep(files[0], files)]
    ranks = _align_last_run(ranks)
    steps = []
    previous: dict[str, list[Path]] = {}
    earlier: dict[int, Path] = {}
    for name in _oldest_first(ranks):
        files = [by_name[name] for by_name in ranks if name in by_name]
        missing = [folder.name for folder, by_name in zip(found, ranks, strict=True) if name not in by_name]
        if missing:
            more = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
            steps.append(SavedStep(files[0], problem=f"its file is missing in {missing[0]}{more}."))
            continue
        ends = [path for run, path in earlier.items() if run != name.run]
        steps.append(SavedStep(files[0], files, previous.get(name.ending, ()), earlier_runs=ends))
        previous[name.ending], earlier[name.run] = files, files[0]
    return steps[::-1]


class _FileName(NamedTuple):
    """The parts of a file name that all ranks share. Newer steps compare greater."""

    run: int
    epoch: int
    batch: int
    ending: str

    @property
    def is_breakpoint(self) -> bool:
        """Return True for a file that `exception_save` wrote. These have run numbers of their own."""
        return self.ending.startswith("_breakpoint")


class _Template(NamedTuple):
    """A prefix with a field of at least `width` digits for the rank. It has no such field if `width` is 0."""

    before: str
    width: int = 0
    after: str = ""

    def select(self, rank: int, paths: Sequence[Path]) -> dict[_FileName, Path]:
        """Return the files of `rank` that have this prefix."""
        number = str(rank).zfill(self.width) if self.width else ""
        prefix = re.compile(re.escape(self.before + number + self.after) + _RUN)
        return {
            _FileName(int(run[1] or 0), int(name[2]), int(name[3]), name[4]): path
            for path in paths
            if (name := _FILE_NAME.fullmatch(path.name)) and (run := prefix.fullmatch(name[1]))
        }


def _index_files(ranks: Sequence[Sequence[Path]], like: str | None = None) -> list[dict[_FileName, Path]] | None:
    """Index the files of each rank by the parts of their names, or return None if the names define no order.

    Args:
        ranks: The files of each rank.
        like: The name of a file of rank 0. Files with another prefix are then ignored. Otherwise all files must have
            the same prefix, apart from the rank and the run.
    """
    example = _FILE_NAME.fullmatch(like or next((path.name for path in ranks[0]), ""))
    if example is None:
        return None
    candidates = ([one.select(rank, paths) for rank, paths in enumerate(ranks)] for one in _templates(example[1]))
    best = max(candidates, key=lambda indexed: sum(map(len, indexed)))
    is_complete = list(map(len, best)) == list(map(len, ranks))
    return best if is_complete or (like and best[0]) else None


def _templates(prefix: str) -> Iterator[_Template]:
    """Yield every way to read a prefix of rank 0."""
    for base in dict.fromkeys((prefix, re.sub(f"{_RUN}$", "", prefix, count=1))):
        yield _Template(base)
        for zeros in re.finditer("(?=(0+))", base):
            yield _Template(base[: zeros.start()], len(zeros[1]), base[zeros.end(1) :])


def _index(found: Mapping[Path, Sequence[Path]]) -> list[dict[_FileName, Path]] | None:
    """Index each rank's files by name. Of several prefixes, keep the one that `meta.json` of MindFormers names."""
    ranks = list(found.values())
    indexed, meta = _index_files(ranks), next(iter(found)) / "meta.json"
    if indexed is None and meta.is_file():
        return _index_files(ranks, like=parse_last_file(read_file(meta), str(meta)))
    return indexed


def _align_last_run(ranks: list[dict[_FileName, Path]]) -> list[dict[_FileName, Path]]:
    """Give the last run the same number on all ranks.

    Each rank numbers a run by the files that it finds, so one that saved nothing in some run stays a number behind.
    """
    last = [max((name.run for name in files if not name.is_breakpoint), default=0) for files in ranks]
    if min(last) == max(last):
        return ranks
    saves = [
        {
            name._replace(run=max(last)): path
            for name, path in files.items()
            if name.run == run and not name.is_breakpoint
        }
        for files, run in zip(ranks, last, strict=True)
    ]
    newest = max(set(saves[0]).intersection(*saves), default=None)
    # Within one run, no rank is more than one save ahead.
    if newest is None or any(sum(name > newest for name in files) > 1 for files in saves):
        return ranks
    if _is_one_step(ranks, newest._replace(run=min(last))) or not _is_one_step(saves, newest):
        return ranks  # the last run ended during its first save
    return [
        {name: path for name, path in files.items() if path not in moved.values()} | moved
        for files, moved in zip(ranks, saves, strict=True)
    ]


def _is_one_step(ranks: Sequence[Mapping[_FileName, Path]], name: _FileName) -> bool:
    return all(name in files for files in ranks) and _read_counters([files[name] for files in ranks]) is not None


def _oldest_first(ranks: Sequence[Mapping[_FileName, Path]]) -> list[_FileName]:
    """Order the steps. After a restart, only its update count places a `_breakpoint` file among the others."""
    paths = {name: path for files in ranks for name, path in files.items()}
    names = sorted(paths)
    if not any(name.run for name in names):
        return names
    ordered = [name for name in names if not name.is_breakpoint]
    count = cache(lambda name: read_updates(paths[name]))
    for name in (name for name in names if name.is_breakpoint):
        at = len(ordered)
        while at and (count(ordered[at - 1]), ordered[at - 1]) > (count(name), name):
            at -= 1
        ordered.insert(at, name)
    return ordered


def read_updates(path: Path) -> int:
    """Return the `global_step` in a file, or 0 if it has none or is damaged."""
    return (_read_counters([path]) or {}).get("global_step", 0)


def _read_counters(paths: Sequence[Path]) -> dict[str, int] | None:
    """Return the step counters, or None if the files disagree or one is damaged. Opening the step reports that."""
    try:
        with opened_checkpoints(paths) as files:
            return common_counters(files)
    except FormatError:
        return None
