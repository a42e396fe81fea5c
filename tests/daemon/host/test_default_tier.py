"""Which durable tier a daemon and the commands use when the settings name none."""

import asyncio
import errno
import shutil
import subprocess
import sys
from dataclasses import replace

import msgspec
import numpy as np
import pytest

from baft_client import attach_arrays
from baftd.cli.doctor.durable_tier import check_disk_loss
from baftd.daemon.service import Service
from baftd.errors import BaftError, Degraded, NoRoom, UsageError
from baftd.settings.durable_tier import RECORD_FILE, TierRecord, check_tier_can_be_recorded, select_durable_tier
from baftd.storage.factory import open_tier
from baftd.storage.io.file_ops import OsFiles
from baftd.system.mounts import mount_of
from scripts.harness.daemon import Daemon, look_for, wait_until
from tests.support.cli import Cli
from tests.support.images import make_slot

JOB = """
import baft_client, numpy as np
weights = np.zeros(8)
with baft_client.attach_arrays("demo", {"weights": weights}) as ckpt:
    for _ in range(ckpt.resume(), 3):
        with ckpt.update():
            weights += 1
        ckpt.step()
"""


@pytest.fixture
def cli(run_dirs, capsys, monkeypatch):
    return Cli(run_dirs, capsys, monkeypatch)


def run_job(dirs, project):
    (dirs.base / project).mkdir()
    command = [sys.executable, "-m", "baftd.cli.main", "run", "--max-restarts=0", "--", sys.executable, "-c", JOB]
    return subprocess.run(
        command, env=dirs.environ(), cwd=dirs.base / project, capture_output=True, text=True, timeout=120
    )


def remember(dirs, record):
    dirs.state.mkdir(exist_ok=True)
    (dirs.state / RECORD_FILE).write_bytes(msgspec.json.encode(record))


def test_a_job_without_settings_survives_a_reboot(run_dirs, cli):
    tier = run_dirs.state / ".checkpoints"
    try:
        first = run_job(run_dirs, "first")
    finally:
        cli("stop")
    assert first.returncode == 0, first.stderr
    assert f"durable checkpoints go to {tier}" in first.stderr
    for entry in run_dirs.shm.iterdir():
        shutil.rmtree(entry)
    assert [row["step"] for row in cli.json("list")[1]["rows"]] == [3]
    assert cli("export", "--job", "demo", "--step", "3", "--to", "exported")[0] == 0
    with Daemon(run_dirs, durable_dir="auto"):
        second = run_job(run_dirs, "second")
    assert second.returncode == 0, second.stderr
    assert "resumed from step 3" in second.stderr


@pytest.mark.parametrize(
    "setting", ["durable_dir", pytest.param("durable_url", marks=pytest.mark.leaks("obstore keeps its runtime"))]
)
def test_a_dropped_flag_keeps_the_tier(run_dirs, cli, setting):
    place = str(run_dirs.durable) if setting == "durable_dir" else f"file://{run_dirs.durable}"
    with Daemon(run_dirs, **{setting: place}):
        wait_until((run_dirs.state / RECORD_FILE).exists, "the record")
        assert cli("start")[0] == 0
    with Daemon(run_dirs, durable_dir="off") as daemon:
        assert daemon.status().durable_dir == ""
    assert f"reading {place} directly" in cli("list")[2]
    with Daemon(run_dirs, durable_dir="auto") as daemon:
        assert daemon.status().durable_dir == place


def test_a_missing_directory_is_not_forgotten(run_dirs):
    gone, settings = run_dirs.base / "gone", run_dirs.settings()
    remember(run_dirs, TierRecord(1, str(gone), "ab" * 16, str(gone)))
    assert select_durable_tier(settings, writes=True).durable_dir == gone, "it is only not mounted"
    remember(run_dirs, TierRecord(1, str(gone), "ab" * 16, mount_of(gone).point))
    assert select_durable_tier(settings).durable_dir == gone
    with pytest.raises(UsageError, match=f"{gone}, no longer exists") as raised:
        select_durable_tier(settings, writes=True)
    assert f"--durable-dir {settings.default_durable_dir}" in raised.value.hint


def test_another_tier_is_refused_if_it_cannot_be_remembered(run_dirs, monkeypatch):
    def fail(directory):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("baftd.settings.durable_tier.probe_write", fail)
    settings = run_dirs.settings(durable_dir=str(run_dirs.durable))
    remember(run_dirs, TierRecord(1, str(run_dirs.durable), "ab" * 16, "/"))
    check_tier_can_be_recorded(settings)
    remember(run_dirs, TierRecord(1, str(settings.default_durable_dir), "ab" * 16, "/"))
    check_tier_can_be_recorded(run_dirs.settings(durable_dir="off"))
    with pytest.raises(Degraded, match="No space left"):
        asyncio.run(asyncio.wait_for(Service(settings).serve(), 10))


def test_an_object_store_is_remembered_with_its_endpoint_unless_it_is_turned_off(run_dirs):
    remember(run_dirs, TierRecord(1, "s3://bucket/prefix", "", "", "http://127.0.0.1:9"))
    selected = select_durable_tier(run_dirs.settings())
    assert (selected.durable_url, selected.durable_endpoint) == ("s3://bucket/prefix", "http://127.0.0.1:9")
    assert select_durable_tier(run_dirs.settings(durable_url="off")).durable_dir == run_dirs.state / ".checkpoints"


def test_a_state_directory_in_memory_needs_a_choice(run_dirs, cli):
    state = str(run_dirs.shm / "state")
    try:
        code, _, err = cli("start", "--state-dir", state)
        assert code == 2
        assert "tmpfs" in err
        assert "--durable-dir" in err
    finally:
        cli("stop")
    [finding] = [
        row for row in cli.json("doctor", "--state-dir", state)[1]["findings"] if row["name"] == "durable tier"
    ]
    assert finding["state"] == "fail"
    with Daemon(run_dirs, state_dir=state, durable_dir="off") as daemon:
        assert daemon.status().durable_dir == ""


class AlmostFull(OsFiles):
    """Reports the given amounts of free space in turn, and then keeps the last."""

    def __init__(self, *free):
        super().__init__()
        self._free = list(free)

    def free_bytes(self, path):
        return self._free.pop(0) if len(self._free) > 1 else self._free[0]


@pytest.mark.parametrize("free", [[10**6], [10**12, 10**6]], ids=["before", "meanwhile"])
def test_only_the_default_directory_leaves_space_free(run_dirs, free):
    slot, settings = make_slot(run_dirs.shm), select_durable_tier(run_dirs.settings())
    with pytest.raises(NoRoom, match="almost full"):
        slot.write(open_tier(settings, file_ops=AlmostFull(*free)), "gpt")
    assert not look_for(settings.durable_dir, "rank-*")
    chosen = run_dirs.settings(durable_dir=str(run_dirs.durable))
    assert slot.write(open_tier(chosen, file_ops=AlmostFull(*free)), "gpt").nbytes


@pytest.mark.parametrize("operation", ["mkdir", "preallocate", "pwrite", "fsync", "rename"])
def test_a_quota_error_counts_as_a_full_disk(run_dirs, monkeypatch, operation):
    def exceed(*arguments):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    files, slot = OsFiles(), make_slot(run_dirs.shm)
    monkeypatch.setattr(files, operation, exceed)
    with pytest.raises(NoRoom, match="quota is exceeded") as raised:
        slot.write(open_tier(select_durable_tier(run_dirs.settings()), file_ops=files), "gpt")
    assert "are free" not in str(raised.value)


@pytest.mark.parametrize(
    ("fs_type", "redis", "expected"),
    [
        ("ext4", "redis://127.0.0.1:1", "on this node's own disk"),
        ("nfs4", "redis://127.0.0.1:1", None),
        ("ext4", "off", None),
        ("overlay", "off", "deleted with this container"),
    ],
)
def test_the_user_is_told_what_a_disk_does_not_survive(run_dirs, monkeypatch, fs_type, redis, expected):
    mount = replace(mount_of(run_dirs.base), fs_type=fs_type)
    monkeypatch.setattr("baftd.cli.doctor.durable_tier.mount_of", lambda _: mount)
    finding = check_disk_loss(select_durable_tier(run_dirs.settings(redis=redis)))
    assert (finding and finding.text) == expected


def test_an_empty_value_does_not_turn_the_tier_off(run_dirs):
    assert select_durable_tier(run_dirs.settings(durable_dir="")).durable_dir == run_dirs.state / ".checkpoints"
    assert select_durable_tier(run_dirs.settings(durable_dir="off")).durable_dir is None


def test_plan_assumes_the_default_tier(cli):
    def plan(*flags):
        return cli.json("plan", "--rank-bytes=1MB", "--world=1", *flags)[1]

    assert plan() == plan("--durable") != plan("--no-durable")


@pytest.mark.full
def test_a_store_that_init_has_made_is_not_taken_for_empty(run_dirs, cli):
    assert cli("init", "--redis", "redis://127.0.0.1:1")[0] == 0
    (run_dirs.base / "baftd.toml").unlink()
    store, mounted = run_dirs.base / "checkpoints", run_dirs.base / "mounted"
    store.rename(mounted)
    store.mkdir()
    settings = {"durable_dir": str(store), "keys_dir": str(run_dirs.base / "keys")}
    run_dirs.more |= settings
    with Daemon(run_dirs) as daemon:
        wait_until(lambda: daemon.status().faults, "the fault")
        assert "is not mounted" in daemon.status().faults[0].message
        with pytest.raises(BaftError, match="is not mounted"), attach_arrays("demo", {"weights": np.zeros(8)}) as ckpt:
            ckpt.resume()
        with pytest.raises(Degraded, match="is not mounted"):
            open_tier(run_dirs.settings())
        assert not list(store.iterdir())
        mounted.rename(store)
        wait_until(lambda: not daemon.status().faults, "the recovery")
    assert open_tier(run_dirs.settings(durable_dir=str(run_dirs.durable))).jobs() == [], "another path is not affected"
