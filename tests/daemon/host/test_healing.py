"""A daemon rebuilds the directories that are deleted under it, and shares its slots with no other daemon."""

import os
import shutil
import subprocess
import sys

import numpy as np
import pytest

from baft_client.arrays import attach_arrays
from baftd.errors import Degraded
from baftd.settings import load_settings
from baftd.settings.state_dir import node_state_dir
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from tests.support.fakes.wire_rank import start_of, train


def save_next(ckpt, w, **how):
    with ckpt.update():
        w += 1
    ckpt.step()
    return ckpt.save(**how)


def test_the_checkpoint_of_a_crashed_job_survives_an_emptied_shm_dir(run_dirs):
    with Daemon(run_dirs) as daemon:
        with start_of(run_dirs, 2, "1" * 32) as ranks:
            train(ranks, 1, 3)
        daemon.freeze()  # Otherwise it can rebuild the directory while `rmtree` still removes it.
        shutil.rmtree(run_dirs.shm)
        daemon.thaw()
        wait_until(lambda: daemon.log.count("event=started") == 2, "the arena is rebuilt")
        wait_until(lambda: not daemon.status().faults, "the fault ends")
        with start_of(run_dirs, 2, "2" * 32, takeover=True) as ranks:
            assert [(rank.plan.step, rank.plan.tier) for rank in ranks] == [(3, "memory")] * 2


@pytest.mark.full
def test_a_running_job_continues_after_all_three_directories_are_removed(run_dirs):
    w = np.zeros(1000)
    with Daemon(run_dirs) as daemon:
        pid = daemon.pid
        with attach_arrays("gpt", {"w": w}, settings=run_dirs.settings()) as ckpt:
            ckpt.resume()
            save_next(ckpt, w, durable=False)
            daemon.freeze()
            for directory in (run_dirs.run, run_dirs.state, run_dirs.shm):
                shutil.rmtree(directory)
            daemon.thaw()
            wait_until(lambda: daemon.log.count("event=hello") == 2, "the trainer reconnects")
            wait_until(lambda: run_dirs.socket.exists() and (run_dirs.state / "gpt/history").exists(), "the rebuild")
            daemon.status()  # answered after the trainer was told to register again
            assert save_next(ckpt, w, durable=False).step == 2
        assert daemon.status().pid == pid
        daemon.restart()
        restored = np.zeros(1000)
        with attach_arrays("gpt", {"w": restored}, settings=run_dirs.settings()) as ckpt:
            assert (ckpt.resume(), restored.tolist()) == (2, w.tolist())


@pytest.mark.full
def test_a_second_daemon_gets_no_slot_of_the_first(run_dirs):
    other = RunDirs(shm_dir=str(run_dirs.shm))
    try:
        with Daemon(run_dirs) as first, start_of(run_dirs, 1, "1" * 32) as ranks:
            train(ranks, 1, 2)
            with Daemon(other) as second:
                assert second.status().jobs == []
            first.freeze()
            shutil.rmtree(run_dirs.run)
            command = [sys.executable, "-m", "baftd.cli.main", "start", "--foreground"]
            done = subprocess.run(command, env=run_dirs.environ(), capture_output=True, text=True, timeout=60)
            assert (done.returncode, "owns the slots" in done.stderr) == (75, True), done.stderr
            first.thaw()
            wait_until(lambda: "event=socket_recreated" in first.log, "the first daemon binds again")
            train(ranks, 3, 4)
    finally:
        assert other.close() == []


def test_save_refuses_a_durable_dir_that_was_moved_until_it_returns(run_dirs):
    w, moved = np.zeros(1000), run_dirs.base / "moved"
    with (
        Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon,
        attach_arrays("gpt", {"w": w}, settings=run_dirs.settings()) as ckpt,
    ):
        ckpt.resume()
        save_next(ckpt, w)
        run_dirs.durable.rename(moved)
        with pytest.raises(Degraded, match="was removed or emptied"):
            save_next(ckpt, w)
        wait_until(lambda: [fault.kind for fault in daemon.status().faults] == ["missing"], "the fault is reported")
        assert not run_dirs.durable.exists()
        moved.rename(run_dirs.durable)
        assert os.path.isdir(save_next(ckpt, w).path)
        wait_until(lambda: not daemon.status().faults, "the fault ends")


def test_nodes_in_one_home_get_their_own_default_state_dir(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 4242)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    root = tmp_path / "baftd"

    def directory(node, **flags):
        return node_state_dir(load_settings({"node": node, **flags}, files=()), claim=True)

    assert [directory(node) for node in "aba"] == [root, root / ".nodes/b", root]
    assert directory("b", state_dir=str(root)) == root
    (root / ".owner").unlink()
    (root / "node.json").write_text('{"node": "c"}')  # all that earlier releases left
    assert [directory(node) for node in "ac"] == [root / ".nodes/a", root]
