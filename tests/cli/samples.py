"""Daemon replies and layouts that several CLI test modules use."""

from __future__ import annotations

from typing import Any

from baftd import __version__
from baftd.checkpoint.sharding.layout import LayoutBuilder, RankPosition
from baftd.checkpoint.sharding.ranges import full_box
from baftd.wire.messages import ClientStatus, JobStatus, LayoutReply, PacingStatus, RankLayout, RankPacing, StatusReply
from baftd.wire.messages.job_reports import JobProgress, JobSummary, TierCheckpoint

MIB = 1 << 20

FOUR_STAGES = {
    "world": 4,
    "order": ["pp"],
    "axes": {"pp": 4},
    "tensors": [{"name": "w.{i}", "each": {"i": 4}, "along": {"i": "pp"}, "shape": [1 << 20], "dtype": "F32"}],
}
"""4 MiB on each of four stages."""


def summary_of(committed: dict[Any, int]) -> JobSummary:
    """Return the summary of a job that has these steps in its tiers."""
    checkpoints = {tier: TierCheckpoint(step) for tier, step in committed.items()}
    return JobSummary(resume_step=max(committed.values(), default=None), checkpoints=checkpoints)


STATUS = StatusReply(
    node="node-a",
    pid=4321,
    version=__version__,
    uptime=250.0,
    coordinator="in-process",
    shm_dir="/dev/shm",
    durable_dir="/ckpt",
    rss_bytes=50 << 20,
    counters={"messages": 100, "bad_messages": 2, "internal_errors": 0},
    jobs=[
        JobStatus(
            job="gpt",
            epoch=2,
            world=2,
            highest_step=12,
            committed={"memory": 12, "durable": 10},
            clients=[
                ClientStatus(rank=0, pid=100, state="training", step=12, slots=["committed 12", "free"]),
                ClientStatus(rank=1, pid=101, state="training", step=12),
            ],
            counters={"snapshots": 12, "skipped": 1, "torn": 0},
            last_skip="step 7, rank 1: no slot was free",
            held_ms_median=0.42,
            slot_bytes=12 << 20,
        )
    ],
    progress={
        "gpt": JobProgress(state="training", step=12, step_age=0.0, summary=summary_of({"memory": 12, "durable": 10}))
    },
)


PACING = PacingStatus(
    interval=3,
    rung="interval",
    why="rank 5 copies 310 MB of 1.0 GB in its windows; the rest takes 41 ms, 1 % of 3 steps is 45 ms",
    slowest=5,
    slowest_node="n1",
    step_seconds=1.5,
    budget=0.01,
    expected=0.0091,
    expected_error=0.0003,
    measured=True,
    overhead=0.0084,
    overhead_error=0.0003,
    pairs=212,
    probe=64,
    failures=2,
    young_daly=5400.0,
    ranks=[
        RankPacing(
            rank=4,
            rung="fence",
            bytes=1 << 30,
            window_seconds=0.21,
            in_windows=310 << 20,
            outside=0,
            at_fence=714 << 20,
            fence_seconds=0.041,
            held_seconds=0.0004,
            overruns=2,
            copy_rate=9.0e9,
        )
    ],
)


def status(*jobs: str, pacing: PacingStatus | None = None) -> StatusReply:
    return StatusReply(
        node="n0", pid=1, version="0.1", uptime=5.0, coordinator="in-process", shm_dir="/dev/shm", durable_dir="",
        rss_bytes=1, counters={},
        jobs=[
            JobStatus(
                job=job, epoch=1, world=8, highest_step=40, committed={"memory": 39}, clients=[],
                counters={"probes": 3, "overruns": 2}, pacing=pacing,
            )
            for job in jobs
        ],
    )  # fmt: skip


def running(world: int = 2, **changes: Any) -> LayoutReply:
    builder = LayoutBuilder(world)
    for rank in range(world):
        builder.place(RankPosition(rank, stages=(0,), coordinates={"dp": rank}))
    builder.add("model.w", "F32", (256, 1024), {rank: (full_box((256, 1024)),) for rank in range(world)})
    reply: dict[str, Any] = {
        "job": "gpt",
        "epoch": 3,
        "world": world,
        "layout": builder.build().encode(),
        "ranks": [
            RankLayout(rank=rank, node="here", small_room=MIB, image_bytes=3 * MIB, slots=3) for rank in range(world)
        ],
        "slots": 3,
        "durable": True,
    }
    return LayoutReply(**{**reply, **changes})
