"""Report a rank's snapshots to the `baftd check` that started it, and stop where it says. See `baftd.tools.check`."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NoReturn

import msgspec
import xxhash

from baftd.checkpoint.serialization import state_tree
from baftd.settings.isolation import check_directory
from baftd.telemetry import log
from baftd.tools.check import protocol

__all__ = ["CheckProbe", "flatten"]

_MAX_ITEMS = 256
"""Most items for which a list, or a nested dict, is reported item by item."""
_MAX_TEXT = 60
_MAX_WARNINGS = 200


class CheckProbe:
    """One session's side of a check.

    The session calls `sealed` for every snapshot, waits for the commit of `pending_step`, and calls `committed`.
    """

    def __init__(self, directory: Path, job: str, rank: int, world: int) -> None:
        self._plan = msgspec.json.decode((directory / protocol.PLAN_FILE).read_bytes(), type=protocol.Plan)
        self.timeout = self._plan.timeout
        self.pending_step: int | None = None
        """The step that was sealed last, until its commit has been awaited."""
        self._job, self._rank = job, rank
        self._claim = directory / "job"
        self._path = directory / f"{time.monotonic_ns():020}-{os.getpid()}{protocol.RECORDS_SUFFIX}"
        self._saved_steps = self._warnings = 0
        self._has_skipped_epoch = False
        self._write(protocol.Attached(job, rank, world, os.getpid()))
        log.warning_observer = self._on_warning

    @classmethod
    def create(cls, job: str, rank: int, world: int) -> CheckProbe | None:
        """Return a probe if this process runs under `baftd check`."""
        directory = check_directory()
        return None if directory is None else cls(directory, job, rank, world)

    def claim(self) -> bool:
        """Return whether this job is the one to check. Unless the plan names one, the first to ask is."""
        if self._plan.job in (None, self._job):
            with contextlib.suppress(FileExistsError):
                self._claim.symlink_to(self._job)
        return self._is_checked()

    def _is_checked(self) -> bool:
        return self._claim.is_symlink() and os.readlink(self._claim) == self._job

    def resumed(self, step: int) -> None:
        """Report the step that the rank is about to load."""
        self._write(protocol.Resumed(self._job, self._rank, step))

    def sought(self, *, is_too_early: bool) -> None:
        """Report a resume that skips the trained batches, or that would later in the epoch."""
        self._write(protocol.Sought(self._job, self._rank, is_too_early))

    def sealed(self, step: int, tensors: Mapping[str, Any], aux_state: bytes, ignored: Collection[str]) -> None:
        """Report a sealed slot: a buffer for each tensor, and the auxiliary state without the `ignored` patterns."""
        digests = {name: xxhash.xxh3_64_hexdigest(data) for name, data in tensors.items()}
        leaves = flatten(state_tree.decode(aux_state))
        values = {path: text for path, text in leaves if not any(fnmatchcase(path, each) for each in ignored)}
        self._write(protocol.State(self._job, self._rank, step, digests, values))
        self.pending_step = step

    def observed(self, step: int, objects: dict[str, protocol.LiveObject]) -> None:
        """Report the script's live objects at the end of `step`."""
        self._write(protocol.Observed(self._job, self._rank, step, objects))

    def committed(self, step: int) -> None:
        """Report that all ranks have saved `step`. Does not return if the run ends there."""
        plan = self._plan
        self._saved_steps += 1
        is_last = self._saved_steps == plan.max_steps or (plan.last_step is not None and step >= plan.last_step)
        self._write(protocol.Committed(self._job, self._rank, step, is_last))
        if is_last:
            self._wait_for_kill()

    def failed(self, step: int, reason: str, *, is_refused: bool) -> None:
        """Report why `step` was not saved."""
        fields = {"step": str(step), "why": _valid(reason), "kind": "refused" if is_refused else "skipped"}
        if self._plan.job in (None, self._job):
            self._write(protocol.Logged(self._job, self._rank, "not_checked", fields))

    def enter_epoch(self, *, is_first_of_loop: bool) -> bool:
        """Return whether this call of `batches()` must yield nothing. The run ends at the call after such a one."""
        if self._has_skipped_epoch:
            self.finishing()
        if is_first_of_loop:
            self._write(protocol.EpochLoop(self._job, self._rank))
        self._has_skipped_epoch = self._plan.skips_epoch and self.claim()
        return self._has_skipped_epoch

    def finishing(self) -> None:
        """End the run if the checked job is complete. What follows, such as exporting the model, is not needed."""
        if self._is_checked():
            self._write(protocol.Finished(self._job, self._rank))
            self._wait_for_kill()

    def _wait_for_kill(self) -> NoReturn:
        time.sleep(2 * self.timeout)  # the check's own deadline comes first
        os.kill(os.getpid(), signal.SIGKILL)
        sys.exit(1)

    def _on_warning(self, event: str, fields: Mapping[str, object]) -> None:
        self._warnings += 1
        if self._warnings <= _MAX_WARNINGS:
            texts = {key: _valid(str(value)) for key, value in fields.items() if value is not None}
            job = texts.pop("job", self._job)
            with contextlib.suppress(OSError):  # logging never raises, and the next step reports the error
                self._write(protocol.Logged(job, self._rank, event, texts))

    def _write(self, record: protocol.Record) -> None:
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(record) + b"\n")


def flatten(value: object, path: str = "", depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the path of each leaf of a state tree with a text that is equal only for equal values."""
    if isinstance(value, dict) and value and (depth < 3 or len(value) <= _MAX_ITEMS):
        for key, item in value.items():
            is_plain = isinstance(key, str) and key.isprintable() and "[" not in key
            yield from flatten(item, f"{path}.{key}" if is_plain else f"{path}[{key!r}]", depth + 1)
    elif isinstance(value, list | tuple) and len(value) <= _MAX_ITEMS and any(isinstance(one, dict) for one in value):
        for index, item in enumerate(value):
            yield from flatten(item, f"{path}[{index}]", depth + 1)
    else:
        is_short = value is None or isinstance(value, float) or (isinstance(value, int) and value.bit_length() <= 64)
        if is_short or (isinstance(value, str) and len(value) <= _MAX_TEXT):
            text = repr(value)
        else:
            text = protocol.DIGEST_PREFIX + xxhash.xxh3_64_hexdigest(state_tree.encode(value))
        yield path.removeprefix(".") or "state", text


def _valid(text: str) -> str:
    """Escape the surrogates of an undecodable file name, which JSON cannot hold."""
    return text.encode(errors="backslashreplace").decode()
