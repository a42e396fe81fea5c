"""A DCP job reports only its saves, so its CPU use has to show that it is alive between them."""

import subprocess
import sys
import time

import pytest

from scripts.harness.daemon import Daemon, wait_until

SCRIPT = """
import pathlib, time, torch, torch.distributed.checkpoint as dcp
from baft_torch.integrations.dcp import CheckpointStore

with CheckpointStore("job") as store:
    assert not store.resume_step
    dcp.save({"weight": torch.ones(4)}, storage_writer=store.writer(1))
    pathlib.Path("saved").touch()
    while not pathlib.Path("continue").exists():
        torch.rand(64, 64).sum()
    dcp.save({"weight": torch.ones(4)}, storage_writer=store.writer(2))
"""


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_second_store_is_refused_long_after_the_last_save(run_dirs):
    with Daemon(run_dirs, restore_wait="2 s") as daemon:
        command, options = [sys.executable, "-c", SCRIPT], {"env": daemon.environ(), "cwd": run_dirs.base}
        with subprocess.Popen(command, **options) as trainer:
            try:
                wait_until((run_dirs.base / "saved").exists, "the first save", timeout=200)
                time.sleep(65)
                second = subprocess.run(command, **options, capture_output=True, text=True, timeout=200)
                assert "TryAgain" in second.stderr
                (run_dirs.base / "continue").touch()
                assert trainer.wait(100) == 0
            finally:
                trainer.kill()
