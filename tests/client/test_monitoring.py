"""Test warnings, status, save() and the resume line with a real daemon."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import numpy as np
import pytest

from baft_client import attach_arrays
from baft_client.connection import health
from baft_client.engine.base import EngineHooks
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.serialization.header import parse_shard_header, plan_shard
from baftd.errors import Degraded, Fenced, ModelMismatch, NothingRestorable, TryAgain, UsageError
from baftd.wire.messages import ListReply, ListRequest
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until


class Run:
    """One rank whose weights equal its step."""

    def __init__(self, dirs: RunDirs, size: int = 4096, **options: Any) -> None:
        self.weights = np.zeros(size)
        self.ckpt = attach_arrays("job", {"w": self.weights}, settings=dirs.settings(), **options)

    def step(self) -> None:
        with self.ckpt.update():
            self.weights += 1
        self.ckpt.step()

    def commit(self) -> None:
        self.step()
        self.ckpt.save(durable=False, timeout=20)

    def train_until(self, done: Callable[[], object], *, spoil: bool = False) -> None:
        deadline = time.monotonic() + 30
        while not done():
            assert time.monotonic() < deadline
            self.step()
            if spoil:
                self.weights += 1
            time.sleep(0.02)

    def close(self) -> None:
        self.ckpt.close()


@contextmanager
def started(dirs: RunDirs, size: int = 4096, **options: Any) -> Iterator[Run]:
    with closing(Run(dirs, size, **options)) as run:
        run.ckpt.resume()
        yield run


@contextmanager
def two_ranks(dirs: RunDirs) -> Iterator[list[Run]]:
    with (
        closing(Run(dirs, rank=0, world=2, incarnation="a" * 32)) as first,
        closing(Run(dirs, rank=1, world=2, incarnation="a" * 32)) as second,
    ):
        on_all([first, second], lambda run: run.ckpt.resume())
        yield [first, second]


def on_all(runs: list[Run], action: Callable[[Run], object]) -> None:
    with ThreadPoolExecutor(len(runs)) as pool:
        list(pool.map(action, runs))


def status_code(daemon: Daemon) -> int:
    command = [sys.executable, "-c", "import sys; from baftd.cli.main import main; sys.exit(main())", "status"]
    return subprocess.run(command, env=daemon.environ(), capture_output=True, timeout=60, check=False).returncode


@pytest.fixture(autouse=True)
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "FAILURE_SECONDS", 0.1)
    monkeypatch.setattr(health, "FIRST_REPEAT", 0.1)


@pytest.mark.slow
def test_a_stalled_job_is_reported_until_it_commits(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    with started(daemon.dirs) as run:
        run.commit()
        run.train_until(lambda: caplog.text.count("[unprotected]") >= 2, spoil=True)
        wait_until(lambda: bool(daemon.status().jobs[0].problems), "a problem in status")
        assert "since step 1" in daemon.status().jobs[0].problems[0]
        assert "before ckpt.step()" in caplog.text
        assert status_code(daemon) == 5
        run.commit()
        assert status_code(daemon) == 0


def test_a_missing_daemon_is_reported_repeatedly(run_dirs: RunDirs, caplog: pytest.LogCaptureFixture) -> None:
    with closing(Run(run_dirs)) as run:
        run.ckpt.resume(fresh=True)
        run.train_until(lambda: caplog.text.count("[unprotected]") >= 2)
    assert "no_daemon" in caplog.messages[-1]


def expect_strict_failure(run: Run, match: str) -> None:
    def commit() -> bool:
        run.commit()
        return False

    with pytest.raises(Degraded, match=match):
        wait_until(commit, "strict to raise")


def test_repeated_durable_failures_are_reported_until_a_write_succeeds(daemon: Daemon) -> None:
    directory, moved = daemon.dirs.durable / "job", daemon.dirs.base / "moved"
    daemon.dirs.more |= {"accept": "durable_unusable"}
    with started(daemon.dirs, strict=True) as run:
        directory.rename(moved)
        directory.touch()
        for _ in range(2):
            assert not daemon.status().jobs[0].problems
            run.commit()
            with pytest.raises(Degraded):
                run.ckpt.save()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(health, "FIRST_REPEAT", 300.0)
            expect_strict_failure(run, "keep failing")
        assert "keep failing" in daemon.status().jobs[0].problems[0]
        directory.unlink()
        moved.rename(directory)
        run.step()
        run.ckpt.save()
        assert not daemon.status().jobs[0].problems


@pytest.mark.full
def test_a_fenced_durable_directory_is_reported_at_once(daemon: Daemon) -> None:
    with started(daemon.dirs, strict=True) as run, closing(RunDirs()) as other:
        run.commit()
        run.ckpt.save()
        with Daemon(other, durable_dir=str(daemon.dirs.durable)), started(other):
            run.commit()
        with pytest.raises(Fenced):
            run.ckpt.save()
        assert "fenced" in daemon.status().jobs[0].problems[0]
        expect_strict_failure(run, "fenced")


@pytest.mark.parametrize("durable", [False, True])
def test_save_raises_on_every_rank_if_one_rank_drops_the_step(daemon: Daemon, durable: bool) -> None:
    with two_ranks(daemon.dirs) as runs:
        on_all(runs, Run.commit)
        on_all(runs, Run.step)
        runs[1].weights += 1
        for run in reversed(runs):
            with pytest.raises(Degraded, match="step 2") as error:
                run.ckpt.save(durable=durable, timeout=20)
            assert "within" not in str(error.value)


@pytest.mark.full
def test_save_is_exempt_from_the_overhead_budget(run_dirs: RunDirs) -> None:
    with (
        Daemon(run_dirs, interval="auto", durable_dir=str(run_dirs.durable)),
        started(run_dirs, 1 << 18, engine_hooks=EngineHooks(throttle=40 << 20)) as run,
    ):
        for step in range(1, 7):
            run.step()
            if step % 3 == 0:
                saved = run.ckpt.save()
                assert (saved.step, saved.path) == (step, run.ckpt.save().path)
            time.sleep(0.1)


@pytest.mark.full
def test_resume_line(daemon: Daemon, capsys: pytest.CaptureFixture[str]) -> None:
    then = time.time() - 3 * 3600
    with started(daemon.dirs) as run, pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", lambda: then)
        run.commit()
    with started(daemon.dirs) as run:
        run.ckpt.save(durable=False)  # the restored step is already saved
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: then)
            run.commit()
        run.ckpt.finish()
    with started(daemon.dirs):
        assert capsys.readouterr().err.splitlines() == [
            "baftd: job job: starting from step 0",
            "baftd: job job: resumed from step 1 (memory tier, saved 3 h ago)",
            "baftd: job job: resumed from step 2 (durable tier, saved 3 h ago)",
        ]


def test_the_save_time_fits_into_the_header_padding() -> None:
    layout = plan_shard([], 0, job="job", rank=0, world=1)
    for saved_at in (None, 1_800_000_000):
        header = layout.render_header(
            FencingToken(10**6, "a" * 32), step=10**12, updates=10**12, aux_length=0, saved_at=saved_at
        )
        assert (len(header), parse_shard_header(header).saved_at) == (layout.data_offset, saved_at)
        assert (b'"baft.time":"1800000000"' in header) == (saved_at is not None)


@pytest.mark.full
def test_status_is_unchanged_by_refused_starts(run_dirs: RunDirs) -> None:
    def summary() -> object:
        job = daemon.status().jobs[0]
        ranks = [(client.rank, client.state, client.step) for client in job.clients]
        return job.world, job.highest_step, job.committed, job.problems, ranks

    with Daemon(run_dirs, restore_wait="0.5 s") as daemon:
        with started(run_dirs) as run:
            run.commit()
            with closing(Run(run_dirs)) as second:
                with ThreadPoolExecutor(1) as pool:
                    resuming = pool.submit(second.ckpt.resume)
                    run.train_until(resuming.done)
                assert isinstance(resuming.exception(), TryAgain)
                run.commit()
                assert [client.state for client in daemon.status().jobs[0].clients] == ["training"]
        before = summary()
        with pytest.raises(UsageError, match="saved by 1 rank"), two_ranks(run_dirs):
            pass
        assert summary() == before
        with pytest.raises(ModelMismatch), started(run_dirs, size=7):
            pass
        assert summary() == before


@pytest.mark.full
def test_status_shows_no_checkpoint_after_a_start_found_none(daemon: Daemon) -> None:
    with started(daemon.dirs) as run:
        run.commit()
        run.ckpt.finish()
    for shard in look_for(daemon.dirs.durable, "*.safetensors"):
        shard.unlink()
    with pytest.raises(NothingRestorable), started(daemon.dirs):
        pass
    job = daemon.status().jobs[0]
    assert (job.committed, job.restored) == ({}, None)
    assert "nothing to restore" in job.problems[0]


@pytest.mark.sample(1)
@pytest.mark.parametrize("engine", ["auto", "python"])
def test_a_habitual_small_write_is_caught_and_never_saved(
    daemon: Daemon, caplog: pytest.LogCaptureFixture, engine: str
) -> None:
    with started(daemon.dirs, 1 << 18, engine=engine, engine_hooks=EngineHooks(throttle=40 << 20)) as run:
        for _ in range(4):
            run.step()
            run.weights[-5] = -7
            run.ckpt.fence()
            run.weights[-5] = run.weights[0]
            assert run.ckpt.session.settle(20)
        assert run.ckpt.counters.torn == 1
        assert run.ckpt.session._state.policy.unrepaired == ("untracked_write",)
    assert "[untracked_write]" in caplog.text
    with started(daemon.dirs, 1 << 18) as run:
        assert set(run.weights) == {4}


def test_save_moves_a_pin_and_validates_it_first(daemon: Daemon) -> None:
    def durable_pins() -> dict[int, list[str]]:
        reply = daemon.request(ListRequest(job="job"))
        assert isinstance(reply, ListReply)
        return {row.step: row.pins for row in reply.rows if "durable" in row.tiers}

    with two_ranks(daemon.dirs) as runs:
        on_all(runs, Run.commit)
        invalid: list[dict[str, Any]] = [{"pin": "a/b"}, {"pin": ""}, {"pin": True}, {"pin": "best", "durable": False}]
        for options in invalid:
            with pytest.raises(UsageError):
                runs[0].ckpt.save(**options)
        assert durable_pins() == {}
        on_all(runs, lambda run: run.ckpt.save(pin="best"))
        assert durable_pins() == {1: ["best"]}
        on_all(runs, Run.step)
        on_all(runs, lambda run: run.ckpt.save(pin="best"))
        assert durable_pins() == {1: [], 2: ["best"]}
