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
"""Of the run that is interrupted; durable at steps 2 and 4."""
PAUSE = {"journal": 0.0, "storage": 0.15}
"""Seconds a step takes: durable writes of both steps shall fit into the run."""
SAMPLED = {"journal": 14, "storage": 8}
"""Points of a matrix that run without `--full`."""
SETTINGS = {"durable_every": "2 steps", "durable_keep": "2"}


def left_in_memory(dirs: RunDirs) -> list[str]:
    """What a finished job must not leave in shm: anything."""
    return [str(path) for path in look_for(dirs.shm, "*")]


def left_on_disk(dirs: RunDirs) -> list[str]:
    """What a finished job must not leave in the durable directory: temporary names, and checkpoints that are not
    complete."""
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


def nothing_is_left(dirs: RunDirs, point: str) -> None:
    """At once in shm; on the disk as soon as old checkpoints are removed, which `finish` does not wait for."""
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
    """Makes sure that directories made by a loop go, with everything that runs in them."""
    made: list[RunDirs] = []
    yield made
    for dirs in made:
        dirs.close()


def clean_up(dirs: RunDirs, made: list[RunDirs]) -> None:
    """The directories of one point of the matrix are done with."""
    assert dirs.close() == []
    made.remove(dirs)


# ---------------------------------------------------------------------------------------------- the trainer


@pytest.mark.timeout(600)
@pytest.mark.parametrize("engine", ["native", "python"])
def test_trainer_dies_at_every_chunk(run_dirs: RunDirs, daemon: Daemon, zygote: Zygote, engine: str) -> None:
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
            last = 3 if chunk == ARRAYS else 2  # all of it was there: nothing is lost
            assert (resumed["step"], resumed["digest"]) == (last, state_digest(last)), f"killed before chunk {chunk}"
    nothing_is_left(run_dirs, engine)


@pytest.mark.timeout(120)
def test_trainer_dies_and_its_workers_live_on(run_dirs: RunDirs, daemon: Daemon, zygote: Zygote) -> None:
    with TrainerProcess(run_dirs, steps=STEPS, fork_worker=True, wait_at=4) as trainer:
        trainer.wait_for("waiting")
        trainer.process.kill()
        trainer.process.wait(10)
        worker = trainer.last("worker")
        assert worker is not None
        assert Path(f"/proc/{worker['pid']}").exists()
        restore_and_finish(run_dirs, trainer.committed, "the trainer died, its worker lives", zygote)
        assert Path(f"/proc/{worker['pid']}").exists()
        nothing_is_left(run_dirs, "the trainer died")


# ---------------------------------------------------------------------------------------------- the daemon


def test_a_start_waits_for_what_the_last_daemon_left_to_be_digested(run_dirs: RunDirs, zygote: Zygote) -> None:
    """Both died between a seal and its digest: what was sealed is all there is, and it counts."""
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
    nothing_is_left(run_dirs, "a sealed step was being digested")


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
    """A run that ends with the death of both, nothing torn; the newest step that its trainer saw committed."""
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
    """What a run without a fault does to its files of that kind."""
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
    """One point: False when it was not reached. `again`: of the second start of a job, which restores."""
    daemon = faulty_daemon(made, at, zygote)
    dirs = daemon.dirs
    kind = at.split(":")[0]
    begin = first_run(dirs, kind, zygote) if again else 0
    if trainer_too:
        daemon.may_start.clear()
    daemon.spawn_faulty()
    steps = begin + STEPS if again else STEPS
    with TrainerProcess(dirs, steps=steps, wait_at="end", pause=PAUSE[kind], zygote=zygote) as trainer:
        # The last step is sealed by the trainer's end only; the daemon may also die while it starts.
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
    nothing_is_left(dirs, at)
    reached = daemon.died.is_set()
    clean_up(dirs, made)
    return reached


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("both", [False, True], ids=["daemon", "both"])
@pytest.mark.parametrize("kind", ["journal", "storage"])
@pytest.mark.parametrize("again", [False, True], ids=["first", "second"])
@pytest.mark.sample(3)
def test_daemon_dies_at_every_file_operation(
    fresh_dirs: list[RunDirs], zygote: Zygote, kind: str, both: bool, again: bool, full: bool
) -> None:
    """Of the first start of a job, and of its second, which restores."""
    found = operations(fresh_dirs, kind, zygote, again=again)
    assert len(found) > 20, found
    every = all_points(kind, found)
    points = every if full else sample(every, SAMPLED[kind], f"{SEED} {kind} {both} {again}")
    alone = os.environ.get("FAULT_POINT", "")
    if alone:
        points = [alone] if alone.startswith(f"{kind}:") else []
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
    # Runs differ a little in timing, so the last points may lie beyond the end of one; most must have been met.
    assert reached >= 0.7 * len(points), f"{reached} of {len(points)} points were reached"
