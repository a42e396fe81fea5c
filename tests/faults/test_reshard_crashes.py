"""Send SIGKILL to the daemon, a rank, or both while a job resumes with a different world size.

The daemon is killed at journal and storage operations, and a rank during loading or after registering its state. The
job then resumes with a third world size. It must restore every element, from a step no older than the last commit, and
leave no files of ranks that no longer exist.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from types import TracebackType
from typing import Any

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs, look_for, wait_until
from scripts.harness.zygote import Forked, Zygote
from tests.faults.sampling import SEED, TIMEOUT, all_points, sample
from tests.support.fakes.faulty_daemon import FaultyDaemon

pytestmark = pytest.mark.slow

SETTINGS = {"durable_every": "2 steps", "durable_keep": "2", "rendezvous_timeout": "3 s"}
SAMPLED = {"journal": 5, "storage": 2}
SAVED, OTHER, NEXT = 3, 2, 4
"""World sizes of the three attempts."""


class Ranks:
    """The rank processes of one attempt. Any that still run at the end of the block are killed."""

    def __init__(self, dirs: RunDirs, zygote: Zygote, world: int, incarnation: int, **options: Any) -> None:
        self._stack = ExitStack()
        arguments = [json.dumps({"steps": 2} | options)]
        self.processes: list[Forked] = []
        for rank in range(world):
            env = dirs.environ(connect_timeout="20 s", rendezvous_timeout="5 s")
            env |= {"RANK": str(rank), "WORLD_SIZE": str(world), "BAFTD_INCARNATION": f"{incarnation:032x}"}
            env["OPENBLAS_NUM_THREADS"] = "1"
            log = self._stack.enter_context((dirs.base / f"rank-{incarnation}-{rank}.log").open("ab"))
            self.processes.append(
                zygote.start(
                    "tests.support.programs.array_job",
                    arguments,
                    env=env,
                    cwd=ROOT,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=log,
                )
            )

    def results(self) -> list[dict[str, Any]]:
        """Return each rank's final JSON output, or {} for a rank that was killed."""
        found = []
        for process in self.processes:
            assert process.stdout is not None
            lines = process.stdout.read().splitlines()
            process.wait(TIMEOUT)
            found.append(json.loads(lines[-1]) if lines else {})
        return found

    def kill(self) -> None:
        """SIGKILL to all."""
        for process in self.processes:
            if process.poll() is None:
                process.kill()

    def __enter__(self) -> Ranks:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill()
        for process in self.processes:
            process.wait(TIMEOUT)
            if process.stdout is not None:
                process.stdout.close()
        self._stack.close()


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    """Forks the processes of this file."""
    with Zygote() as running:
        yield running


@pytest.fixture(scope="module")
def saved(zygote: Zygote) -> Iterator[RunDirs]:
    """Directories in which a job of three ranks has committed step 2, in memory and durably; nothing runs there."""
    dirs = RunDirs(**SETTINGS)
    dirs.more["durable_dir"] = str(dirs.durable)
    daemon = FaultyDaemon(dirs, "journal:-1:before", zygote=zygote)
    daemon.start()
    with Ranks(dirs, zygote, SAVED, 1) as ranks:
        assert [(one.get("step"), one.get("committed")) for one in ranks.results()] == [(0, 2)] * SAVED
    wait_until(lambda: len(look_for(dirs.durable, "MANIFEST")) == 1, "step 2 durable", timeout=TIMEOUT)
    daemon.terminate()
    yield dirs
    dirs.close()


def copy_of(saved: RunDirs) -> RunDirs:
    """Return a copy of the directories that a test may modify."""
    dirs = RunDirs(**SETTINGS)
    dirs.more["durable_dir"] = str(dirs.durable)
    for source, target in ((saved.shm, dirs.shm), (saved.state, dirs.state), (saved.durable, dirs.durable)):
        shutil.copytree(source, target, dirs_exist_ok=True)
    return dirs


def assert_resumes(dirs: RunDirs, daemon: Daemon, zygote: Zygote, committed: int, point: str) -> None:
    """Check that an attempt with a third world size restores correctly and commits."""
    daemon.wait_ready(timeout=TIMEOUT)
    with Ranks(dirs, zygote, NEXT, 3, resume={"reshard": True, "takeover": True}) as ranks:
        results = ranks.results()
    assert [one.get("wrong") for one in results] == [[]] * NEXT, f"{point}: {results}"
    assert min(one["step"] for one in results) >= committed, f"{point}: {results}"
    assert [one["committed"] for one in results] == [results[0]["step"] + 2] * NEXT, f"{point}: {results}"
    assert daemon.status().counters["internal_errors"] == 0, point


def assert_shrinks_without_leaks(dirs: RunDirs, daemon: Daemon, zygote: Zygote, point: str) -> None:
    """Resume with one rank, and check that the files of all other ranks are removed."""
    with Ranks(dirs, zygote, 1, 4, resume={"reshard": True, "takeover": True}) as ranks:
        assert [one.get("wrong") for one in ranks.results()] == [[]], point

    def left() -> list[str]:
        return [path.name for path in look_for(dirs.shm, "rank-*") if not path.name.startswith("rank-00000.")]

    wait_until(lambda: not left(), lambda: f"{point}: still there: {left()}", timeout=TIMEOUT)


def kill_daemon_at(saved: RunDirs, zygote: Zygote, at: str, both: bool) -> tuple[bool, list[str]]:
    """Crash the daemon in a two-rank attempt. Return whether the point was reached, and the file operations."""
    dirs = copy_of(saved)
    try:
        daemon = FaultyDaemon(dirs, at, zygote=zygote)
        if both:
            daemon.may_start.clear()
        daemon.spawn_faulty()
        with Ranks(dirs, zygote, OTHER, 2, resume={"reshard": True}) as ranks:
            if both:
                wait_until(
                    lambda: daemon.died.is_set() or all(p.poll() is not None for p in ranks.processes),
                    f"{at}: neither died nor done",
                    timeout=TIMEOUT,
                )
                ranks.kill()
            results = ranks.results()
        assert all(one.get("wrong", []) == [] for one in results), f"{at}: {results}"
        committed = max(one.get("committed") or one.get("step", 0) for one in results)
        reached = daemon.starts == 2 or not daemon.running
        if not reached:
            daemon.kill()
        daemon.may_start.set()
        wait_until(lambda: daemon.starts == 2 and daemon.running, f"{at}: no daemon took its place", timeout=TIMEOUT)
        if at.split(":")[1] != "-1":
            assert_resumes(dirs, daemon, zygote, max(2, committed), at)
            assert_shrinks_without_leaks(dirs, daemon, zygote, at)
        return reached, daemon.operations.read_text().splitlines()
    finally:
        dirs.close()


@pytest.mark.full
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", ["journal", "storage"])
def test_a_daemon_crash_during_resharding_loses_no_committed_step(
    saved: RunDirs, zygote: Zygote, kind: str, request: pytest.FixtureRequest
) -> None:
    _, found = kill_daemon_at(saved, zygote, f"{kind}:-1:before", both=False)
    every = all_points(kind, found)
    full = request.config.getoption("--full")
    points = every if full else sample(every, SAMPLED[kind], f"{SEED} reshard {kind}")
    reached = [kill_daemon_at(saved, zygote, point, both=number % 2 == 1)[0] for number, point in enumerate(points)]
    assert sum(reached) >= 0.5 * len(points), f"{sum(reached)} of {len(points)} points were reached"


@pytest.mark.sample(1)
@pytest.mark.timeout(300)
@pytest.mark.parametrize("moment", ["event=restore_plan", "event=declared job=arrays rank=1"])
def test_a_rank_crash_during_resharding_loses_no_committed_step(saved: RunDirs, zygote: Zygote, moment: str) -> None:
    dirs = copy_of(saved)
    try:
        daemon = FaultyDaemon(dirs, "journal:-1:before", zygote=zygote)
        daemon.start()
        with Ranks(dirs, zygote, OTHER, 2, steps=1000, resume={"reshard": True}) as ranks:
            wait_until(lambda: moment in daemon.log, moment, timeout=TIMEOUT)
            ranks.processes[1].kill()
            wait_until(lambda: "event=rank_died" in daemon.log, "the death is seen", timeout=TIMEOUT)
            ranks.kill()
        assert_resumes(dirs, daemon, zygote, 2, moment)
        assert_shrinks_without_leaks(dirs, daemon, zygote, moment)
    finally:
        dirs.close()
