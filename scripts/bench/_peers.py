"""Copies on other nodes: how fast one gets there, and what they cost a job that keeps every core busy."""

from __future__ import annotations

import statistics
import sys
from pathlib import Path
from typing import Any

from _effects import effects, overlap
from _overhead_run import Job, run_job
from _report import Report, ratio
from _restores import Rank
from cluster import bench

from baftd.wire.client import Connection
from baftd.wire.messages import TraceReply, TraceRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

__all__ = ["copies", "overhead"]

WARM = 3
"""Copies that make the pages of their places; later ones write them again."""
LOOK = 0.25
"""Seconds between two questions whether a copy is there: each takes CPU from the daemon that copies."""
SETTLE = 40
"""Steps at the beginning that do not count: the daemon learns the windows, and makes the pages of slots and copies."""
PROBE = "4 steps"
"""One step in this many has no snapshot, as the daemon draws it."""
TRAINING = {"kind": "matmul", "schedule": "Schedule1F1B", "micro": 4, "batch": 512, "width": 1024, "layers": 4}
"""The longer of the contended jobs of bench/overhead.py."""


def copies(report: Report, *, nbytes: int, rounds: int) -> None:
    """Add how long a shard takes into the memory of another node, between real daemons, against a plain socket copy."""
    series: dict[str, list[float]] = {"ours": [], "plain": []}
    with (
        bench(nbytes) as plain,
        Zygote() as zygote,
        Cluster(2, zygote=zygote, durable_every="1000000 steps", redundancy="peer") as cluster,
    ):
        incarnation = f"{1:032x}"
        ranks = [Rank(cluster[node], "bench", rank, 2, incarnation, size)
                 for rank, (node, size) in enumerate((("node-a", nbytes), ("node-b", 10**6)))]  # fmt: skip
        try:
            for rank in ranks:
                rank.hear()
            for number in range(1, rounds + WARM + 2):  # of the last step nothing is known until the next
                for rank in ranks:
                    rank.tell("train")
                for rank in ranks:
                    rank.hear()
                _wait_copied(cluster, number)
                series["plain"].append(plain.bare())
            taken = _copied(cluster["node-b"].dirs.run / "baftd.sock")
            series["ours"] = [taken[number] for number in range(WARM + 1, rounds + WARM + 1)]
            series["plain"] = series["plain"][WARM : rounds + WARM]
        finally:
            for rank in ranks:
                rank.end()
    how = f"{nbytes / 1e9:.2f} GB, slot to another node's memory, digests checked: sendfile + recv_into / ours"
    report.add("peer_ratio", ratio(series["plain"], series["ours"]), unit="", goal=0.8, better="higher", how=how)
    report.steady("peer_ratio", series["plain"])


def _wait_copied(cluster: Cluster, step: int) -> None:
    wait_until(lambda: cluster.committed("node-b", "bench", tier="peer") >= step, "copies", timeout=60, pause=LOOK)


def _copied(socket: Path) -> dict[int, float]:
    """Step -> seconds in which the node took in its copy of it, as its daemon has noted them."""
    with Connection(socket, connect_timeout=5.0) as connection:
        trace = connection.request(TraceRequest(job="bench"), 30.0)
    assert isinstance(trace, TraceReply)
    return {one.step: one.duration / 1e9 for one in trace.spans if one.what == "keep" and one.rank == 0}


def overhead(report: Report, disk: Path, *, seconds: float, state: int, quick: bool) -> None:
    """Add what snapshots and copies on other nodes cost 2 ranks, on a node each, that keep both cores busy."""
    settle = 4 if quick else SETTLE
    spec: dict[str, Any] = {**TRAINING, "state": state}
    if quick:
        spec |= {"width": 128, "layers": 1}
    job = Job("with-peers", 2, spec, seconds, settle=settle, nodes=2, script="_peers_rank.py",
              settings={"interval": "auto", "overhead_probe": PROBE, "redundancy": "peer"})  # fmt: skip
    print(f"overhead_with_peers_percent: {seconds:.0f} s", file=sys.stderr, flush=True)
    record = run_job(job, disk)
    rows = list(zip(*(rank["steps"] for rank in record.ranks), strict=True))[settle:]
    steps = [(min(one["begin"] for one in row), max(one["end"] for one in row)) for row in rows]
    copied = [(begin, end) for what, begin, end in record.spans if what == "keep" and end > steps[0][0]]
    if len(steps) < 20 or not copied:
        report.note(f"overhead_with_peers_percent: too little in {seconds:.0f} s: {len(steps)} steps")
        return
    taken = [statistics.fmean(one["end"] - one["begin"] for one in row) for row in rows]
    snapshots = [float(row[0]["snapshot"]) for row in rows]
    parts = effects(taken, [snapshots, overlap(steps, copied)])
    pacing = record.pacing[-1] if record.pacing else None
    how = f"{state / 1e6:.0f} MB a rank, steps of {statistics.median(taken) * 1e3:.0f} ms, n={len(steps)}"
    for name, (value, error), goal, what in (
        ("overhead_with_peers_percent", parts[2], 1.0, how),
        ("overhead_of_snapshots_percent", parts[0], None, f"of that; in {statistics.fmean(snapshots):.0%} of steps"),
        ("overhead_of_copies_percent", parts[1], None, "of that: beside steps in which nothing is copied"),
    ):
        report.add(name, (100 * value, 100 * error), unit="%", goal=goal, better="lower", how=what)
    interval = f"interval in memory {pacing.interval}: {pacing.why}" if pacing else "the daemon said nothing"
    every = len(steps) / (len(copied) / len(record.ranks))
    report.add("interval_peers_steps", (every, 0.0), unit="steps", goal=3.0, better="lower", how=interval)
