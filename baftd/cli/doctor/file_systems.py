"""Run checks on file systems that may be hung, full, read-only or failing, and name the cause."""

from __future__ import annotations

import errno
import json
import os
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import asdict
from pathlib import Path

from baftd.cli.doctor.child_process import start_in_child
from baftd.cli.doctor.finding import Finding

__all__ = ["FILE_SYSTEM_TIMEOUT", "check_writable", "nearest_existing", "start_check"]

FILE_SYSTEM_TIMEOUT = 5.0
"""Seconds to wait for a file system to respond."""
_DEVICE_ADVICE = "Check its disk or file server (`dmesg`, `mount`)."


def start_check(name: str, check: Callable[[], Iterable[Finding | None]]) -> Callable[[], list[Finding]]:
    """Start `check` in a child process, and return a function that waits for its findings. Call that exactly once.

    If the check hangs or raises, the result is a failure with the name `name`.
    """

    def work() -> str:
        try:
            findings = [finding for finding in check() if finding is not None]
        except OSError as error:
            findings = [_describe_error(name, error, "Check its owner and mode.")]
        except Exception as error:  # noqa: BLE001  # the child has no other way to report it
            findings = [Finding(name, "fail", f"the check failed: {error!r}", "Report this as a bug.")]
        return json.dumps([asdict(finding) for finding in findings])

    def findings() -> list[Finding]:
        if (found := result()) is not None:
            return [Finding(**fields) for fields in json.loads(found)]
        text = f"hung: the file system did not respond within {FILE_SYSTEM_TIMEOUT:g} s"
        return [Finding(name, "fail", text, f"{_DEVICE_ADVICE} If it was frozen, run `fsfreeze --unfreeze`.")]

    result = start_in_child(work, FILE_SYSTEM_TIMEOUT)
    return findings


def check_writable(name: str, directory: Path, denied_advice: str, *, sync: bool = False) -> Finding | None:
    """Write and remove a small file in `directory`. Return a failure with the cause, or None if that works."""
    try:
        with tempfile.NamedTemporaryFile(prefix=".baftd-doctor-", dir=directory, buffering=0) as file:
            file.write(bytes(4096))
            if sync:
                os.fsync(file.fileno())
    except OSError as error:
        return _describe_error(name, error, denied_advice, place=f" in {directory}")
    return None


def _describe_error(name: str, error: OSError, denied_advice: str, *, place: str = "") -> Finding:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        state, advice = "full", "Free space or inodes on that file system, or raise its size or quota."
    elif error.errno == errno.EROFS:
        state, advice = "read-only", "Look for disk errors in `dmesg`, then mount it read-write."
    elif error.errno in (errno.EACCES, errno.EPERM, errno.ENOTDIR):
        state, advice = "not writable", denied_advice
    else:
        state, advice = "failing", _DEVICE_ADVICE
    return Finding(name, "fail", f"{state}: {error.strerror or error}{place}", advice)


def nearest_existing(directory: Path) -> Path:
    """Return `directory`, or its nearest ancestor that exists. An I/O error is raised, not taken for absence."""
    for path in (directory, *directory.parents):
        try:
            path.stat()
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            continue
        return path
    return directory
