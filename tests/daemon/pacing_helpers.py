"""Simulated ranks and pipeline trainers for tests of snapshot scheduling."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from baftd.scheduling.operations import StageTimes, Times
from baftd.scheduling.schedules import build
from baftd.scheduling.simulate import simulate
from baftd.wire.messages import JobStatus
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.numpy_trainer import TrainerProcess
from tests.support.fakes.paced_rank import Machine, PacedRank
from tests.support.fakes.wire_rank import WireRank, together

A, B = "a" * 32, "b" * 32
MIB = 1 << 20
SLOW = Machine(busy=10.0, windows=(1.0, 1.0), inside=4e5, fence=2e5, boundary=2.0)
"""8 MiB, a stall of 2 ms and 21 ms of copying, in steps of 22 ms, of which 2 are windows."""
ROOMY = Machine(busy=5.0, windows=(6.0, 6.0), inside=16e5, fence=2e5)
"""Steps of the same length, with windows for twice the 8 MiB."""
AUTO = {"interval": "auto", "overhead_budget": "1 %", "overhead_probe": "off"}


@contextmanager
def paced(dirs: RunDirs, world: int, incarnation: str = A, **how: object) -> Iterator[list[PacedRank]]:
    """Yield all ranks of an attempt, resumed and registered. `how` may set `machine`, `nbytes` and `job`."""
    ranks = [PacedRank(dirs, rank, world, incarnation, **how) for rank in range(world)]
    try:
        for rank in ranks:
            rank.hello()
        together(ranks, lambda rank: rank.resume(takeover=True))
        together(ranks, WireRank.restored)
        together(ranks, lambda rank: rank.lay_out())
        yield ranks
    finally:
        for rank in ranks:
            rank.close()


def train(ranks: Sequence[PacedRank], first: int, last: int, pause: float = 0.002) -> None:
    """Report timings for a few hundred steps per second. The daemon decides on its own timer."""
    for step in range(first, last):
        for rank in ranks:
            rank.listen(pause / len(ranks))
            rank.tell(step)


def until(
    ranks: Sequence[PacedRank], first: int, ready: Callable[[], bool], what: Callable[[], str], most: int = 10_000
) -> int:
    """Train until `ready` returns True, for at most 30 s. Return the next step."""
    deadline = time.monotonic() + 30
    for step in range(first, first + most):
        train(ranks, step, step + 1)
        if step % 10 == 0 and ready():
            return step + 1
        if time.monotonic() > deadline:
            break
    raise AssertionError(f"not at step {step}: {what()}")


def settled(daemon: Daemon, ranks: Sequence[PacedRank]) -> int:
    """Train until a longer interval is stable and within the budget. Return the next step."""
    newest: list[int] = []

    def stands() -> bool:
        newest.append(ranks[0].cadences[-1].every)
        pacing = job_of(daemon).pacing
        if pacing is None or pacing.expected > pacing.budget:
            return False
        return 1 < pacing.interval == newest[-1] and newest[-8:] == newest[-1:] * 8

    return until(ranks, 1, stands, lambda: f"{job_of(daemon)}")


def job_of(daemon: Daemon, name: str = "") -> JobStatus:
    """Return the status of the named job, or of the only one."""
    (job,) = (job for job in daemon.status().jobs if name in ("", job.job))
    return job


def trained_past(daemon: Daemon, step: int) -> bool:
    """Return True if the current attempt has reported timings and committed a step after `step`."""
    job = job_of(daemon)
    return job.pacing is not None and job.committed.get("memory", 0) > step


def stages(ranks: int, micro: int, forward: float, backward: float) -> list[dict[str, Any]]:
    """Return each rank's operations in a 1F1B pipeline, timed in seconds from the start of the step."""
    schedule = build("Schedule1F1B", ranks, micro)
    timeline = simulate(schedule, Times.uniform(ranks, StageTimes(forward=forward, backward=backward)))
    return [
        {
            "said": {
                "name": schedule.name, "ranks": ranks, "place": rank, "stages": ranks, "own": [rank], "micro": micro,
                "order": [[int(op.kind), op.stage, op.micro] for op in schedule.order[rank]],
            },
            "operations": [
                [int(timed.operation.kind), timed.operation.stage, timed.operation.micro, timed.begin, timed.end]
                for timed in timeline.operations[rank]
            ],
            "period": timeline.period,
        }
        for rank in range(ranks)
    ]  # fmt: skip


@contextmanager
def pipeline(dirs: RunDirs, specs: list[dict[str, Any]], **options: Any) -> Iterator[list[TrainerProcess]]:
    """Yield one trainer process per pipeline stage."""
    barrier = dirs.shm / "meeting"
    barrier.write_bytes(bytes(8 * len(specs)))
    specs = [{**stage, "meet": str(barrier)} for stage in specs]
    with ExitStack() as stack:
        yield [
            stack.enter_context(
                TrainerProcess(
                    dirs, rank=rank, world=len(specs), incarnation=A, stage=stage, settle=False, job="pipe", **options
                )
            )
            for rank, stage in enumerate(specs)
        ]
