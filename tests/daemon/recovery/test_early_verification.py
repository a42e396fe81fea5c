"""The daemon verifies a job's slots while the job starts. Damage before or after that is never restored."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.wire.messages import PrefetchRequest, RestoreReply, RestoreRequest
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from tests.daemon.recovery.test_corruption import damage, resume_and_finish
from tests.support.supervised import SupervisedRun

pytestmark = pytest.mark.full


@pytest.fixture
def killed(run_dirs: RunDirs) -> Iterator[tuple[Daemon, Path]]:
    """The daemon of a killed job, and the slot of its newest step, which is 5. An older step is durable."""
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_every="3 steps") as daemon:
        with TrainerProcess(run_dirs, steps=9, kill={"step": 6}, pause=0.15) as trainer:
            trainer.wait()
        plan = daemon.request(RestoreRequest(job="fault", dry_run=True))
        assert isinstance(plan, RestoreReply)
        assert (plan.step, plan.sources[0].tier) == (5, "memory")
        yield daemon, Path(plan.sources[0].where)


def verify_early(daemon: Daemon, event: str = "verified_early") -> None:
    daemon.request(PrefetchRequest(job="fault"))
    wait_until(lambda: f"event={event}" in daemon.log, lambda: f"{event}: {daemon.log}")


def test_baftd_run_verifies_before_the_script_attaches(run_dirs: RunDirs, killed: tuple[Daemon, Path]) -> None:
    daemon, _ = killed
    run = SupervisedRun(run_dirs, [sys.executable, "-c", "import time; time.sleep(60)"], "--job=fault")
    try:
        wait_until(lambda: "event=verified_early" in daemon.log, lambda: f"a verification: {run.output}")
        assert resume_and_finish(run_dirs) == 5
    finally:
        run.close()


@pytest.mark.parametrize(("when", "how"), [("before", "flipped"), ("after", "flipped"), ("after", "truncated")])
def test_damage_leads_to_an_older_step(run_dirs: RunDirs, killed: tuple[Daemon, Path], when: str, how: str) -> None:
    daemon, slot = killed
    if when == "after":
        verify_early(daemon)
    damage(slot, how)
    if when == "before":
        verify_early(daemon, "not_verified_early")
    assert resume_and_finish(run_dirs) in (3, 4)
    assert daemon.status().counters["internal_errors"] == 0


def test_the_trainer_finds_later_damage_that_leaves_no_trace(run_dirs: RunDirs, killed: tuple[Daemon, Path]) -> None:
    daemon, slot = killed
    verify_early(daemon)
    before = slot.stat()
    damage(slot, "flipped")
    os.utime(slot, ns=(before.st_atime_ns, before.st_mtime_ns))
    with TrainerProcess(run_dirs, steps=9) as trainer:
        assert trainer.wait() != 0
        failed = trainer.last("failed")
    assert failed is not None
    assert "does not match its digest" in failed["text"]
    assert resume_and_finish(run_dirs) in (3, 4)


@pytest.mark.parametrize("damaged", [False, True])
def test_a_salvaged_slot_is_restored_only_if_it_is_intact(run_dirs: RunDirs, damaged: bool) -> None:
    """The daemon does not read such a slot again, so it may be the trainer that finds the damage."""
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_every="3 steps") as daemon:
        with TrainerProcess(run_dirs, steps=9, stuck_at=5, pause=0.15) as trainer:
            trainer.wait_for("stuck")
            trainer.kill()
        wait_until(lambda: "event=step_rescued" in daemon.log, lambda: daemon.log)
        plan = daemon.request(RestoreRequest(job="fault", dry_run=True))
        assert isinstance(plan, RestoreReply)
        if damaged:
            damage(Path(plan.sources[0].where), "flipped")
        daemon.request(PrefetchRequest(job="fault"))
        wait_until(lambda: "verified_early" in daemon.log, lambda: daemon.log)
        if damaged and "not_verified_early" not in daemon.log:
            with TrainerProcess(run_dirs, steps=9) as trainer:
                assert trainer.wait() != 0
        assert resume_and_finish(run_dirs) in ((3, 4) if damaged else (5,))
