"""Group the settings by topic for `--help` and the settings reference, and name the everyday ones."""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["EVERYDAY", "group_settings"]

EVERYDAY = {
    "durable_dir": "directory for durable checkpoints",
    "durable_url": "object store instead, such as s3://bucket/prefix",
    "durable_every": "steps or time between durable checkpoints",
    "durable_keep": "limit on the durable checkpoints to keep",
    "interval": "steps or time between in-memory snapshots",
    "overhead_budget": "maximum increase in step time",
    "memory_limit": "maximum shared memory on this node",
    "exit_wait": "time to save the newest step on an early exit",
    "save_signal": "signal that saves the newest step, such as SIGUSR1",
    "strict": "raise instead of skipping a snapshot",
    "redis": "Redis server that coordinates several nodes",
    "http_listen": "address of the web page and /metrics",
    "unattended": "recover from hangs, NaNs and outages",
}
"""The settings that `--help` shows, each with a one-line summary."""

_TOPICS = {
    "durable checkpoints": ("durable_", "abandoned_retention", "divergence_check"),
    "snapshots": (
        "interval", "overhead_", "memory_", "slots", "deduplicate", "exit_wait", "on_demand", "save_signal", "strict",
        "accept", "audit", "engine", "parallel",
    ),
    "accelerators": ("device_", "launch_callback"),
    "cluster and monitoring": ("redis", "node", "domain", "listen", "bulk_", "keys_dir", "http_", "log_"),
    "replication": ("redundancy", "parity_group", "copies"),
    "restarts": ("unattended", "compile_cache"),
    "start-up": ("connect_timeout", "rendezvous_timeout", "restore_wait", "declare_timeout"),
    "directories and access": ("run_dir", "state_dir", "shm_dir", "clients"),
}  # fmt: skip
"""The prefixes of the setting names in each topic."""


def group_settings(names: Sequence[str]) -> dict[str, list[str]]:
    """Return the given settings by topic, in their order. Those that match no topic come last, as "other"."""
    groups: dict[str, list[str]] = {topic: [] for topic in (*_TOPICS, "other")}
    for name in names:
        groups[next((topic for topic, prefixes in _TOPICS.items() if name.startswith(prefixes)), "other")].append(name)
    return {topic: members for topic, members in groups.items() if members}
