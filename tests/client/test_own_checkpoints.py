"""A rollback holds against the checkpoints that a script keeps itself."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import numpy as np
import pytest

from baft_client import Session, attach_arrays
from baftd.errors import UsageError
from baftd.wire.messages import RestoreReply, RestoreRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.zygote import Zygote
from tests.support.rollback import roll_back

pytestmark = pytest.mark.slow


class Script:
    """An attempt whose weights equal its step number, and which has loaded its own file of `file_step`."""

    def __init__(self, dirs: RunDirs, file_step: int, **options: Any) -> None:
        self.weights = np.full(64, float(file_step))
        options.setdefault("incarnation", secrets.token_hex(16))
        self.ckpt = attach_arrays("job", {"w": self.weights}, settings=dirs.settings(), **options)
        self.first = self.step = 0

    def train(self, until: int, *, save: bool = True, increment: float = 1.0) -> None:
        for _ in range(self.step, until):
            with self.ckpt.update():
                self.weights += increment
            self.ckpt.step()
        self.step = until
        if save:
            self.ckpt.save()


@contextmanager
def attempt(dirs: RunDirs, file_step: int, *, fresh: bool = False, **options: Any) -> Iterator[Script]:
    script = Script(dirs, file_step, **options)
    with closing(script.ckpt):
        script.first = script.step = script.ckpt.resume(initial_step=file_step, fresh=fresh)
        assert (script.weights == script.first).all()
        yield script


def launch(dirs: RunDirs, file_step: int, *saves: int, **options: Any) -> int:
    """Train and save up to each of `saves`, and return the step at which the attempt began."""
    with attempt(dirs, file_step, **options) as script:
        for step in saves:
            script.train(step)
    return script.first


def lose_history(daemon: Daemon) -> None:
    daemon.kill()
    shutil.rmtree(daemon.dirs.state)
    shutil.rmtree(daemon.dirs.shm)
    daemon.dirs.shm.mkdir(mode=0o700)


@pytest.fixture
def daemon(run_dirs: RunDirs) -> Iterator[Daemon]:
    run_dirs.more.update(interval="1000 steps", durable_keep="20")
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as running:
        yield running


def train_unsaved(daemon: Daemon, script: Script, until: int) -> None:
    """Reach a step of which the daemon knows, but has no checkpoint."""
    script.train(until + 1, save=False)
    wait_until(lambda: any(rank.step >= until for rank in daemon.status().jobs[0].clients), f"step {until}")
    with script.ckpt.update():  # the attempt ends in the middle of a step
        script.weights += 1


def test_a_rollback_holds_until_the_new_branch_has_its_own_files(
    daemon: Daemon, caplog: pytest.LogCaptureFixture
) -> None:
    dirs = daemon.dirs
    launch(dirs, 0, 5, 8)
    roll_back(daemon, "job", 5)
    assert launch(dirs, 10) == 5
    assert "still comes from that file" in caplog.text
    assert "fresh=True" in caplog.text
    with attempt(dirs, 10) as script:
        assert script.first == 5
        script.train(7)
        train_unsaved(daemon, script, 10)
    with attempt(dirs, 10) as script:  # either branch may have written it
        assert script.first == 7
        train_unsaved(daemon, script, 20)
    assert launch(dirs, 20, 21) == 20
    assert launch(dirs, 30) == 21  # the new branch has not been there


def test_fenced_ranks_may_write_further_files(daemon: Daemon) -> None:
    with attempt(daemon.dirs, 0) as fenced:
        fenced.train(5)
        roll_back(daemon, "job", 5)
        fenced.train(10, save=False)
        with attempt(daemon.dirs, 10) as script:
            assert script.first == 5
            fenced.train(20, save=False)
            train_unsaved(daemon, script, 20)
    assert launch(daemon.dirs, 20) == 5


@pytest.mark.full
def test_a_plain_restore_an_undo_and_a_fresh_start(daemon: Daemon) -> None:
    dirs = daemon.dirs
    launch(dirs, 0, 5)
    assert isinstance(daemon.request(RestoreRequest(job="job")), RestoreReply)
    assert launch(dirs, 10, 12) == 10
    roll_back(daemon, "job", 5)
    assert launch(dirs, 10, 21) == 5
    roll_back(daemon, "job", 12)
    assert launch(dirs, 20) == 12
    assert launch(dirs, 20, fresh=True) == 20
    assert launch(dirs, 20, 22) == 20
    lose_history(daemon)
    daemon.start()
    assert launch(dirs, 30) == 30


@pytest.mark.full
def test_a_fallback_after_damage_is_no_rollback(daemon: Daemon) -> None:
    launch(daemon.dirs, 0, 5, 12)
    lose_history(daemon)
    shard = max(daemon.dirs.durable.glob("job/step-12.*/**/*"), key=lambda path: path.is_file() * path.stat().st_size)
    shard.write_bytes(bytes(shard.stat().st_size))
    daemon.start()
    assert launch(daemon.dirs, 10) == 10


def test_a_restart_that_skips_diverged_steps_is_a_rollback(daemon: Daemon) -> None:
    with attempt(daemon.dirs, 0) as script:
        script.train(5)
        script.train(8, increment=np.nan)
    assert launch(daemon.dirs, 10, 6) == 5
    lose_history(daemon)
    daemon.start()
    assert launch(daemon.dirs, 10) == 6


@pytest.mark.full
def test_a_caller_that_would_keep_its_state_is_refused(daemon: Daemon) -> None:
    launch(daemon.dirs, 0, 5)
    roll_back(daemon, "job", 5)
    with closing(Session.attach("job", settings=daemon.dirs.settings())) as session:
        assert session.resume(initial_step=10).initial_step == 10
        with pytest.raises(UsageError, match="was rolled back and resumes from step 5"):
            session.restored()
    assert launch(daemon.dirs, 10) == 5


@pytest.mark.full
def test_all_nodes_agree_also_after_the_loss_of_redis(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, durable_keep="20") as cluster:
        nodes = list(cluster.nodes.values())

        def launch_ranks(file_steps: list[int], *saves: int) -> list[int]:
            options = {"world": 2, "incarnation": secrets.token_hex(16)}
            with ThreadPoolExecutor(2) as pool:
                ranks = [
                    pool.submit(launch, node.dirs, file_steps[rank], *saves, rank=rank, **options)
                    for rank, node in enumerate(nodes)
                ]
                return [rank.result(120) for rank in ranks]

        launch_ranks([0, 0], 5, 8)
        roll_back(nodes[1].daemon, "job", 5)
        assert launch_ranks([10, 10]) == [5, 5]
        assert launch_ranks([0, 10], 6) == [5, 5]  # a replacement node need not have the files
        for node in nodes:
            lose_history(node.daemon)
        cluster.redis.restart(empty=True)
        for node in nodes:
            node.daemon.start()
        assert launch_ranks([10, 10]) == [6, 6]
