"""Select the durable tier where the settings name none.

A node continues with the tier that it used last, because its jobs would otherwise lose their checkpoints when a flag
is dropped. A node that has used none gets a directory in `state_dir`. The daemon and the commands that read the tier
without it all decide here. `load_settings` does not, since a trainer needs no access to `state_dir`.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import msgspec

from baftd.errors import Degraded, UsageError
from baftd.settings.state_dir import node_state_dir
from baftd.settings.table import Settings
from baftd.system.deadline import call_with_deadline, probe_write, reporting_unreadable
from baftd.system.mounts import mount_of
from baftd.telemetry import get_logger

__all__ = ["RECORD_FILE", "TierRecord", "check_tier_can_be_recorded", "read_record", "select_durable_tier"]

RECORD_FILE = ".durable.json"
"""The name of the `TierRecord` in a node's state directory."""


class TierRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A durable tier that has been used.

    Attributes:
        path: Its directory or URL.
        store: The ID of the directory.
        mount_point: Where the directory's file system was mounted.
        endpoint: The `durable_endpoint` of the URL.
    """

    version: int
    path: str
    store: str
    mount_point: str
    endpoint: str = ""


def read_record(path: Path) -> TierRecord | None:
    """Return the record at `path`, or None if it is missing, damaged or private. Blocks. Raises `OSError`."""
    try:
        record = msgspec.json.decode(path.read_bytes(), type=TierRecord)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None
    except msgspec.DecodeError as error:
        get_logger("daemon").warning("state_unreadable", path=path, why=str(error))
        return None
    return record if record.version == 1 else None


def select_durable_tier(settings: Settings, *, writes: bool = False) -> Settings:
    """Return `settings` with a directory or URL in place of `durable_dir = "auto"`. Blocks, but not indefinitely.

    Args:
        writes: Whether checkpoints will be written to the tier.

    Raises:
        Degraded: `state_dir` is hung or fails.
        UsageError: `writes` is set, and the last directory is gone or the default one would not survive a reboot.
    """
    if not settings.is_tier_automatic:
        return settings
    last = _last_tier(settings)
    if last is not None and "://" in last.path:
        if settings.origin("durable_url") == "default":  # otherwise it was turned off
            return replace(settings, durable_url=last.path, durable_endpoint=settings.durable_endpoint or last.endpoint)
    elif last is not None and Path(last.path) != settings.default_durable_dir:
        if writes and _was_deleted(last):
            raise UsageError(
                f"the durable tier that this node used last, {last.path}, no longer exists.",
                hint="If it was moved, pass --durable-dir with its new path. If you have deleted it, pass "
                f"--durable-dir {settings.default_durable_dir} once to return to the default.",
            )
        return replace(settings, durable_dir=Path(last.path))
    if writes:
        _require_disk(settings)
    return replace(settings, durable_dir=settings.default_durable_dir)


def check_tier_can_be_recorded(settings: Settings) -> None:
    """Raise `Degraded` if the record names another tier and cannot be replaced. Blocks, but not indefinitely.

    A later daemon without the flag would return to that tier, and its jobs to older steps.
    """
    last = _last_tier(settings)
    if last is None or settings.durable_place in ("", last.path):
        return
    directory = node_state_dir(settings)
    try:
        call_with_deadline(settings.state_dir, lambda: probe_write(directory))
    except OSError as error:
        raise Degraded(
            f"the change of the durable tier from {last.path} to {settings.durable_place} cannot be recorded in "
            f"state_dir {settings.state_dir}: {error.strerror}.",
            hint="Make that directory writable, with a few MB free, and try again. Checkpoints in memory are kept.",
        ) from error


def _last_tier(settings: Settings) -> TierRecord | None:
    path = node_state_dir(settings) / RECORD_FILE
    with reporting_unreadable("state_dir", settings.state_dir):
        return call_with_deadline(settings.state_dir, lambda: read_record(path))


def _was_deleted(last: TierRecord) -> bool:
    """Return whether a directory is gone although its file system is mounted, as when a project was removed."""

    def is_gone() -> bool:
        if mount_of(last.path).point != last.mount_point:
            return False
        try:
            os.lstat(last.path)
        except (FileNotFoundError, NotADirectoryError):
            return True
        return False

    try:
        return call_with_deadline(last.path, is_gone)
    except OSError:  # It may come back. Whoever uses it reports the fault.
        return False


def _require_disk(settings: Settings) -> None:
    with reporting_unreadable("state_dir", settings.state_dir):
        mount = call_with_deadline(settings.state_dir, lambda: mount_of(settings.default_durable_dir))
    if mount.is_memory:
        raise UsageError(
            f"durable checkpoints need a directory on disk, but state_dir {settings.state_dir} is on a "
            f"{mount.fs_type}, which a reboot empties.",
            hint="Pass --durable-dir DIRECTORY or --durable-url URL. To keep checkpoints only in memory, pass "
            "--durable-dir off.",
        )
