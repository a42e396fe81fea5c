"""Monotonic integer counters, with the tables that name and describe them."""

from __future__ import annotations

import threading
from collections.abc import Mapping

from baftd.limits import LARGEST

__all__ = ["DAEMON_COUNTERS", "JOB_COUNTERS", "Counters"]

JOB_COUNTERS: Mapping[str, str] = {
    "snapshots": "steps committed at the memory tier",
    "sealed": "shards sealed by ranks of this node",
    "verified": "shards on this node whose digest was recorded",
    "skipped": "snapshot skips reported by ranks of this node",
    "torn": "snapshots dropped because the state changed during the copy",
    "dead": "steps whose snapshot was aborted",
    "no_slot": "step boundaries at which no slot was free",
    "durable_written": "checkpoints committed at the durable tier",
    "durable_failed": "durable writes that failed",
    "durable_bytes": "bytes written to the durable tier",
    "durable_removed": "durable checkpoints removed by retention or gc",
    "copied": "steps replicated to other nodes",
    "not_copied": "steps whose replication was aborted",
    "copy_bytes_sent": "shard bytes sent to other nodes for their peer replicas",
    "copy_bytes_kept": "shard bytes fetched from other nodes to hold as peer replicas",
    "quarantined": "checkpoints quarantined after a failed verification",
    "restores": "restore plans used by resume()",
    "passed_over": "newer steps skipped by restore plans",
    "fenced": "processes of an older attempt that were fenced off from writing",
    "lost_ranks": "trainers that exited without finish(), leave() or a save after SIGTERM",
    "rescued": "snapshots completed from replicas after their rank died during the copy",
    "timings": "steps for which ranks of this node reported timings",
    "timings_refused": "invalid timing reports that were rejected",
    "steps_refused": "snapshot starts and skips rejected because their step was far ahead of the job",
    "events_lost": "step events dropped because a rank's buffer was full",
    "cadences_told_again": "times the snapshot schedule was resent to a rank that used an outdated one",
    "left_out": "steps without a snapshot because the interval is longer than one step",
    "probes": "snapshots skipped to measure their overhead",
    "intervals_lengthened": "increases of the job's snapshot interval",
    "intervals_shortened": "decreases of the job's snapshot interval",
    "divided_anew": "always 0; earlier releases counted deduplication plans that they replaced",
    "copy_plans": "copy plans made for ranks of this node",
    "plans_refused": "copy plans that could not be encoded, so the rank kept its previous plan",
    "overruns": "copy windows that closed before their planned bytes were copied",
    "fence_waits": "steps in which a rank waited for the copy at the staging barrier",
    "bytes_in_windows": "snapshot bytes copied inside windows",
    "bytes_outside": "snapshot bytes copied while no window was open",
    "late_work": "digests and durable writes that ran unthrottled because their deadline was near",
    "bytes_at_fence": "snapshot bytes copied at the staging barrier",
}
"""Counters of one job on one node."""

DAEMON_COUNTERS: Mapping[str, str] = {
    "messages": "messages received",
    "bad_messages": "messages rejected as malformed, from another protocol version, or with an invalid field",
    "foreign_peers": "messages from users who are not allowed to use this daemon",
    "errors_answered": "requests answered with an error",
    "reconnects": "client handshakes that presented an existing token",
    "swept_files": "files removed by the startup sweep and by gc",
    "journal_repairs": "journals and manifests with a torn or corrupt tail",
    "nodes_refused": "requests from other daemons rejected for a wrong key, name or field, or an older attempt",
    "bulk_sent": "shard bytes sent to other nodes",
    "bulk_fetched": "shard bytes fetched from other nodes",
    "bulk_refused": "bulk connections rejected for an invalid ticket or request",
    "internal_errors": "unexpected exceptions, each logged with its traceback",
}
"""Counters of one daemon."""

MAX_COUNT = LARGEST
"""Counters saturate at the largest integer a message can carry. A few hundred GB per step reach it in a week."""


class Counters:
    """Thread-safe counters for the names in `table`. Any other name raises `KeyError`."""

    def __init__(self, table: Mapping[str, str]) -> None:
        self._lock = threading.Lock()
        self._values = dict.fromkeys(table, 0)

    def add(self, name: str, count: int = 1) -> None:
        """Add a non-negative `count` to a counter, saturating at `MAX_COUNT`."""
        if count < 0:
            raise ValueError(f"counter {name} cannot decrease by {-count}")
        with self._lock:
            self._values[name] = min(MAX_COUNT, self._values[name] + count)

    def __getitem__(self, name: str) -> int:
        return self._values[name]

    def as_dict(self) -> dict[str, int]:
        """Return a copy of all values, in table order."""
        with self._lock:
            return dict(self._values)
