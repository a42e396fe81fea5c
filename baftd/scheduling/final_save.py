"""The expected time from SIGTERM until a job's last step is durable."""

from __future__ import annotations

ASSUMED_SHARD_RATE = 1e9
"""Bytes per second at which each of a node's shards is written, until a write has been measured."""


def final_save_seconds(*, step_seconds: float, commit_seconds: float, node_bytes: float, disk_rate: float) -> float:
    """Return the time of a final save, whose phases do not overlap.

    Args:
        step_seconds: The step that must finish first, or 0 if the ranks can save the previous one.
        commit_seconds: The time to copy and digest a snapshot.
        node_bytes: The size of one node's shards, which are written concurrently.
        disk_rate: The bytes per second that this node can write.
    """
    return step_seconds + commit_seconds + node_bytes / disk_rate
