"""Inject faults into a running cluster."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from baftd.errors import TryAgain
from scripts.harness.cluster import DEFAULT_TIMEOUT, Attempt, Cluster, Node
from scripts.harness.daemon import wait_until
from scripts.harness.numpy_trainer import ARRAYS, ELEMENTS, TrainerProcess

FOREVER = 1_000_000
"""Step count for runs that will be killed."""
FAULT_STEPS = 80
"""Training steps that a fault lasts: longer than a node's lease."""
NODE_NAMES = ["node-a", "node-b"]
SHARD_BYTES = ARRAYS * ELEMENTS * 8


def fill_disk(node: Node) -> None:
    """Fill the file system of the node's state directory."""
    with (node.dirs.state / "filler").open("wb", buffering=0) as filler, suppress(OSError):
        while filler.write(bytes(1 << 16)):
            pass
    assert shutil.disk_usage(node.dirs.state).free == 0


def free_disk(node: Node) -> None:
    """Undo `fill_disk`."""
    (node.dirs.state / "filler").unlink()


def flip_bit(path: Path, offset: int) -> None:
    """Flip one bit of the byte at `offset`."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1]))


def fetch_during_fault(
    cluster: Cluster, nodes: list[str], begin: Callable[[], object], end: Callable[[], object]
) -> tuple[Attempt, str, float]:
    """Launch ranks that fetch a shard from node-b over a slow link, and inject a fault halfway through.

    The fault lasts longer than a lease. Ranks that fail must report a retryable error, and are relaunched.

    Returns:
        The running attempt, the table's "Survivors" cell, and the time at which the fault ended.
    """
    sent_before = bytes_sent(cluster["node-b"])
    cluster.network.throttle("node-b", 0.5)
    attempt = cluster.launch(nodes, steps=FOREVER, pause=0.01, tell=True)
    wait_until(
        lambda: bytes_sent(cluster["node-b"]) > sent_before + SHARD_BYTES // 2, "node-b has sent half of a shard"
    )
    begin()
    assert not any(map(has_resumed_or_failed, attempt.ranks)), "the fetch finished before the fault began"
    until = time.monotonic() + 1.5
    wait_until(
        lambda: time.monotonic() > until or all(map(has_resumed_or_failed, attempt.ranks)),
        "the fault has lasted long enough",
    )
    end()
    cluster.network.throttle("node-b", None)
    since = time.monotonic()
    wait_until(
        lambda: all(map(has_resumed_or_failed, attempt.ranks)), "all ranks resume or fail", timeout=DEFAULT_TIMEOUT
    )
    failed = [event for rank in attempt.ranks if (event := rank.last("failed"))]
    if not failed:
        return attempt, "wait, then train", since
    assert {event["exit_code"] for event in failed} == {TryAgain.exit_code}, failed
    attempt.kill()
    attempt = cluster.launch(nodes, steps=FOREVER, pause=0.01, tell=True)
    return attempt, "stop with a reason, start again", since


def bytes_sent(node: Node) -> int:
    """Return the bytes sent on the node's network interface. Its daemon must be running."""
    lines = Path(f"/proc/{node.daemon.pid}/net/dev").read_text().splitlines()
    (counters,) = (line.split(":")[1].split() for line in lines if line.strip().startswith("eth0:"))
    return int(counters[8])


def has_resumed_or_failed(rank: TrainerProcess) -> bool:
    """Return whether the rank has resumed or reported an error."""
    rank.listen()
    return (rank.last("resumed") or rank.last("failed")) is not None
