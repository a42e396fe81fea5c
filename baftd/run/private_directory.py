"""The directory in which the trainers of `baftd run` report to it."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from functools import partial
from pathlib import Path

from baftd.bootstrap import _baftd_hooks as hooks
from baftd.errors import UsageError
from baftd.memory.reclaim import RUN_DIRECTORY_PREFIX
from baftd.settings import Settings
from baftd.supervision.model.incident import Refusal
from baftd.system.deadline import call_with_deadline, probe_write

__all__ = ["PrivateDirectory", "read_refusal"]

TIMEOUT = 3.0
"""Seconds after which a location that does not respond is skipped."""

REFUSAL_TIMEOUT = 1.0
"""Seconds for which a hung file system may delay the diagnosis."""
MAX_REFUSAL_LENGTH = 1500


class PrivateDirectory:
    """A temporary directory, preferably in `run_dir`, which is replaced if it stops working. Raises `UsageError`."""

    def __init__(self, settings: Settings) -> None:
        # A container may have mounted the run directory read-only.
        self._parents = (settings.run_dir, Path(tempfile.gettempdir()), settings.shm_dir)
        self._created: list[Path] = []
        self._attempt: Path | None = None
        self._create()

    def path(self) -> Path:
        """Return a directory that can be written to now."""
        current = self._created[-1]
        try:
            call_with_deadline(current, partial(probe_write, current), TIMEOUT)
        except OSError:  # removed, unmounted, full or hung; the daemon reports it
            self._create()
        return self._created[-1]

    def next_attempt(self, name: str) -> Path:
        """Return the path for the files of a new attempt, and remove those of the previous one."""
        if self._attempt is not None:
            _remove(self._attempt)
        self._attempt = self._created[-1] / name
        return self._attempt

    def close(self) -> None:
        """Remove what can be removed."""
        for path in self._created:
            _remove(path)

    def _create(self) -> None:
        errors = []
        for parent in self._parents:
            try:
                self._created.append(call_with_deadline(parent, partial(_make_directory, parent), TIMEOUT))
                return
            except OSError as error:
                errors.append(str(error))
        raise UsageError(f"cannot create a directory: {'; '.join(errors)}.", hint="Set TMPDIR to a writable directory.")


def read_refusal(directory: Path) -> Refusal | None:
    """Return the most definite refusal in an attempt's directory, if it has one and can be read.

    Its processes leave them there with `_baftd_hooks.record_refusal`.
    """
    try:
        return call_with_deadline(directory, lambda: _read_refusal(directory), REFUSAL_TIMEOUT)
    except OSError:  # the daemon reports a broken directory, and the crash loop's limit still applies
        return None


def _read_refusal(directory: Path) -> Refusal | None:
    for kind in (hooks.JOB_OBSTACLE, hooks.NODE_OBSTACLE, hooks.SET_UP_ERROR, hooks.USAGE_ERROR):
        if (path := directory / kind).exists():
            return Refusal(
                reason=path.read_text("utf-8", "replace")[:MAX_REFUSAL_LENGTH].rstrip(".")
                or "baftd has stopped the job",
                is_local=kind in (hooks.NODE_OBSTACLE, hooks.SET_UP_ERROR),
                is_of_new_job=kind in (hooks.JOB_OBSTACLE, hooks.NODE_OBSTACLE),
            )
    return None


def _remove(path: Path) -> None:
    with contextlib.suppress(TimeoutError):
        call_with_deadline(path, partial(shutil.rmtree, path, ignore_errors=True), TIMEOUT)


def _make_directory(parent: Path) -> Path:
    probe_write(parent)
    return Path(tempfile.mkdtemp(prefix=RUN_DIRECTORY_PREFIX, dir=parent))
