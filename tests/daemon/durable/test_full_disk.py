"""A durable directory with room for little more than what retention keeps."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.zygote import Zygote
from tests.support.tmpfs import small_tmpfs


def kept(disk: Path) -> list[str]:
    """Names of the checkpoints that are there."""
    return sorted(name for name in os.listdir(disk / "fault") if name.startswith("step-"))


def test_a_write_waits_for_what_retention_is_deleting(run_dirs: RunDirs, tmp_path: Path) -> None:
    """Two checkpoints fit, three do not: each write needs the room of the one that is being deleted."""
    with (
        small_tmpfs(tmp_path / "disk", "5m") as disk,
        Daemon(run_dirs, durable_dir=str(disk), durable_every="2 steps", durable_keep="1") as daemon,
        TrainerProcess(run_dirs, steps=40, elements=60_000) as trainer,
    ):
        assert trainer.wait() == 0, trainer.events
        assert (disk / "fault" / "step-40.e1" / "MANIFEST").exists()
        assert daemon.status().counters["internal_errors"] == 0
        # `finish` waits for the last step, not for retention, which removes the one before it only then.
        wait_until(lambda: kept(disk) == ["step-40.e1"], lambda: f"only the last step: {kept(disk)}")


@pytest.mark.sample(1)
@pytest.mark.parametrize("tier", ["directory", "incremental", "objects"])
def test_the_remains_of_a_failed_write_do_not_block_the_next(
    run_dirs: RunDirs, tmp_path: Path, node_zygote: Zygote, tier: str
) -> None:
    """Another node's shard of a step that was never completed fills the disk, and no checkpoint is durable yet."""
    with small_tmpfs(tmp_path / "disk", "5m") as disk:
        run_dirs.more.update({"durable_url": f"file://{disk}"} if tier == "objects" else {"durable_dir": str(disk)})
        run_dirs.more.update(durable_every="1 h", durable_incremental=str(tier == "incremental").lower())
        with (
            Daemon(run_dirs, zygote=node_zygote),
            TrainerProcess(run_dirs, zygote=node_zygote, steps=4, elements=60_000, wait_at=2, save_at=4) as trainer,
        ):
            trainer.wait_for("waiting")
            (disk / "fault" / "step-1.e1").mkdir(parents=True)
            (disk / "fault" / "step-1.e1" / "rank-00001.safetensors").write_bytes(bytes(4 << 20))
            trainer.proceed()
            assert trainer.wait() == 0, trainer.events
            assert [path.parent.name for path in disk.glob("fault/*/MANIFEST")] == ["step-4.e1"]
            assert not list(disk.glob("fault/step-1.e1/*"))


@pytest.mark.full
def test_a_full_disk_applies_the_retention_that_no_commit_has_triggered(
    run_dirs: RunDirs, tmp_path: Path, node_zygote: Zygote
) -> None:
    """Lowering `durable_keep` is the remedy for a full disk."""
    with small_tmpfs(tmp_path / "disk", "5m") as disk:
        run_dirs.more.update(durable_dir=str(disk), durable_every="1 h")
        for keep, save_at, steps in (("3", 2, 4), ("1", 6, 6)):
            with (
                Daemon(run_dirs, zygote=node_zygote, durable_keep=keep),
                TrainerProcess(run_dirs, zygote=node_zygote, steps=steps, elements=60_000, save_at=save_at) as trainer,
            ):
                assert trainer.wait() == 0, trainer.events
        assert (disk / "fault" / "step-6.e2" / "MANIFEST").exists()
