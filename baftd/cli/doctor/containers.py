"""Check that this process, which may be in another container, shares memory with the daemon."""

from __future__ import annotations

import contextlib
from pathlib import Path

from baftd.cli.doctor.finding import Finding
from baftd.system.procfs import file_id
from baftd.wire.messages import StatusReply

__all__ = ["check_shared_memory"]


def check_shared_memory(shm_dir: Path, status: StatusReply) -> list[Finding]:
    """Return a failure if the daemon's `shm_dir` is neither at its own path nor at this process's `shm_dir`."""
    if not status.shm_dir_id:  # The daemon has not measured its memory yet.
        return []
    for path in (status.shm_dir, shm_dir):
        with contextlib.suppress(PermissionError):
            if file_id(path) == status.shm_dir_id:
                return []
    text = f"the daemon's shm_dir, {status.shm_dir}, is not mounted here, so trainers cannot run in this container"
    advice = "Mount it into this container. If it is mounted at another path, set BAFTD_SHM_DIR to that path."
    return [Finding("daemon's memory", "fail", text, advice)]
