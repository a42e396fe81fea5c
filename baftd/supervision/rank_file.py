"""The files through which trainers report to the `baftd run` that started them.

Each session maps one small file in the directory that `DIRECTORY_VARIABLE` names, and writes its step and phase there.
This works without a daemon and in any container that holds both processes, and costs no system call per step.

    NAME.rank    the words below, followed by the rank's identity as JSON
    NAME.probe   the rank's answer to a probe, as JSON
    NAME.error   the rank's first failure, as JSON
    NAME.result  what became of its last step, as JSON
    probes       exists if `baftd run` may ask for probes
    KIND.refusal why a restart would fail too, as text (`_baftd_hooks.record_refusal`)
    PID.paused   exists while a process evaluates before it has attached
    JOB.audited  exists if the job's ranks on this node passed their audits in an earlier attempt

A trainer need not be of the same release as its `baftd run`, for example after an upgrade and a restart. So the words
keep their meanings, and the records may have further fields. A release that has to change more must also change the
fields of the identity. The reader then leaves its files alone.
"""

from __future__ import annotations

import contextlib
import enum
import json
import mmap
import os
import secrets
from collections.abc import Iterable
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import TypeVar

from baftd.bootstrap._baftd_hooks import ATTEMPT_DIRECTORY_VARIABLE
from baftd.errors import FormatError
from baftd.supervision.rank_state import STOPPED_STATES, Phase, Probe, RankError, RankResult, RankState
from baftd.system.deadline import call_with_deadline
from baftd.system.processes import Process, fatal_signal, find_process

__all__ = [
    "AUDITED_SUFFIX",
    "DIRECTORY_VARIABLE",
    "PROBES_MARKER",
    "RankDirectory",
    "RankFile",
    "RankFlag",
    "RankIdentity",
]

DIRECTORY_VARIABLE = ATTEMPT_DIRECTORY_VARIABLE
_SCAN_TIMEOUT = 1.0
PROBES_MARKER = "probes"
AUDITED_SUFFIX = ".audited"
PAUSED_SUFFIX = ".paused"

_STEP, _PHASE, _RESUMED_STEP, _EPOCH, _PROBE_REQUESTED, _UNUSED, _BOUNDARIES = range(7)
_HEADER_BYTES = 64
_REPORTING = 61
"""The offset of the byte that holds a `Reporting`."""
_HAS_RESULT, _HAS_ERROR = 62, 63
"""The offsets of the bytes that are set once NAME.result and NAME.error exist."""
_REQUEST = 2
"""The value of `_PROBE_REQUESTED` while a probe waits for its answer."""
_Record = TypeVar("_Record", RankError, RankResult, Probe)
_WORD_MASK = (1 << 64) - 1


class Reporting(enum.IntEnum):
    """What a trainer reports as progress."""

    STEPS = 1
    STEPS_WITH_OWN_SAVES = 2
    SAVES = 3
    """The byte counts the saves from here, and `_BOUNDARIES` holds the step of the last one."""


class RankFlag(enum.IntEnum):
    """The offset of a byte in the last word. Each is set once, by any thread. `RankState` has their meanings."""

    RESTARTABLE = 56
    SIGNALED = 57
    CRASHED = 58
    PASSED_AUDIT = 59
    FAILED_AUDIT = 60


@dataclass(frozen=True)
class RankIdentity:
    """The part of a rank file that never changes."""

    job: str
    attempt_id: str
    rank: int
    world: int
    pid: int
    pid_start: int


class RankFile:
    """A mapped rank file. The trainer writes it, and `baftd run` reads it."""

    def __init__(self, path: Path) -> None:
        """Map an existing file. Raises `FormatError` if it has another layout."""
        self._path = path
        self._error: RankError | None = None
        self._result: RankResult | None = None
        self._signal = 0
        self._expects_probe = False
        with path.open("r+b") as file:
            self.identity = _parse_identity(file.read())
            self._map = mmap.mmap(file.fileno(), _HEADER_BYTES)
        self._words = memoryview(self._map).cast("Q")

    @classmethod
    def create(cls, directory: Path, identity: RankIdentity, reporting: Reporting = Reporting.STEPS) -> RankFile:
        """Create and map a file."""
        path = directory / f"{secrets.token_hex(8)}.rank"
        header = bytes(reporting if offset == _REPORTING else 0 for offset in range(_HEADER_BYTES))
        _write_atomically(path, header + json.dumps(asdict(identity)).encode())
        return cls(path)

    def set_resumed(self, step: int, epoch: int) -> None:
        """Record that the rank resumes from `step`. `epoch` is 0 if it started without a daemon."""
        self._words[_RESUMED_STEP] = self._words[_STEP] = step
        self._words[_EPOCH] = epoch + 1

    def set_step(self, step: int) -> None:
        """Record that the rank has finished `step`."""
        if self._map[_REPORTING] >= Reporting.SAVES:
            self._words[_BOUNDARIES] = step & _WORD_MASK
            self._map[_REPORTING] = min(self._map[_REPORTING] + 1, 255)
            return
        self._words[_BOUNDARIES] += step > self._words[_STEP]  # first, so that a reader never sees too few
        self._words[_STEP] = step & _WORD_MASK

    def set_phase(self, phase: Phase) -> None:
        """Record what the rank is doing."""
        self._words[_PHASE] = phase

    def set_flag(self, flag: int) -> None:
        """Set a flag, even after `close`. Raises `OSError`."""
        with self._path.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), b"\1", flag)

    def set_error(self, error: RankError) -> None:
        """Record the rank's failure, even after `close`. Raises `OSError`."""
        _write_atomically(self._path.with_suffix(".error"), json.dumps(asdict(error)).encode())
        self.set_flag(_HAS_ERROR)

    def set_result(self, result: RankResult) -> None:
        """Record the end of the rank's session. Raises `OSError`."""
        _write_atomically(self._path.with_suffix(".result"), json.dumps(asdict(result)).encode())
        self.set_flag(_HAS_RESULT)

    def _take(self, is_expected: int, suffix: str, kind: type[_Record]) -> _Record | None:
        """Read and remove a record, if one is expected. A newer trainer may have written further fields."""
        record = None
        if is_expected:
            with contextlib.suppress(OSError, ValueError):  # the daemon reports a broken directory
                path = self._path.with_suffix(suffix)
                values = json.loads(call_with_deadline(path.parent, path.read_bytes, _SCAN_TIMEOUT))
                record = kind(**{field.name: values[field.name] for field in fields(kind) if field.name in values})
                call_with_deadline(path.parent, path.unlink, _SCAN_TIMEOUT)
        return record

    @property
    def process(self) -> Process | None:
        """The rank's process, or None if it has exited."""
        process = find_process(self.identity.pid)
        return process if process is not None and process.start == self.identity.pid_start else None

    def read(self) -> RankState:
        """Return the rank's current state."""
        who, words, process = self.identity, self._words, self.process
        epoch = words[_EPOCH] - 1 if words[_EPOCH] else None
        self._error = self._error or self._take(self._map[_HAS_ERROR], ".error", RankError)
        self._result = self._result or self._take(self._map[_HAS_RESULT], ".result", RankResult)
        if not self._signal and (process is None or process.exit_ticks):
            self._signal = fatal_signal(who.pid, who.pid_start)
        state = RankState(
            who.job, who.attempt_id, who.rank, who.world, who.pid, Phase(words[_PHASE]), words[_STEP],
            words[_RESUMED_STEP], epoch, process.state if process is not None else "",
            *(bool(self._map[flag]) for flag in RankFlag), error=self._error, result=self._result,
        )  # fmt: skip
        reporting, boundaries = self._map[_REPORTING], words[_BOUNDARIES]
        state = replace(state, chooses_saves=reporting > Reporting.STEPS)
        if reporting >= Reporting.SAVES:
            state = replace(state, step=max(state.step, boundaries), reports_saves=True)
            boundaries = reporting - Reporting.SAVES
        return replace(state, boundaries=boundaries, signal=self._signal)

    @property
    def probe_requested(self) -> bool:
        """Whether a probe is waiting for its answer."""
        return bool(self._words[_PROBE_REQUESTED])

    def request_probe(self) -> None:
        """Ask the rank where it is."""
        self._words[_PROBE_REQUESTED] = _REQUEST
        self._expects_probe = True

    def answer_probe(self, probe: Probe) -> None:
        """Answer the pending probe."""
        self._words[_PROBE_REQUESTED] = 0
        _write_atomically(self._path.with_suffix(".probe"), json.dumps(asdict(probe)).encode())

    def read_probe(self) -> Probe | None:
        """Return the answer to the last request once, or None if there is none or it cannot be read."""
        is_answered = self._expects_probe and not self.probe_requested
        if (probe := self._take(is_answered, ".probe", Probe)) is None:
            return None
        self._expects_probe = False
        return replace(probe, lines=tuple(probe.lines), lines_at_boundary=tuple(probe.lines_at_boundary))

    def close(self) -> None:
        """Unmap the file."""
        self._words.release()
        self._map.close()


class RankDirectory:
    """The rank files of one attempt."""

    def __init__(self, path: Path, *, probes: bool, audited: Iterable[str] = ()) -> None:
        """Create the directory.

        With `probes`, trainers record what those ask for. Those of the `audited` jobs postpone their audit.
        """
        self.path = path
        self._files: dict[Path, RankFile] = {}
        self.has_early_pause = False
        """Whether, at the last `read`, no rank had attached yet and a process was evaluating."""
        self.unreadable: set[Path] = set()
        """The files that have another layout. Their ranks are not watched."""
        self._closed: set[Path] = set()
        self._ended: list[RankState] = []
        path.mkdir(mode=0o700, parents=True)
        if probes:
            (path / PROBES_MARKER).touch()
        for job in audited:
            (path / f"{job}{AUDITED_SUFFIX}").touch()

    def files(self) -> list[RankFile]:
        """Return the files of the ranks that were running at the last `read`."""
        return list(self._files.values())

    def read(self) -> list[RankState]:
        """Return the state of every rank that has attached so far."""
        # If the directory breaks, which the daemon reports, the ranks that are already mapped are still watched.
        with contextlib.suppress(OSError):
            self._files |= call_with_deadline(self.path, self._open_new_files, _SCAN_TIMEOUT)
        running = []
        for path, file in list(self._files.items()):
            if (state := file.read()).process_state:
                running.append(state)
            else:  # a launcher that restarts its workers must not use up this process's descriptors
                self._ended.append(file.read())
                self._files.pop(path).close()
                self._closed.add(path)
        return [*self._ended, *running]

    def _open_new_files(self) -> dict[Path, RankFile]:
        found = set(self.path.glob("*.rank"))
        markers = () if found else self.path.glob(f"*{PAUSED_SUFFIX}")
        paused = filter(None, (find_process(int(marker.stem)) for marker in markers))
        self.has_early_pause = any(process.state not in STOPPED_STATES for process in paused)
        for path in found & self._closed:
            path.unlink(missing_ok=True)
        opened = {}
        for path in found - self._closed - self.unreadable - set(self._files):
            try:
                opened[path] = RankFile(path)
            except FormatError:
                self.unreadable.add(path)
        return opened

    def close(self) -> None:
        """Unmap all files."""
        while self._files:
            self._files.popitem()[1].close()


def _parse_identity(data: bytes) -> RankIdentity:
    try:
        identity = RankIdentity(**json.loads(data[_HEADER_BYTES:]))
    except (TypeError, ValueError) as error:
        raise FormatError(f"the rank file has an unknown identity: {error}") from error
    if data[_REPORTING] < Reporting.STEPS:
        raise FormatError("the rank file does not say what its trainer reports")
    return identity


def _write_atomically(path: Path, data: bytes) -> None:
    temporary = path.with_name(f"{path.name}.tmp")
    temporary.write_bytes(data)
    os.replace(temporary, path)
