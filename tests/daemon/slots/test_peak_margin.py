"""Only optional slots yield to a trainer's peak, and the commands report the daemon's figures."""

from __future__ import annotations

import contextlib
import pickle
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from baft_client import attach_arrays
from baftd.cli.main import main
from baftd.daemon.service import ServiceHooks
from baftd.memory.arena import ArenaRoot
from baftd.memory.budget import MemoryBudget
from baftd.memory.kernel import CgroupLimit, Kernel
from baftd.memory.peaks import Trainer
from baftd.storage.objectstore.parts import BufferBudget
from scripts.harness.daemon import RunDirs, wait_until
from tests.support.idle_job import MIB, slot_files
from tests.support.own_daemon import own_daemon


@pytest.mark.parametrize("strict", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_peak_at_the_limit_leaves_the_required_slots(
    run_dirs: RunDirs,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
    strict: bool,
) -> None:
    """A strict trainer asks for its optional slots when it registers, and any other during a durable write."""
    group = CgroupLimit("/job", limit=950 * MIB, used=0, anonymous=950 * MIB)
    seen = []
    monkeypatch.setattr(Kernel, "cgroups", lambda kernel: (seen.append(group) or seen[-1],))
    settings = run_dirs.settings(
        interval="1 steps", durable_dir=str(run_dirs.durable), durable_every="1 steps", durable_rate="16 MB/s"
    )
    caplog.set_level("INFO", "baftd")
    with own_daemon(settings, ServiceHooks()):
        ckpt = attach_arrays("job", {"w": np.zeros(36 * MIB, np.uint8)}, settings=settings, strict=strict)

        def train_until_denied() -> bool:
            with ckpt.update():
                pass
            ckpt.step()
            return "less 950 MiB for the trainers' peaks" in caplog.text

        with contextlib.closing(ckpt):
            ckpt.resume()
            seen.clear()
            wait_until(lambda: len(seen) >= 2, "the daemon samples the peak")
            group = replace(group, anonymous=0)
            wait_until(train_until_denied, "an optional slot is denied", timeout=60)
            assert ckpt.save(durable=False).step > 0
            assert sum(path.stat().st_blocks * 512 > 4 * MIB for path in slot_files(run_dirs, "job")) == 2

            elsewhere = ["--run-dir", str(settings.run_dir), "--shm-dir", "/nowhere"]
            assert main(["plan", "--job", "job", *elsewhere]) == 0
            assert "the trainers' peaks leave" in capsys.readouterr().out
            main(["doctor", *elsewhere])
            assert "the daemon can allocate another 9" in capsys.readouterr().out


@pytest.mark.parametrize(("slots", "margin"), [(2, 2), (8, 4)])
def test_optional_slots_leave_the_buffers_of_an_upload(
    run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch, slots: int, margin: int
) -> None:
    monkeypatch.setattr(Kernel, "cgroups", lambda kernel: (CgroupLimit("/job", limit=20 * MIB, used=0),))
    monkeypatch.setattr(ArenaRoot, "usage", lambda root: slots * MIB)
    budget = MemoryBudget(ArenaRoot(run_dirs.settings().shm_dir), upload_buffers=4 * MIB)
    assert (budget.available(), budget.available(optional=True)) == (20 * MIB, (20 - margin) * MIB)


def test_the_buffers_of_an_upload_count_once(run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch) -> None:
    """The trainer has 5 MiB and peaks at 8. So 8 of 20 MiB are left for optional slots, whatever the upload holds."""
    uploads, trainer_bytes = BufferBudget(), 8 * MIB

    def cgroups(kernel: Kernel) -> tuple[CgroupLimit]:
        used = trainer_bytes + uploads.allocated()
        return (CgroupLimit("/job", limit=20 * MIB, used=used, anonymous=used),)

    monkeypatch.setattr(Kernel, "cgroups", cgroups)
    monkeypatch.setattr(ArenaRoot, "usage", lambda root: 100 * MIB)
    root = ArenaRoot(run_dirs.settings().shm_dir)
    budget = MemoryBudget(root, upload_buffers=4 * MIB, upload_usage=uploads.allocated)
    budget.peaks.trainers = lambda: [Trainer("job", "first", 0, None)]
    available = [budget.available(optional=True)]
    with uploads.reserve(4 * MIB, MIB, lambda: None) as pool:
        in_flight = [pickle.PickleBuffer(pool.take(MIB)) for _ in range(3)]
        assert uploads.allocated() == len(in_flight) * MIB
        available.append(budget.available(optional=True))
    trainer_bytes = 5 * MIB
    available.append(budget.available(optional=True))
    assert available == [8 * MIB] * 3


@pytest.mark.parametrize(("optional", "reserved"), [(False, False), (True, False), (True, True)])
def test_growth_samples_the_peaks_once(run_dirs: RunDirs, optional: bool, reserved: bool) -> None:
    shm_dir = run_dirs.settings().shm_dir
    budget, path = MemoryBudget(ArenaRoot(shm_dir)), str(shm_dir / "slot")
    budget.peaks.trainers = Mock(return_value=[])
    if reserved:
        budget.reserve("job", 0, [path], MIB)
    with budget.growing("job", 0, path, MIB, optional=optional):
        assert budget.peaks.trainers.call_count == 1
