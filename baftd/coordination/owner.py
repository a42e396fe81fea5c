"""Who coordinates the jobs of a state directory: `<state_dir>/<job>/coordinator.json`.

A job whose history is in one coordinator must not be gone on with under another that knows nothing of it.
"""

from __future__ import annotations

import json
import threading
from pathlib import Path

from baftd.checkpoint.model.metadata import next_incarnation
from baftd.coordination.files import StateFiles
from baftd.errors import UsageError
from baftd.telemetry import get_logger

__all__ = ["FILE", "Owner"]

FILE = "coordinator.json"
_VERSION = 1


class Owner:
    """The owner's file of each job, as one coordinator sees it. All of it blocks."""

    def __init__(self, state_dir: Path, files: StateFiles, kind: str) -> None:
        """`kind`: "in-process" or "redis"."""
        self._state_dir = state_dir
        self._files = files
        self._kind = kind
        self._writing = threading.Lock()
        """Several questions about a job that is new here may claim it at once, each in a thread of its own."""
        self._log = get_logger("coordination")

    def check(self, job: str, node: str) -> str | None:
        """The last store of a job that is ours; None where nothing is known. Raises `UsageError` for another's."""
        path = self._state_dir / job / FILE
        found = self._read(job)
        if found is None:
            return None
        kind, owner, store = found
        if kind != self._kind:
            take = "`baftd adopt` takes its history into Redis" if self._kind == "redis" else "set `redis` again"
            raise UsageError(
                f"job {job}: {path} says that {kind} coordinates it, this daemon's coordinator is {self._kind}.",
                hint=f"Either {take}, or use another state_dir.",
            )
        if owner != node:
            raise UsageError(
                f"job {job}: {path} belongs to node {owner!r}, this is node {node!r}.",
                hint=f"Set node = {owner!r} if it was renamed; two nodes cannot share one state_dir.",
            )
        return store

    def check_all(self, node: str) -> None:
        """Raises `UsageError` when another coordinator has a job of this state directory."""
        for job in self._files.directories(self._state_dir):
            self.check(job, node)

    def has(self, job: str) -> bool:
        """Whether the file says that a coordinator of this kind has the job."""
        found = self._read(job)
        return found is not None and found[0] == self._kind

    def claim(self, job: str, node: str, store: str) -> None:
        """Say that this coordinator has the job. Raises `OSError`, `NoRoom`."""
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
        """Kind of the coordinator, node, store; None where there is no file, or none that can be read."""
        path = self._state_dir / job / FILE
        data = self._files.read(path)
        if data is None:
            return None
        try:
            found = json.loads(data)
            kind, owner, store = str(found["coordinator"]), str(found["node"]), str(found["store"])
            next_incarnation(store, 0)
        except (ValueError, KeyError, TypeError) as error:
            self._log.warning("coordinator_file_damaged", job=job, path=path, why=repr(error))
            return None
        return kind, owner, store
