"""Send SIGKILL at every crash point of the trainer, the daemon, or both.

The trainer is killed at every chunk boundary of a snapshot, and while its forked workers are alive. The daemon is
killed at every journal record and every operation of a durable write. Each time, the restored state must match an
uninterrupted run bit for bit and be no older than the last commit that the trainer saw, and no file may leak.

Without `--full`, each matrix is split into equal ranges and FAULT_SEED (default 0) selects one point from each. A
failure names its point, which can be run alone: FAULT_POINT=journal:17:torn.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from subprocess import TimeoutExpired

import pytest

from baftd.storage.filesystem.store_id import STORE_ID_FILE
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.numpy_trainer import ARRAYS, TrainerProcess, state_digest
from scripts.harness.zygote import Zygote
from tests.faults.sampling import SEED, TIMEOUT, all_points, sample
from tests.support.fakes.faulty_daemon import FaultyDaemon

pytestmark = pytest.mark.slow

STEPS = 5
"""Length of the interrupted run. Steps 2 and 4 become durable."""
PAUSE = {"journal": 0.0, "storage": 0.15}
"""Seconds per step, chosen so that both durable writes fit into the run."""
SAMPLED = {"journal": 14, "storage": 8}
"""Points of a matrix that run without `--full`."""
SETTINGS = {"durable_every": "2 steps", "durable_keep": "2"}


def left_in_memory(dirs: RunDirs) -> list[str]:
    """Return all files in shared memory. A finished job must leave none."""
    return [str(path) for path in look_for(dirs.shm, "*")]


def left_on_disk(dirs: RunDirs) -> list[str]:
    """Return the temporary files and incomplete checkpoints in the durable directory."""
    left: list[str] = []
    for job in set(dirs.durable.iterdir()) - {dirs.durable / STORE_ID_FILE}:
        for path in job.iterdir():
            try:
                names = {inner.name for inner in path.iterdir()} if path.is_dir() else set()
            except FileNotFoundError:
                names = {"being removed"}
            if path.name.startswith("step-"):
                left += [str(path)] if names != {"MANIFEST", "rank-00000.safetensors", "rank-00000.manifest"} else []
            elif not path.name.startswith("EPOCH-"):
                left.append(str(path))
    return left


def assert_no_leaks(dirs: RunDirs, point: str) -> None:
    """Check shared memory immediately. Poll the disk, because `finish` does not wait for retention."""
    assert left_in_memory(dirs) == [], point
    wait_until(lambda: not left_on_disk(dirs), lambda: f"{point}: still there: {left_on_disk(dirs)}", timeout=TIMEOUT)


def restore_and_finish(dirs: RunDirs, committed: int, point: str, zygote: Zygote, *, steps: int = STEPS + 2) -> None:
    """Start the job again, compare what it restores, and let it finish."""
    with TrainerProcess(dirs, steps=steps, zygote=zygote) as trainer:
        assert trainer.wait(TIMEOUT) == 0, f"{point}: {trainer.events}"
        resumed, finished = trainer.last("resumed"), trainer.last("finished")
        assert resumed is not None, point
        assert finished is not None, point
        assert resumed["step"] >= committed, f"{point}: step {committed} was committed, {resumed['step']} restored"
        assert resumed["digest"] == state_digest(resumed["step"]), f"{point}: step {resumed['step']} is not what it was"
        assert finished["digest"] == state_digest(steps), point


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    """Forks the processes of this file."""
    with Zygote() as running:
        yield running


@pytest.fixture
def full(request: pytest.FixtureRequest) -> bool:
    """Whether the whole matrix is asked for."""
    return bool(request.config.getoption("--full"))


@pytest.fixture
def fresh_dirs() -> Iterator[list[RunDirs]]:
    """Collect the directories that a test creates. Remove them and end their processes afterwards."""
    made: list[RunDirs] = []
    yield made
    for dirs in made:
        dirs.close()


def clean_up(dirs: RunDirs, made: list[RunDirs]) -> None:
    """Remove the directories of one crash point, and check that nothing leaked."""
    assert dirs.close() == []
    made.remove(dirs)


# ---------------------------------------------------------------------------------------------- the trainer


@pytest.mark.sample(1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("engine", ["native", "python"])
def test_a_trainer_killed_at_any_chunk_resumes_from_its_last_complete_snapshot(
    run_dirs: RunDirs, daemon: Daemon, zygote: Zygote, engine: str
) -> None:
    for chunk in range(ARRAYS + 1):
        job = f"chunk-{chunk}"
        with TrainerProcess(
            run_dirs, job=job, steps=STEPS, kill={"step": 3, "chunk": chunk}, engine=engine, zygote=zygote
        ) as trainer:
            assert trainer.wait(TIMEOUT) == -9, trainer.events
            dying = trainer.last("dying")
            assert dying is not None
            assert dying["chunks"] == chunk
            assert trainer.committed == 2
        with TrainerProcess(run_dirs, job=job, steps=STEPS, zygote=zygote) as again:
            assert again.wait(TIMEOUT) == 0, again.events
            resumed = again.last("resumed")
            assert resumed is not None
            last = 3 if chunk == ARRAYS else 2  # a fully copied snapshot is not lost
            assert (resumed["step"], resumed["digest"]) == (last, state_digest(last)), f"killed before chunk {chunk}"
    assert_no_leaks(run_dirs, engine)


@pytest.mark.full
@pytest.mark.timeout(120)
def test_a_job_resumes_while_a_worker_of_the_killed_trainer_is_alive(
    run_dirs: RunDirs, daemon: Daemon, zygote: Zygote
) -> None:
    with TrainerProcess(run_dirs, steps=STEPS, fork_worker=True, wait_at=4) as trainer:
        trainer.wait_for("waiting")
        trainer.process.kill()
        trainer.process.wait(10)
        worker = trainer.last("worker")
        assert worker is not None
        assert Path(f"/proc/{worker['pid']}").exists()
        restore_and_finish(run_dirs, trainer.committed, "the trainer died, its worker lives", zygote)
        assert Path(f"/proc/{worker['pid']}").exists()
        assert_no_leaks(run_dirs, "the trainer died")


# ---------------------------------------------------------------------------------------------- the daemon


@pytest.mark.full
def test_a_restore_waits_for_the_digest_of_a_snapshot_sealed_before_the_crash(
    run_dirs: RunDirs, zygote: Zygote
) -> None:
    """The trainer and the daemon die after the only snapshot is sealed, but before it is digested."""
    settings = {"durable_dir": str(run_dirs.durable), "durable_every": "1000000 steps"}
    with Daemon(run_dirs, **settings) as first:
        with TrainerProcess(run_dirs, steps=STEPS, settle=False, wait_at=1, kill={"step": 2}, zygote=zygote) as trainer:
            trainer.wait_for("waiting", TIMEOUT)
            first.freeze()
            trainer.proceed()
            assert trainer.wait(TIMEOUT) == -9, trainer.events
        first.kill()
    second = FaultyDaemon(run_dirs, "journal:-1:before", zygote=zygote, **settings)
    second.spawn_faulty(slow_digests=1.0)
    restore_and_finish(run_dirs, 1, "a sealed step was being digested", zygote)
    assert_no_leaks(run_dirs, "a sealed step was being digested")


def test_sampled_points_are_spread_over_the_whole_matrix() -> None:
    every = all_points("journal", ["write 1", "fsync 1"] * 50)
    assert len(every) == 250
    assert len(set(every)) == 250
    drawn = sample(every, 25, "0")
    assert [every.index(point) // 10 for point in drawn] == list(range(25))
    assert sample(every, 25, "0") == drawn
    assert sample(every, 25, "1") != drawn
    assert sample(every[:3], 25, "0") == every[:3]


def faulty_daemon(made: list[RunDirs], at: str, zygote: Zygote) -> FaultyDaemon:
    """A daemon in directories of its own, not yet started."""
    dirs = RunDirs(**SETTINGS)
    made.append(dirs)
    dirs.more["durable_dir"] = str(dirs.durable)
    return FaultyDaemon(dirs, at, zygote=zygote)


def first_run(dirs: RunDirs, kind: str, zygote: Zygote) -> int:
    """Train, then kill the trainer and the daemon without a torn write. Return the last commit the trainer saw."""
    daemon = FaultyDaemon(dirs, f"{kind}:-1:before", zygote=zygote)
    daemon.spawn_faulty()
    with TrainerProcess(dirs, steps=STEPS, wait_at="end", zygote=zygote) as trainer:
        trainer.wait_for("waiting", TIMEOUT)
        trainer.kill()
        daemon.stop_watching()
        daemon.kill()
        daemon.operations.unlink()
        return trainer.committed


def operations(made: list[RunDirs], kind: str, zygote: Zygote, *, again: bool) -> list[str]:
    """Return the file operations of this kind that a run without faults performs."""
    daemon = faulty_daemon(made, f"{kind}:-1:before", zygote)
    dirs = daemon.dirs
    begin = first_run(dirs, kind, zygote) if again else 0
    daemon.spawn_faulty()
    steps = begin + STEPS if again else STEPS
    with TrainerProcess(dirs, steps=steps, wait_at="end", pause=PAUSE[kind], zygote=zygote) as trainer:
        trainer.wait_for("waiting", TIMEOUT)
        wait_until(lambda: len(look_for(dirs.durable, "MANIFEST")) >= 2, "two durable checkpoints", timeout=TIMEOUT)
        trainer.kill()
    daemon.kill()
    found = daemon.operations.read_text().splitlines()
    clean_up(dirs, made)
    return found


def kill_daemon_at(made: list[RunDirs], at: str, *, trainer_too: bool, zygote: Zygote, again: bool = False) -> bool:
    """Test one crash point and return whether it was reached. With `again`, crash in the job's second attempt."""
    daemon = faulty_daemon(made, at, zygote)
    dirs = daemon.dirs
    kind = at.split(":")[0]
    begin = first_run(dirs, kind, zygote) if again else 0
    if trainer_too:
        daemon.may_start.clear()
    daemon.spawn_faulty()
    steps = begin + STEPS if again else STEPS
    with TrainerProcess(dirs, steps=steps, wait_at="end", pause=PAUSE[kind], zygote=zygote) as trainer:
        # The last step is sealed only when the trainer exits. The daemon may also die during startup.
        over = (
            (lambda: daemon.died.is_set() or trainer.finished_waiting)
            if trainer_too
            else (lambda: trainer.finished_waiting)
        )
        wait_until(over, lambda: f"{at}: neither died nor done: {trainer.events}", timeout=TIMEOUT)
        assert trainer.last("failed") is None, f"{at}: {trainer.events}"
        trainer.kill()
        committed = max(begin, trainer.committed)
    daemon.may_start.set()
    restore_and_finish(dirs, committed, at, zygote, steps=steps + 2)
    assert_no_leaks(dirs, at)
    reached = daemon.died.is_set()
    clean_up(dirs, made)
    return reached


@pytest.mark.sample("first-storage-daemon")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("both", [False, True], ids=["daemon", "both"])
@pytest.mark.parametrize("kind", ["journal", "storage"])
@pytest.mark.parametrize("again", [False, True], ids=["first", "second"])
def test_a_daemon_killed_at_any_file_operation_loses_no_committed_step(
    fresh_dirs: list[RunDirs], zygote: Zygote, kind: str, both: bool, again: bool, full: bool
) -> None:
    """Cover both a job's first attempt and its second, which restores a checkpoint."""
    found = operations(fresh_dirs, kind, zygote, again=again)
    assert len(found) > 20, found
    every = all_points(kind, found)
    points = every if full else sample(every, SAMPLED[kind], f"{SEED} {kind} {both} {again}")
    selected = os.environ.get("FAULT_POINT", "")
    if selected:
        points = [selected] if selected.startswith(f"{kind}:") else []
    reached, failed = 0, list[str]()
    for point in points:
        try:
            reached += kill_daemon_at(fresh_dirs, point, trainer_too=both, zygote=zygote, again=again)
        except (AssertionError, TimeoutExpired) as error:
            dirs = fresh_dirs[-1]
            logs = "\n".join(f"--- {title}\n{text[-6000:]}" for title, text in dirs.logs())
            failed.append(f"{point} (seed {SEED}): {error}\n{logs}")
            dirs.close()
            fresh_dirs.remove(dirs)
            if len(failed) == 3:
                break
    assert not failed, "\n\n".join(failed)
    # Timing varies, so a run may end before the last points. Most points must be reached.
    assert reached >= 0.7 * len(points), f"{reached} of {len(points)} points were reached"
