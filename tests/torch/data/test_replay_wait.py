"""Ranks wait for a replay in baftd, for as long as it advances, and never for a rank that needs them."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from baft_torch._dist import replay_wait
from baft_torch._dist.group import collective_timeout
from baft_torch._dist.replay_wait import ReplayWait
from scripts.harness.daemon import ROOT

TIMEOUT = 1.0


@pytest.fixture
def ranks(monkeypatch):
    """Two ranks in this process. The first one's replay advances while its `is_advancing` is set."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=77))
    monkeypatch.setattr(replay_wait, "collective_timeout", lambda: TIMEOUT)
    reporter = SimpleNamespace(is_waiting=lambda: waits[0].is_advancing)
    session = SimpleNamespace(world=2, job="job", incarnation="1", run_reporter=reporter)
    waits = [ReplayWait(session), ReplayWait(session)]
    waits[0].is_advancing = True
    yield waits
    for wait in waits:
        wait.close()
    dist.destroy_process_group()


def group_timeout():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dist, "get_world_size", lambda: 2)
        return collective_timeout()


def restore(wait):
    with wait.restoring():
        pass


@pytest.mark.parametrize("announced", [0, 1])
def test_the_deadline_follows_progress(ranks, announced):
    slow, quick = ranks
    for wait in ranks:
        wait.announce(announced)
    with ThreadPoolExecutor() as pool, slow.restoring():
        waiting = pool.submit(restore, quick)
        time.sleep(TIMEOUT)
        assert not waiting.done()
        slow.is_advancing = False
        waiting.result(10)
        assert group_timeout() == 77


def test_a_rank_that_cannot_wait_has_a_long_timeout_until_the_replay_is_over(ranks):
    late, without_loader = ranks
    late.announce(1)
    without_loader.on_resume()
    assert group_timeout() == replay_wait.LONG_TIMEOUT.total_seconds()
    restore(late)
    deadline = time.monotonic() + 10
    while group_timeout() != 77:
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.parametrize("setter", ["_set_default_timeout", "set_timeout"])
def test_each_backend_gets_the_long_timeout_through_the_method_that_it_has(monkeypatch, setter):
    """The NCCL backend of PyTorch 2.15 has only the second."""
    original = timedelta(minutes=10)
    backend = SimpleNamespace(options=SimpleNamespace(_timeout=original))
    setattr(backend, setter, lambda timeout: setattr(backend.options, "_timeout", timeout))
    group = Mock(_device_types=[SimpleNamespace(type="cuda")], _get_backend=lambda device: backend)
    monkeypatch.setitem(dist.distributed_c10d._world.pg_map, group, None)
    with ExitStack() as undo:
        replay_wait._extend_timeouts(undo)
        assert backend.options._timeout == replay_wait.LONG_TIMEOUT
    assert backend.options._timeout == original


def test_a_loader_that_all_ranks_open_later_delays_nobody(ranks):
    for wait in ranks:
        wait.announce(2)
    with ThreadPoolExecutor() as pool:
        list(pool.map(restore, ranks))
    assert group_timeout() == 77


def test_all_ranks_get_the_first_answer(ranks):
    assert [ranks[0].agree("short", False), ranks[1].agree("short", True)] == [False, False]
    assert [ranks[1].agree("other", True), ranks[0].agree("other", False)] == [True, True]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "script",
    ["plain", *(pytest.param(name, marks=pytest.mark.full) for name in ("barrier", "barrier_and_send", "late"))],
)
def test_a_replay_outlasts_the_timeout_of_collectives(daemon, tmp_path, script):
    command = [sys.executable, "-m", "tests.support.programs.replaying_ranks", script, tmp_path / "store"]
    environ = daemon.dirs.environ()
    result = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, timeout=280, check=False)
    assert result.returncode == 0, result.stderr
    assert "dataloader_" not in result.stderr
