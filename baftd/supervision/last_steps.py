"""The file in which an exiting daemon tells `baftd run` which last steps are durable.

It is stored in the run directory, because a trainer's container may have no access to the durable tier. The next daemon
removes it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from baftd.settings import Settings

_NAME = "last-steps.json"


class LastStep(msgspec.Struct):
    """The newest step of the attempt with `epoch`, and where it is stored."""

    epoch: int
    step: int
    path: str
    version: Literal[1] = 1


def write_last_steps(settings: Settings, steps: Mapping[str, LastStep]) -> None:
    """Replace the file, or remove it if `steps` is empty. Raises `OSError`."""
    path = settings.run_dir / _NAME
    path.unlink(missing_ok=True)
    if steps:
        path.touch(0o644 if settings.clients else 0o600, exist_ok=False)
        path.write_bytes(msgspec.json.encode(steps))


def read_last_step(settings: Settings, job: str, epoch: int | None) -> LastStep | None:
    """Return the record of an attempt, or None if the file has none, is unreadable or is still being written."""
    try:
        last = msgspec.json.decode((settings.run_dir / _NAME).read_bytes(), type=dict[str, LastStep]).get(job)
    except (OSError, msgspec.DecodeError):
        return None
    return last if last is not None and last.epoch == epoch else None
