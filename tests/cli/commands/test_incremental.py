"""Commands and restores on incremental checkpoints, through a real daemon."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from baft_client import attach_arrays
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.cli import Cli

pytestmark = pytest.mark.slow

TABLE_BYTES = 1 << 20


def table_at(step: int) -> np.ndarray:
    table = np.arange(TABLE_BYTES // 4, dtype=np.float32).reshape(-1, 64)
    table[: 100 * step : 10] += 1
    return table


def train(dirs: RunDirs, job: str, steps: int) -> int:
    """Resume, check the table, and persist every step up to `steps`. Return the step that was resumed."""
    table = table_at(0)
    with closing(attach_arrays(job, {"table": table}, rank=0, world=1, settings=dirs.settings())) as ckpt:
        first = ckpt.resume()
        assert np.array_equal(table, table_at(first))
        for step in range(first + 1, steps + 1):
            with ckpt.update():
                table[:] = table_at(step)
            ckpt.step()
            ckpt.save(timeout=60)
    return first


def reboot(daemon: Daemon, dirs: RunDirs) -> None:
    daemon.terminate()
    shutil.rmtree(dirs.shm / f"baftd-{os.geteuid()}")
    daemon.start()


@pytest.fixture(autouse=True)
def _incremental(run_dirs: RunDirs) -> None:
    run_dirs.more.update(durable_dir=str(run_dirs.durable), durable_incremental="true", durable_keep="2")


def test_commands_work_after_the_setting_is_turned_off(run_dirs: RunDirs, cli: Cli, tmp_path: Path) -> None:
    with Daemon(run_dirs) as daemon:
        train(run_dirs, "emb", 2)
        assert cli("pin", "2", "--job", "emb")[0] == 0
        train(run_dirs, "emb", 6)
        assert TABLE_BYTES < daemon.status().jobs[0].counters["durable_bytes"] < 1.2 * TABLE_BYTES
        run_dirs.more["durable_incremental"] = "false"
        reboot(daemon, run_dirs)
        assert not list(run_dirs.durable.glob("emb/*/*.safetensors"))
        rows = {row["step"]: row for row in cli.json("list", "--job", "emb")[1]["rows"]}
        assert {2, 5, 6} <= rows.keys()
        assert 1 not in rows
        assert rows[6]["bytes"] > TABLE_BYTES
        assert "4096x64" in cli("show", "6", "--job", "emb", "--tensors")[1]
        assert cli("restore", "--job", "emb", "--step", "5", "--to", str(tmp_path / "out"))[0] == 0
        assert np.array_equal(load_file(tmp_path / "out" / "model.safetensors")["table"], table_at(5))
        assert cli("fork", "--job", "emb", "--step", "2", "--as", "branch")[0] == 0
        assert cli("rm", "--job", "emb", "--step", "5", "--yes")[0] == 0
        assert cli("gc")[0] == cli("verify", "--job", "emb")[0] == 0
        assert train(run_dirs, "emb", 7) == 6
        assert list(run_dirs.durable.glob("emb/step-7.*/*.safetensors"))
        assert cli("rm", "--job", "emb", "--yes", "--force")[0] == 0
        assert not (run_dirs.durable / "emb").exists()
        assert train(run_dirs, "branch", 2) == 2


def test_verify_reports_every_checkpoint_of_a_damaged_file(run_dirs: RunDirs, cli: Cli) -> None:
    with Daemon(run_dirs) as daemon:
        train(run_dirs, "emb", 2)
        (shared,) = run_dirs.durable.glob("emb/step-1.e1/*.data")
        with shared.open("r+b") as file:
            file.seek(TABLE_BYTES // 2)
            file.write(b"damage")
        code, out, _ = cli("verify", "1", "--job", "emb")
        assert code == 4
        assert "shared with step-2.e1" in " ".join(out.split())
        assert train(run_dirs, "emb", 3) == 2  # from memory
        reboot(daemon, run_dirs)
        assert train(run_dirs, "emb", 3) == 3
