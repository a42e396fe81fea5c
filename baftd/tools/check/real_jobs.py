"""Notice jobs that start on the user's own daemon during a check.

A service that is already running, such as a Ray cluster, starts trainers with its own environment, so they escape the
private daemon. Nothing ties them to the command, and someone else may have started the job, so it is only reported.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from baftd.errors import BaftError
from baftd.wire.client import Connection
from baftd.wire.messages import StatusReply, StatusRequest

_POLL_INTERVAL = 5.0


class RealJobs:
    """Compares the status of the daemon at `socket` with the first one that it gave. `warn` prints a message."""

    def __init__(self, socket: Path, warn: Callable[[str], None]) -> None:
        self.started: list[str] = []
        """The jobs that have new trainers or a new attempt."""
        self._socket, self._warn = socket, warn
        self._before = self._read()
        self._polled_at = time.monotonic()

    def poll(self, *, force: bool = False) -> None:
        """Update `started` if that is due, and warn once about each job."""
        if not force and time.monotonic() - self._polled_at < _POLL_INTERVAL:
            return
        found, self._polled_at = self._read(), time.monotonic()
        if self._before is None:
            self._before = found
        elif found is not None:
            for job in sorted({job for job, _ in found - self._before}.difference(self.started)):
                self.started.append(job)
                self._warn(
                    f"job {job} has started on your real daemon. If this command started it, it is training with your "
                    "real checkpoints, and the check cannot stop it."
                )

    def _read(self) -> set[tuple[str, str]] | None:
        """Return each job's attempt and trainers, or None if the daemon does not answer. A check works without it."""
        try:
            if not self._socket.exists():
                return set()
            with Connection(self._socket, connect_timeout=0.5) as connection:
                reply = connection.request(StatusRequest(remains=True), 10.0)
        except (BaftError, OSError):
            return None
        if not isinstance(reply, StatusReply):
            return None
        return {
            *((job, f"epoch {one.epoch}") for job, one in reply.progress.items()),
            *((job.job, f"pid {client.pid}") for job in reply.jobs for client in job.clients),
        }
