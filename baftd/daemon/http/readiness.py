"""The readiness probe, which tells a rolling update when it may continue with the next node.

Readiness describes the daemon, not its jobs. A failing job or durable tier does not affect it: restarting daemons would
not help, and Kubernetes replaces pods that are not ready without regard to `maxUnavailable`.
"""

from __future__ import annotations

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.http.status import StatusSource

__all__ = ["ReadinessProbe"]

RECONNECT_TIMEOUT = 30.0
"""Seconds after startup for which trainers are awaited. A suspended trainer must not block an update forever."""


class ReadinessProbe:
    """Checks a daemon that has finished starting. Create it at that time."""

    def __init__(self, source: StatusSource) -> None:
        self._source = source
        self._started = source.context.clock()
        self._was_ready = False

    def reasons(self) -> list[str]:
        """Return why the daemon is not ready, or nothing if it is. Never waits."""
        context = self._source.context
        reasons = ["The daemon is shutting down."] if self._source.is_stopping() else []
        health = context.coordinator.health()
        # A daemon that is in service rides out a short outage, such as a failover.
        if not health.reachable and (not self._was_ready or health.away >= context.settings.node_lease):
            reasons.append(f"The coordinator has been unreachable for {health.away:.0f} s; see `baftd status`.")
        if not self._was_ready and context.clock() - self._started < RECONNECT_TIMEOUT:
            for job in self._source.jobs.values():
                if ranks := self._source.queries.activity.unconnected_ranks(job):
                    reasons.append(f"Waiting for {format_ranks(ranks)} of job {job.name} to reconnect.")
        self._was_ready = self._was_ready or not reasons
        return reasons
