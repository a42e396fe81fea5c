"""The end of a job when the daemon is not there."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from baft_client import ArrayCheckpointer, attach_arrays
from baftd.wire.messages import RestoreReply, RestoreRequest
from scripts.harness.daemon import NEVER, Daemon, RunDirs, look_for, wait_until
from scripts.harness.numpy_trainer import TrainerProcess


def test_a_daemon_that_was_away_at_the_end_gets_the_last_step(run_dirs: RunDirs) -> None:
    """`finish` waits for it; what it then makes durable is the last step, not the last one before it went away."""
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon:
        with TrainerProcess(run_dirs, steps=8, wait_at=4, settle=False) as trainer:
            trainer.wait_for("waiting")
            daemon.kill()
            trainer.proceed()
            wait_until(lambda: any("the daemon is unreachable" in log for _, log in run_dirs.logs()), "`finish` waits")
            trainer.listen()
            assert trainer.last("finished") is None
            daemon.start()
            assert trainer.wait() == 0, trainer.events
        assert Path(run_dirs.durable, "fault", "step-8.e1", "MANIFEST").exists()
        assert not look_for(run_dirs.shm, "*.slot-*")


RANKS = 2


@contextmanager
def seldom(dirs: RunDirs, steps: int) -> Iterator[tuple[Daemon, list[ArrayCheckpointer], ThreadPoolExecutor]]:
    """Two ranks, a thread each, after so many steps of which every tenth is snapshot."""
    settings = {"interval": "10 steps", "durable_dir": str(dirs.durable), "durable_every": "1000 steps"}
    with Daemon(dirs, **settings) as daemon, ThreadPoolExecutor(RANKS) as threads:
        ranks = [
            attach_arrays("ends", {"w": np.zeros(1000)}, rank=rank, world=RANKS, incarnation="a" * 32,
                          settings=dirs.settings())
            for rank in range(RANKS)
        ]  # fmt: skip

        def train(ckpt: ArrayCheckpointer) -> None:
            ckpt.resume(timeout=20)
            for _ in range(steps):
                with ckpt.update():
                    pass
                ckpt.step()
                ckpt.session.fence()
                assert ckpt.session.settle(20)

        try:
            list(threads.map(train, ranks, timeout=60))
            yield daemon, ranks, threads
        finally:
            for ckpt in ranks:
                ckpt.close()


def test_ranks_of_which_one_has_changed_its_state_end_with_the_step_that_all_have(run_dirs: RunDirs) -> None:
    """The interval has left the last step out. Those that still have it take it, and must not wait for the one that
    has not."""
    with seldom(run_dirs, 13) as (_, ranks, threads):
        with ranks[0].update():
            pass
        finish: Callable[[ArrayCheckpointer], object] = lambda ckpt: ckpt.finish(timeout=NEVER)  # noqa: E731
        saved = list(threads.map(finish, ranks, timeout=60))
    assert [getattr(one, "step", None) for one in saved] == [10, 10]


@pytest.mark.full
def test_a_restore_counts_the_steps_that_no_snapshot_was_taken_of(run_dirs: RunDirs) -> None:
    with seldom(run_dirs, 14) as (daemon, ranks, _):
        for ckpt in ranks:
            ckpt.session.leave("a test")
        reply = daemon.request(RestoreRequest(job="ends"))
        assert isinstance(reply, RestoreReply)
        assert (reply.step, reply.lost_steps) == (10, 4)
