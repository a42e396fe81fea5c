"""A step that all ranks completed survives when ranks are killed or terminated during the next one.

All ranks hold the same arrays. A *stuck* rank blocks in C code, as in a collective with a dead peer, where Python runs
no signal handlers.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

STEPS = 8


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    """Forks the processes of this file."""
    with Zygote() as running:
        yield running


@contextlib.contextmanager
def ranks(dirs: RunDirs, zygote: Zygote, start: int, *options: dict[str, object]) -> Iterator[list[TrainerProcess]]:
    """One process for each of `options`: a start of the job."""
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(
                TrainerProcess(
                    dirs, steps=STEPS, rank=rank, world=len(options), incarnation=f"{start:032x}", zygote=zygote,
                    **{"replicas": True, **more},  # type: ignore[arg-type]
                )
            )
            for rank, more in enumerate(options)
        ]  # fmt: skip


def goes_on(dirs: RunDirs, zygote: Zygote, step: int, world: int = 2) -> None:
    """The next start resumes from `step`, bit for bit, and comes to the same end as if nothing had happened."""
    with ranks(dirs, zygote, 2, *[{} for _ in range(world)]) as again:
        for rank in again:
            assert rank.wait() == 0, rank.events
            resumed, finished = rank.last("resumed"), rank.last("finished")
            assert resumed is not None
            assert finished is not None
            assert (resumed["step"], resumed["digest"]) == (step, state_digest(step))
            assert finished["digest"] == state_digest(STEPS)


def finishes(daemon: Daemon) -> bool:
    """Whether a rank of the job waits for the others to finish."""
    return any(client.state == "finished" for job in daemon.status().jobs for client in job.clients)


@pytest.mark.parametrize("kill", [{"step": 5, "chunk": 1}, {"step": 5, "chunk": 0}, {"update": 5}], ids=str)
def test_a_rank_that_dies_loses_no_step(run_dirs: RunDirs, zygote: Zygote, kill: dict[str, int]) -> None:
    """Its snapshot was copied in part, or it had begun to update while the other had not."""
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"kill": kill}) as (stuck, dying):
            assert dying.wait() == -signal.SIGKILL
            stuck.wait_for("stuck")
            what = "event=committed" if "update" in kill else "event=step_rescued"
            wait_until(lambda: what in daemon.log or "update" in kill, lambda: daemon.log[-2000:])
            stuck.process.terminate()
            assert stuck.wait() == -signal.SIGTERM, "it ends as if nobody had handled the signal"
        goes_on(run_dirs, zygote, 5)


@pytest.mark.parametrize("told", ["ranks", "ranks and daemon"])
def test_a_job_that_has_to_make_way_is_made_durable(run_dirs: RunDirs, zygote: Zygote, told: str) -> None:
    """All ranks are told to end, one of them twice, and nobody has died: the node may be taken away with its memory.
    Where it is shut down its daemon is told as well, and may be the first to hear."""
    with Daemon(run_dirs, zygote=zygote, durable_dir=str(run_dirs.durable), durable_every="1000000 steps") as daemon:
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"stuck_at": 5}) as both:
            for rank in both:
                rank.wait_for("stuck")
            assert daemon.process is not None
            if told != "ranks":
                daemon.process.terminate()
            for rank in (*both, both[0]):
                rank.process.terminate()
            assert [rank.wait() for rank in both] == [-signal.SIGTERM] * 2
            if told != "ranks":
                assert daemon.process.wait(20) == 0
            assert [path.parent.name for path in look_for(run_dirs.durable, "MANIFEST")] == ["step-5.e1"]
        daemon.kill()
        for path in run_dirs.shm.iterdir():
            shutil.rmtree(path)
        daemon.start()
        goes_on(run_dirs, zygote, 5)


@pytest.mark.full
def test_a_deadline_is_kept(run_dirs: RunDirs, zygote: Zygote) -> None:
    """What cannot be made durable in time lies in memory all the same."""
    slow = {"durable_dir": str(run_dirs.durable), "durable_every": "1000000 steps", "durable_rate": "10 kB/s"}
    run_dirs.more["exit_wait"] = "500 ms"
    with Daemon(run_dirs, zygote=zygote, **slow):
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"stuck_at": 5}) as both:
            for rank in both:
                rank.wait_for("stuck")
            for rank in both:
                rank.process.terminate()
            assert [rank.wait() for rank in both] == [-signal.SIGTERM] * 2
            assert not look_for(run_dirs.durable, "MANIFEST"), "the ranks waited for the write"
        with ranks(run_dirs, zygote, 2, {"wait_at": "resumed"}, {"wait_at": "resumed"}) as again:
            for rank in again:
                assert rank.wait_for("resumed")["step"] == 5


@pytest.mark.parametrize(("handler", "code"), [("exit", 7), ("go_on", 0)])
def test_a_handler_of_the_program_decides(run_dirs: RunDirs, zygote: Zygote, handler: str, code: int) -> None:
    with Daemon(run_dirs, zygote=zygote):
        wait: dict[str, object] = {"handler": handler, "wait_at": 5}
        with ranks(run_dirs, zygote, 1, wait, wait) as both:
            for rank in both:
                rank.wait_for("waiting")
                rank.process.terminate()
            for rank in both if handler == "go_on" else ():
                rank.wait_for("signalled")
                rank.proceed()
            assert [rank.wait() for rank in both] == [code] * 2, [rank.events for rank in both]
        finished = [rank.last("finished") for rank in both]
        if handler == "go_on":
            assert [found and found["digest"] for found in finished] == [state_digest(STEPS)] * 2
        else:
            goes_on(run_dirs, zygote, 5)


def test_a_forked_worker_ends_at_once_and_its_trainer_does_not_notice(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {"fork_worker": True, "wait_at": 5}) as (rank,):
            rank.wait_for("waiting")
            worker = rank.last("worker")
            assert worker is not None
            os.kill(worker["pid"], signal.SIGTERM)
            state = Path(f"/proc/{worker['pid']}/stat")
            wait_until(lambda: state.read_text().split()[2] == "Z", "the worker did not end")
            rank.proceed()
            assert rank.wait() == 0
        assert "told_to_end" not in daemon.log


def test_nobody_waits_for_a_daemon_that_is_away(run_dirs: RunDirs, zygote: Zygote) -> None:
    """The slots say themselves what they hold."""
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"stuck_at": 5}) as both:
            for rank in both:
                rank.wait_for("stuck")
            daemon.kill()
            for rank in both:
                rank.process.terminate()
            assert [rank.wait(10) for rank in both] == [-signal.SIGTERM] * 2
        daemon.start()
        goes_on(run_dirs, zygote, 5)


def test_without_replicas_one_step_is_lost_and_the_log_says_why(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote) as daemon:
        alone: dict[str, object] = {"replicas": False}
        dying = {**alone, "kill": {"step": 5, "chunk": 1}}
        with ranks(run_dirs, zygote, 1, {**alone, "stuck_at": 5}, dying) as (stuck, dead):
            assert dead.wait() == -signal.SIGKILL
            wait_until(lambda: "event=step_not_rescued" in daemon.log, lambda: daemon.log[-2000:])
            assert "the rank died before 'layer0.weight' and 3 more were copied, and no other rank has" in daemon.log
            stuck.process.terminate()
            stuck.wait()
        with ranks(run_dirs, zygote, 2, {**alone, "wait_at": "resumed"}, {**alone, "wait_at": "resumed"}) as again:
            for rank in again:
                assert rank.wait_for("resumed")["step"] == 4


def test_two_ranks_that_die_at_once_are_both_completed(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote) as daemon:
        dying: dict[str, object] = {"kill": {"step": 5, "chunk": 1}}
        with ranks(run_dirs, zygote, 1, dying, {"stuck_at": 5}, dying) as (first, stuck, second):
            assert [first.wait(), second.wait()] == [-signal.SIGKILL] * 2
            wait_until(lambda: daemon.log.count("event=step_rescued") == 2, lambda: daemon.log[-2000:])
            stuck.process.kill()
            stuck.wait()
        goes_on(run_dirs, zygote, 5, world=3)


def test_a_rank_that_dies_in_its_boundary_has_not_finished_the_step(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote):
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"kill": {"step": 5}}) as (stuck, dead):
            assert dead.wait() == -signal.SIGKILL
            stuck.wait_for("stuck")
            stuck.process.terminate()
            assert stuck.wait() == -signal.SIGTERM
        goes_on(run_dirs, zygote, 4)


def test_a_rank_that_waits_to_begin_or_to_finish_ends_as_soon_as_it_is_told(run_dirs: RunDirs, zygote: Zygote) -> None:
    """The first start lacks a rank, the second one comes to its last step, and only one rank of it goes further."""
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {}, {}) as (lonely, missing):
            missing.kill()
            wait_until(lambda: lonely.has_connected(run_dirs), "hello")
            lonely.process.terminate()
            assert lonely.wait(10) == -signal.SIGTERM
        with ranks(run_dirs, zygote, 3, {}, {"wait_at": "end"}) as (finishing, waiting):
            waiting.wait_for("waiting")
            wait_until(lambda: finishes(daemon), "a rank has said that it is done")
            finishing.process.terminate()
            assert finishing.wait(10) == -signal.SIGTERM
            waiting.process.terminate()
            assert waiting.wait(10) == -signal.SIGTERM
        goes_on(run_dirs, zygote, STEPS)
