"""Test a daemon with ranks whose step boundaries advance by hundreds of steps, as with data sinking."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs, wait_until
from tests.daemon.pacing_helpers import AUTO, SLOW, job_of, paced
from tests.support.trainer import Trainer

pytestmark = pytest.mark.slow


@contextmanager
def attempt(dirs: Any, attempt_id: str) -> Iterator[list[Trainer]]:
    def join(trainer: Trainer) -> None:
        trainer.step = trainer.session.resume(takeover=True).step
        trainer.session.restored()

    with (
        Trainer(dirs, rank=0, world=2, incarnation=attempt_id) as first,
        Trainer(dirs, rank=1, world=2, incarnation=attempt_id) as second,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(join, (first, second)))
        yield [first, second]


def launch(ranks: list[Trainer], stride: int, *, skipped_by: int | None = None) -> bool:
    """End a launch on all ranks, wait for its commit if it is due, and return whether it was."""
    due = {trainer.session.due(trainer.step + stride, ended=True) for trainer in ranks}
    assert len(due) == 1
    for rank, trainer in enumerate(ranks):
        trainer.step += stride - 1
        if rank == skipped_by:
            trainer.step += 1
            trainer.session.skip(trainer.step, "for the test")
        else:
            trainer.one_step()
            trainer.wait_for_grant(30)
    if skipped_by is None and True in due:
        assert all(trainer.session.settle(30) for trainer in ranks)
    return due.pop()


def test_snapshots_durable_writes_and_milestones_follow_the_launch_that_passes_their_step(run_dirs: RunDirs) -> None:
    settings = {"durable_dir": str(run_dirs.durable), "durable_every": "2000 steps", "durable_keep_every": "4000 steps"}
    with Daemon(run_dirs, interval="1000 steps", durable_keep="1", **settings) as daemon:

        def train(ranks: list[Trainer], launches: int) -> list[int]:
            saved = []
            for _ in range(launches):
                if launch(ranks, 707):
                    saved.append(step := ranks[0].step)
                    if step % 2000 < 707:
                        wait_until(lambda: job_of(daemon).committed.get("durable") == saved[-1], "a durable write")
            return saved

        with attempt(run_dirs, "a" * 32) as ranks:
            assert train(ranks, 4) == [1414, 2121]
            assert launch(ranks, 300, skipped_by=1)
            assert train(ranks, 2) == [4542]
            assert job_of(daemon).counters.get("steps_refused", 0) == 0
        with attempt(run_dirs, "b" * 32) as ranks:
            assert ranks[0].step == 4542
            assert train(ranks, 6) == [5249, 6663, 7370, 8077]
            assert launch(ranks, 1300)

            def kept() -> list[int]:
                return sorted(int(path.stem.removeprefix("step-")) for path in run_dirs.durable.glob("job/step-*"))

            wait_until(lambda: kept() == [4542, 8077, 10084], lambda: f"retention: {kept()}")
            assert job_of(daemon).counters.get("timings_refused", 0) == 0


def test_an_automatic_interval_is_a_whole_number_of_launches_and_times_are_per_step(run_dirs: RunDirs) -> None:
    """Launches of 1,000 steps take 22 ms, and a snapshot at each of them would break the budget."""
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 1, machine=SLOW) as (rank,):
        step = 13

        def train() -> bool:
            nonlocal step
            every = rank.cadences[-1].every
            timings = rank.timings(step, copied=step // every > (step - 1000) // every)
            timings.stride = 1000
            rank.say(timings)
            rank.listen(0.002)
            step += 1000
            return rank.cadences[-1].every > 1000

        wait_until(train, "a longer interval")
        assert rank.cadences[-1].every % 1000 == 0
        status = daemon.status()
        (job,) = status.jobs
        assert job.counters.get("timings_refused", 0) == 0
        assert job.pacing is not None
        assert job.pacing.interval >= 1000
        assert 20e-6 < job.pacing.step_seconds < 70e-6
        assert 20e-6 < status.progress[job.job].step_seconds < 70e-6
