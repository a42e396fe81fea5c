"""Rate-limited logging of rejected requests, so that a retrying client is named but cannot flood the log."""

from __future__ import annotations

from baftd.telemetry.log import Logger

__all__ = ["RejectionLog"]

MAX_TRACKED = 1024
"""Maximum (kind, client) pairs that are counted. At the limit, all counts are reset."""


class RejectionLog:
    """Logs rejected requests at a decreasing rate. Not thread-safe."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._times: dict[tuple[str, str], int] = {}

    def record(self, kind: str, who: str, why: str) -> None:
        """Count a rejection, and log the 1st, 10th, 100th and every 1000th for each kind and client.

        `why` completes a sentence that starts with `who`.
        """
        if len(self._times) >= MAX_TRACKED:
            self._times.clear()
        times = self._times[kind, who] = self._times.get((kind, who), 0) + 1
        if times in (1, 10, 100) or times % 1000 == 0:
            self._log.warning("refused", field=kind, why=f"{who} {why}", times=times)
