"""Record which coordinator owns each job, in `<state_dir>/<job>/coordinator.json`.

This prevents resuming a job under a coordinator that does not have its history.
"""

from __future__ import annotations

import json
import threading
from pathlib import Path

from baftd.checkpoint.model.ids import next_incarnation
from baftd.coordination.files import StateFiles
from baftd.errors import UsageError
from baftd.telemetry import get_logger

__all__ = ["FILE", "Owner"]

FILE = "coordinator.json"
_VERSION = 1


class Owner:
    """Reads and writes the ownership files on behalf of one coordinator. All methods block."""

    def __init__(self, state_dir: Path, files: StateFiles, kind: str) -> None:
        """Create the accessor. `kind` is "in-process" or "redis"."""
        self._state_dir = state_dir
        self._files = files
        self._kind = kind
        self._writing = threading.Lock()
        """Concurrent requests for a new job may each claim it from their own thread."""
        self._log = get_logger("coordination")

    def check(self, job: str, node: str) -> str | None:
        """Return the job's last store ID, or None if unknown. Raise `UsageError` if another coordinator owns it."""
        path = self._state_dir / job / FILE
        record = self._read(job)
        if record is None:
            return None
        kind, owner, store = record
        if kind != self._kind:
            remedy = (
                "run `baftd adopt` to migrate its history to Redis" if self._kind == "redis" else "set `redis` again"
            )
            raise UsageError(
                f"job {job}: {path} says that its coordinator is {kind}, but this daemon uses {self._kind}.",
                hint=f"Either {remedy}, or use another state_dir.",
            )
        if owner != node:
            raise UsageError(
                f"job {job}: {path} belongs to node {owner!r}, but this is node {node!r}.",
                hint=f"Set node = {owner!r} if it was renamed; two nodes cannot share one state_dir.",
            )
        return store

    def check_all(self, node: str) -> None:
        """Raise `UsageError` if another coordinator owns any job in the state directory."""
        for job in self._files.directories(self._state_dir):
            self.check(job, node)

    def owns(self, job: str) -> bool:
        """Return True if a coordinator of this kind owns the job."""
        record = self._read(job)
        return record is not None and record[0] == self._kind

    def claim(self, job: str, node: str, store: str) -> None:
        """Record this coordinator as the job's owner. Raise `OSError` or `NoRoom` on failure."""
        directory = self._state_dir / job
        text = {"version": _VERSION, "coordinator": self._kind, "node": node, "store": store}
        with self._writing:
            self._files.make_directory(directory)
            self._files.replace(directory / FILE, (json.dumps(text, indent=1) + "\n").encode())

    def remove(self, job: str) -> None:
        """Delete the job's files from the state directory."""
        directory = self._state_dir / job
        with self._writing:
            for name in ("history", "manifest", FILE):
                for suffix in ("", ".new", ".damaged"):
                    self._files.remove(directory / f"{name}{suffix}")
            self._files.remove_directory(directory)

    def _read(self, job: str) -> tuple[str, str, str] | None:
        """Return (coordinator kind, node, store ID), or None if the file is missing or corrupt."""
        path = self._state_dir / job / FILE
        data = self._files.read(path)
        if data is None:
            return None
        try:
            record = json.loads(data)
            kind, owner, store = str(record["coordinator"]), str(record["node"]), str(record["store"])
            next_incarnation(store, 0)
        except (ValueError, KeyError, TypeError) as error:
            self._log.warning("coordinator_file_damaged", job=job, path=path, why=repr(error))
            return None
        return kind, owner, store
