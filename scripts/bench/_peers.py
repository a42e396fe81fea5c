"""Peer replication benchmarks: transfer throughput, and the overhead for a job that keeps every core busy."""

from __future__ import annotations

import statistics
import sys
from pathlib import Path
from typing import Any

from _budget import count_rounds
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

__all__ = ["bench_replication", "bench_replication_overhead"]

WARMUP_TRANSFERS = 3
"""Unmeasured transfers that fault in the replica buffers; later ones reuse the pages."""
POLL_INTERVAL = 0.25
"""Seconds between polls for a replica. Each poll takes CPU from the daemon that is copying."""
SETTLE = 25
"""Unmeasured initial steps, in which the daemon learns the bubbles and faults in slots and replica buffers."""
PROBE = "4 steps"
"""On average one step in this many has no snapshot; the daemon picks them at random."""
TRAINING = {"kind": "matmul", "schedule": "Schedule1F1B", "micro": 4, "batch": 512, "width": 1024, "layers": 4}
"""The longer of the CPU-bound jobs in overhead.py."""


def bench_replication(report: Report, *, nbytes: int, rounds: int, seconds: float | None = None) -> None:
    """Report shard replication throughput between real daemons, relative to a plain socket copy.

    If given, `seconds` replaces `rounds` as the limit.
    """
    series: dict[str, list[float]] = {"ours": [], "plain": []}
    with (
        bench(nbytes) as plain,
        Zygote() as zygote,
        Cluster(2, zygote=zygote, durable_every="1000000 steps", redundancy="peer") as cluster,
    ):
        incarnation = f"{1:032x}"
        ranks = [Rank(cluster[node], "bench", rank, 2, incarnation, [str(size)])
                 for rank, (node, size) in enumerate((("node-a", nbytes), ("node-b", 10**6)))]  # fmt: skip
        try:
            for rank in ranks:
                rank.receive()
            taken: dict[int, float] = {}
            # One extra step, because a step's trace is available only after the next one.
            for number in count_rounds(rounds, seconds, warm_up=WARMUP_TRANSFERS + 1):
                for rank in ranks:
                    rank.send("train")
                for rank in ranks:
                    rank.receive()
                _wait_replicated(cluster, number + 1)
                series["plain"].append(plain.bare())
                taken |= _transfer_times(cluster["node-b"].dirs.run / "baftd.sock")  # only recent steps are kept
            last_step = len(series["plain"])
            series["ours"] = [taken[step] for step in range(WARMUP_TRANSFERS + 1, last_step)]
            series["plain"] = series["plain"][WARMUP_TRANSFERS:-1]
        finally:
            for rank in ranks:
                rank.kill()
    how = f"{nbytes / 1e9:.2f} GB from a slot to a peer's memory, verified; throughput relative to sendfile + recv_into"
    report.add("peer_ratio", ratio(series["plain"], series["ours"]), unit="", goal=0.8, better="higher", how=how)
    report.warn_if_noisy("peer_ratio", series["plain"])


def _wait_replicated(cluster: Cluster, step: int) -> None:
    wait_until(
        lambda: cluster.committed("node-b", "bench", tier="peer") >= step, "copies", timeout=60, pause=POLL_INTERVAL
    )


def _transfer_times(socket: Path) -> dict[int, float]:
    """Return the seconds that the node took to receive each step's replica, from its daemon's trace."""
    with Connection(socket, connect_timeout=5.0) as connection:
        trace = connection.request(TraceRequest(job="bench"), 30.0)
    assert isinstance(trace, TraceReply)
    return {one.step: one.duration / 1e9 for one in trace.spans if one.what == "keep" and one.rank == 0}


def bench_replication_overhead(report: Report, disk: Path, *, seconds: float, state: int, quick: bool) -> None:
    """Report the overhead of snapshots and replication for two CPU-bound ranks, each on its own node."""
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
        report.note(f"overhead_with_peers_percent: too few steps or replicas ({len(steps)} steps in {seconds:.0f} s)")
        return
    taken = [statistics.fmean(one["end"] - one["begin"] for one in row) for row in rows]
    snapshots = [float(row[0]["snapshot"]) for row in rows]
    parts = effects(taken, [snapshots, overlap(steps, copied)])
    pacing = record.pacing[-1] if record.pacing else None
    how = f"{state / 1e6:.0f} MB per rank, steps of {statistics.median(taken) * 1e3:.0f} ms, n={len(steps)}"
    how += f", {len(copied) // len(record.ranks)} replications"
    for name, (value, error), goal, what in (
        ("overhead_with_peers_percent", parts[2], 1.0, how),
        (
            "overhead_of_snapshots_percent",
            parts[0],
            None,
            f"share due to snapshots, taken in {statistics.fmean(snapshots):.0%} of steps",
        ),
        ("overhead_of_copies_percent", parts[1], None, "share due to replication, relative to steps without it"),
    ):
        report.add(name, (100 * value, 100 * error), unit="%", goal=goal, better="lower", how=what)
    if pacing:
        report.note(
            f"the daemon expects {pacing.expected:.2%}, of which {pacing.replication_overhead:.2%} is replication and "
            f"{pacing.base_overhead:.2%} is a stall of every step, which this comparison cannot see"
        )
    interval = f"snapshot interval {pacing.interval}: {pacing.why}" if pacing else "no planner status"
    every = len(steps) / (len(copied) / len(record.ranks))
    report.add("interval_peers_steps", (every, 0.0), unit="steps", goal=None, better="lower", how=interval)
