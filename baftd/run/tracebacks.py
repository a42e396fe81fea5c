"""Keep the first traceback of each failed attempt, because a launcher such as msrun overwrites its logs."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Sequence
from datetime import datetime, timezone
from pathlib import Path

from baftd.supervision.rank_errors import classify
from baftd.supervision.rank_state import MAX_TRACEBACK, RankError
from baftd.system.deadline import call_with_deadline

__all__ = ["keep_traceback"]

MAX_FILES = 100
TIMEOUT = 2.0
"""Seconds for which a hung file system may delay the restart."""


def keep_traceback(run_dir: Path, errors: Sequence[RankError], log: str, report: Callable[[str], None]) -> None:
    """Store the traceback of the first error. If it has none, store the end of `log`, or else a later traceback."""
    text, what = next(
        ((e.traceback, f"{e.summary.rstrip('.')}. Its traceback") for e in errors if e.traceback), ("", "")
    )
    is_symptom = classify(what, text) == "peer"  # such as a closed connection, after another rank was killed
    if log and not (errors and errors[0].traceback):
        try:
            if tail := call_with_deadline(log, lambda: _read_tail(log), TIMEOUT):
                text, what, is_symptom = tail, f"the end of {log}", False
        except OSError as error:
            report(f"cannot read the log of the failed worker: {error}")
    if text:
        try:
            path = call_with_deadline(run_dir, lambda: _store(run_dir / "tracebacks", text), TIMEOUT)
        except OSError as error:  # a container may have mounted it read-only
            report(f"{what} cannot be stored ({error}):\n{text.rstrip()}")
        else:
            if not is_symptom:
                report(f"{what} is kept in {path}")


def _read_tail(log: str) -> str:
    if not os.path.isfile(log):  # a pipe or a terminal
        return ""
    with open(log, "rb") as file:
        file.seek(max(0, os.path.getsize(log) - MAX_TRACEBACK))
        return file.read(MAX_TRACEBACK).decode(errors="replace")


def _store(directory: Path, text: str) -> str:
    directory.mkdir(mode=0o700, exist_ok=True)
    for old in sorted(directory.glob("*Z-*.txt"), reverse=True)[MAX_FILES - 1 :]:
        old.unlink(missing_ok=True)
    stamp = datetime.fromtimestamp(time.time(), timezone.utc).strftime("%Y%m%dT%H%M%SZ-%f")  # names sort by age
    descriptor, path = tempfile.mkstemp(".txt", stamp, directory)
    with open(descriptor, "wb") as file:
        file.write(text.encode(errors="backslashreplace")[-MAX_TRACEBACK:])
    return path
