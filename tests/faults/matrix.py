"""Faults and phases of the table in README.md. The peer replica faults are in test_peer_faults.py."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from scripts.harness.cluster import Cluster
from tests.faults.injection import fill_disk, free_disk

TRAINING, STARTING, FETCHING, ENDING = "ranks train", "ranks start", "shards are fetched", "the job ends"
SPARE = "start with another node"

Action = Callable[[Cluster], object]

CLUSTER_FAULTS: dict[str, tuple[Action, Action]] = {
    "a daemon is killed": (lambda c: c["node-b"].daemon.kill(), lambda c: c["node-b"].daemon.start()),
    "a daemon freezes": (lambda c: c["node-b"].daemon.freeze(), lambda c: c["node-b"].daemon.thaw()),
    "Redis is killed": (lambda c: c.redis.kill(), lambda c: c.redis.start()),
    "Redis loses its data": (lambda c: c.redis.kill(), lambda c: c.redis.restart(empty=True)),
    "Redis freezes": (lambda c: c.redis.freeze(), lambda c: c.redis.thaw()),
    "Redis is slow": (lambda c: c.network.throttle("redis", 0.1), lambda c: c.network.throttle("redis", None)),
    "a disk is full": (lambda c: fill_disk(c["node-b"]), lambda c: free_disk(c["node-b"])),
    "a node is cut from Redis": (lambda c: c.network.cut("node-b", "redis"), lambda c: c.network.heal()),
    "nodes are cut from each other": (lambda c: c.network.cut("node-a", "node-b"), lambda c: c.network.heal()),
    "a node is cut from all": (lambda c: c.network.isolate("node-b"), lambda c: c.network.heal()),
}
"""Fault -> (inject, recover). Each is tested while ranks train, start and fetch shards."""

STANDALONE_ROWS = {
    ("Redis is gone for a minute", TRAINING),
    ("clocks are an hour apart", STARTING),
    ("a node that counts as lost returns", TRAINING),
    ("two restores at once", STARTING),
    ("a node dies", STARTING),
    ("a node dies", FETCHING),
    ("a bit flips in a slot", FETCHING),
    ("a bit flips on disk", STARTING),
    ("a bit flips on the wire", FETCHING),
}
"""(fault, phase) of the cluster faults that have their own test."""


EXIT_STEP = 5
"""The last step that all ranks complete before one exits."""
STUCK = {"stuck_at": EXIT_STEP}
"""Options for a rank that blocks, as in a collective."""

EXIT_PHASES: dict[str, Sequence[Mapping[str, object]]] = {
    "a rank computes": (STUCK, {"kill": {"step": EXIT_STEP, "chunk": 1}}),
    "ranks wait for each other": (STUCK, STUCK),
    "a rank updates": (STUCK, {"kill": {"update": EXIT_STEP}}),
}
"""Phase -> options of each rank. The dying rank's snapshot is partial in the first phase, and complete otherwise."""

DEATHS = {"a rank with replicas dies": True, "a rank without replicas dies": False}
TERMINATION = ("all ranks get SIGTERM", "ranks wait for each other")

EXIT_ROWS = {TERMINATION, *((fault, phase) for fault in DEATHS for phase in EXIT_PHASES)}


STORE_FAULTS: dict[str, tuple[str, object]] = {
    "the object store refuses": ("refuses", True),
    "the object store hangs": ("hangs", True),
    "the object store is slow": ("rate", 20_000.0),
}
"""Fault -> (attribute of the faulty proxy, its value during the fault)."""

STORE_ROWS = {(fault, phase) for fault in STORE_FAULTS for phase in (TRAINING, ENDING)}
