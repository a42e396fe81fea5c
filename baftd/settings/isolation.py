"""Confine every process that `baftd check` starts to its private daemon and storage."""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import replace
from pathlib import Path

from baftd.errors import SettingsError
from baftd.settings.table import SETTINGS, Settings
from baftd.system.procfs import initial_environment, is_shim, stat_fields

__all__ = ["CHECK_VARIABLE", "ISOLATED_SETTINGS", "check_directory", "isolate", "write_isolation"]

CHECK_VARIABLE = "BAFT_CHECK_DIR"
"""The directory that `baftd check` shares with one run of its command."""
ISOLATED_SETTINGS = ("run_dir", "state_dir", "shm_dir", "node", "redis", "durable_dir", "durable_url")
"""The settings through which a process can reach a daemon, a coordinator or stored checkpoints."""

_FILE = "settings.json"
_MAX_ANCESTORS = 64


def check_directory() -> Path | None:
    """Return the directory of the `baftd check` that started this process, or None if there is none."""
    found = os.environ.get(CHECK_VARIABLE) or _read_from_shim()
    return Path(found) if found else None


def _read_from_shim() -> str:
    """Return the variable as the shim has it. A launcher in between may have cleared the environment."""
    pid = os.getppid()
    for _ in range(_MAX_ANCESTORS):
        fields = None
        with contextlib.suppress(OSError):  # an ancestor that has exited or belongs to another user
            fields = stat_fields(pid) if pid > 1 else None
            if fields is not None and is_shim(pid) and (found := initial_environment(pid).get(CHECK_VARIABLE)):
                return found
        if fields is None:
            break
        pid = int(fields[1])
    return ""


def write_isolation(directory: Path, private: Settings) -> None:
    """Store the values that `isolate` applies."""
    (directory / _FILE).write_text(json.dumps({name: private.shown(name) for name in ISOLATED_SETTINGS}))


def isolate(settings: Settings) -> Settings:
    """Return `settings`, with the private daemon's locations if this process runs under `baftd check`.

    Raises:
        SettingsError: The check's directory cannot be read. Continuing could overwrite real checkpoints.
    """
    directory = check_directory()
    if directory is None:
        return settings
    try:
        stored = json.loads((directory / _FILE).read_bytes())
    except OSError as error:
        raise SettingsError(
            f"this process was started by `baftd check`, but cannot read its directory {directory}: {error.strerror}.",
            hint="Run the check on the same host, in the same container and as the same user.",
        ) from error
    values = {name: SETTINGS[name].parse(stored[name]) for name in ISOLATED_SETTINGS}
    return replace(settings, **values, origins={**settings.origins, **dict.fromkeys(values, "baftd check")})
