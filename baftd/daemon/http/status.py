"""The parts of the daemon that the metrics, the readiness probe and the web page read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.status.queries import QueryHandler

__all__ = ["StatusSource"]


@dataclass(frozen=True)
class StatusSource:
    """Gives HTTP routes read access to a daemon that has started. Use only on the event loop."""

    context: DaemonContext
    jobs: Mapping[str, LocalJob]
    queries: QueryHandler
    is_stopping: Callable[[], bool]
