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
def ranks(dirs: RunDirs, zygote: Zygote, attempt: int, *options: dict[str, object]) -> Iterator[list[TrainerProcess]]:
    """Launch an attempt with one rank for each of `options`."""
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(
                TrainerProcess(
                    dirs, steps=STEPS, rank=rank, world=len(options), incarnation=f"{attempt:032x}", zygote=zygote,
                    **{"replicas": True, **more},  # type: ignore[arg-type]
                )
            )
            for rank, more in enumerate(options)
        ]  # fmt: skip


def assert_resumes_from(dirs: RunDirs, zygote: Zygote, step: int, world: int = 2) -> None:
    """Check that the next attempt resumes from `step` and finishes, matching an uninterrupted run bit for bit."""
    with ranks(dirs, zygote, 2, *[{} for _ in range(world)]) as again:
        for rank in again:
            assert rank.wait() == 0, rank.events
            resumed, finished = rank.last("resumed"), rank.last("finished")
            assert resumed is not None
            assert finished is not None
            assert (resumed["step"], resumed["digest"]) == (step, state_digest(step))
            assert finished["digest"] == state_digest(STEPS)


def has_finished_rank(daemon: Daemon) -> bool:
    """Whether a rank of the job waits for the others to finish."""
    return any(client.state == "finished" for job in daemon.status().jobs for client in job.clients)


@pytest.mark.sample(1)
@pytest.mark.parametrize("kill", [{"step": 5, "chunk": 1}, {"step": 5, "chunk": 0}, {"update": 5}], ids=str)
def test_a_killed_rank_with_a_replica_loses_no_step(run_dirs: RunDirs, zygote: Zygote, kill: dict[str, int]) -> None:
    """The rank dies with a partial snapshot, or during an update that the other rank has not begun."""
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"kill": kill}) as (stuck, dying):
            assert dying.wait() == -signal.SIGKILL
            stuck.wait_for("stuck")
            what = "event=committed" if "update" in kill else "event=step_rescued"
            wait_until(lambda: what in daemon.log or "update" in kill, lambda: daemon.log[-2000:])
            stuck.process.terminate()
            assert stuck.wait() == -signal.SIGTERM, "it ends as if nobody had handled the signal"
        assert_resumes_from(run_dirs, zygote, 5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("terminated", ["ranks", "ranks and daemon"])
def test_a_preempted_job_makes_its_last_step_durable(run_dirs: RunDirs, zygote: Zygote, terminated: str) -> None:
    """All ranks get SIGTERM, one of them twice. None has crashed, so the node and its memory may be about to go.

    In a node shutdown, the daemon gets the signal too, possibly first.
    """
    with Daemon(run_dirs, zygote=zygote, durable_dir=str(run_dirs.durable), durable_every="1000000 steps") as daemon:
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"stuck_at": 5}) as both:
            for rank in both:
                rank.wait_for("stuck")
            assert daemon.process is not None
            if terminated != "ranks":
                daemon.process.terminate()
            for rank in (*both, both[0]):
                rank.process.terminate()
            assert [rank.wait() for rank in both] == [-signal.SIGTERM] * 2
            if terminated != "ranks":
                assert daemon.process.wait(20) == 0
            assert [path.parent.name for path in look_for(run_dirs.durable, "MANIFEST")] == ["step-5.e1"]
        daemon.kill()
        for path in run_dirs.shm.iterdir():
            shutil.rmtree(path)
        daemon.start()
        assert_resumes_from(run_dirs, zygote, 5)


@pytest.mark.full
def test_ranks_do_not_wait_for_a_durable_write_that_outlasts_exit_wait(run_dirs: RunDirs, zygote: Zygote) -> None:
    """The step can still be restored from memory."""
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


@pytest.mark.sample(1)
@pytest.mark.parametrize(("handler", "code"), [("exit", 7), ("go_on", 0)])
def test_the_sigterm_handler_of_the_script_decides_whether_it_exits(
    run_dirs: RunDirs, zygote: Zygote, handler: str, code: int
) -> None:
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
            assert_resumes_from(run_dirs, zygote, 5)


@pytest.mark.full
def test_sigterm_ends_a_forked_worker_without_affecting_its_trainer(run_dirs: RunDirs, zygote: Zygote) -> None:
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


@pytest.mark.full
def test_terminated_ranks_exit_and_lose_no_step_while_the_daemon_is_down(run_dirs: RunDirs, zygote: Zygote) -> None:
    """The restarted daemon recovers the step from the slot headers."""
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"stuck_at": 5}) as both:
            for rank in both:
                rank.wait_for("stuck")
            daemon.kill()
            for rank in both:
                rank.process.terminate()
            assert [rank.wait(10) for rank in both] == [-signal.SIGTERM] * 2
        daemon.start()
        assert_resumes_from(run_dirs, zygote, 5)


@pytest.mark.full
def test_without_replicas_one_step_is_lost_and_the_log_says_why(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote) as daemon:
        unreplicated: dict[str, object] = {"replicas": False}
        dying = {**unreplicated, "kill": {"step": 5, "chunk": 1}}
        with ranks(run_dirs, zygote, 1, {**unreplicated, "stuck_at": 5}, dying) as (stuck, dead):
            assert dead.wait() == -signal.SIGKILL
            wait_until(lambda: "event=step_not_rescued" in daemon.log, lambda: daemon.log[-2000:])
            assert "the rank died before 'layer0.weight' and 3 more were copied, and no other rank has" in daemon.log
            stuck.process.terminate()
            stuck.wait()
        with ranks(
            run_dirs, zygote, 2, {**unreplicated, "wait_at": "resumed"}, {**unreplicated, "wait_at": "resumed"}
        ) as again:
            for rank in again:
                assert rank.wait_for("resumed")["step"] == 4


@pytest.mark.full
def test_the_snapshots_of_two_ranks_that_die_at_once_are_both_completed(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote) as daemon:
        dying: dict[str, object] = {"kill": {"step": 5, "chunk": 1}}
        with ranks(run_dirs, zygote, 1, dying, {"stuck_at": 5}, dying) as (first, stuck, second):
            assert [first.wait(), second.wait()] == [-signal.SIGKILL] * 2
            wait_until(lambda: daemon.log.count("event=step_rescued") == 2, lambda: daemon.log[-2000:])
            stuck.process.kill()
            stuck.wait()
        assert_resumes_from(run_dirs, zygote, 5, world=3)


def test_a_kill_inside_the_step_boundary_loses_that_step(run_dirs: RunDirs, zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=zygote):
        with ranks(run_dirs, zygote, 1, {"stuck_at": 5}, {"kill": {"step": 5}}) as (stuck, dead):
            assert dead.wait() == -signal.SIGKILL
            stuck.wait_for("stuck")
            stuck.process.terminate()
            assert stuck.wait() == -signal.SIGTERM
        assert_resumes_from(run_dirs, zygote, 4)


@pytest.mark.full
def test_sigterm_ends_a_rank_that_waits_for_others_to_start_or_finish(run_dirs: RunDirs, zygote: Zygote) -> None:
    """The first attempt lacks a rank. The second reaches its last step, but only one rank calls `finish`."""
    with Daemon(run_dirs, zygote=zygote) as daemon:
        with ranks(run_dirs, zygote, 1, {}, {}) as (lonely, missing):
            missing.kill()
            wait_until(lambda: lonely.has_connected(run_dirs), "hello")
            lonely.process.terminate()
            assert lonely.wait(10) == -signal.SIGTERM
        with ranks(run_dirs, zygote, 3, {}, {"wait_at": "end"}) as (finishing, waiting):
            waiting.wait_for("waiting")
            wait_until(lambda: has_finished_rank(daemon), "a rank has reported that it has finished")
            finishing.process.terminate()
            assert finishing.wait(10) == -signal.SIGTERM
            waiting.process.terminate()
            assert waiting.wait(10) == -signal.SIGTERM
        assert_resumes_from(run_dirs, zygote, STEPS)
