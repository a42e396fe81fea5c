"""Test that `baftd doctor` detects storage that is writable but cannot hold a checkpoint."""

import errno
import os
import time

import pytest

from baftd.cli.doctor import shard_write
from baftd.cli.doctor.shard_write import check_shard_write
from baftd.storage.io.file_ops import OsFiles


@pytest.mark.parametrize("setting", ["durable_dir", "durable_url"])
def test_a_directory_passes_and_is_left_as_it_was(run_dirs, object_process, setting):
    (run_dirs.durable / "doctor").mkdir()  # a user's job with the test checkpoint's name
    place = f"file://{run_dirs.durable}" if setting == "durable_url" else str(run_dirs.durable)
    finding = check_shard_write(run_dirs.settings(**{setting: place}))
    assert (finding.state, "17.0 MiB" in finding.text) == ("ok", True)
    assert os.listdir(run_dirs.durable) == ["doctor"]


@pytest.mark.full
def test_an_object_store_passes_and_is_left_empty(run_dirs, object_server):
    url = object_server.fresh_url()
    finding = check_shard_write(run_dirs.settings(durable_url=url, durable_endpoint=object_server.endpoint))
    assert finding.state == "ok", finding
    assert object_server.names(url) == []


def test_a_missing_directory_is_not_created(run_dirs):
    assert check_shard_write(run_dirs.settings(durable_dir="off")) is None
    assert check_shard_write(run_dirs.settings(durable_dir=str(run_dirs.base / "missing"))) is None
    assert not (run_dirs.base / "missing").exists()


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "code", "advice"),
    [
        ("rename", errno.ENOSYS, "set durable_url"),
        ("fsync", errno.EIO, "fsync"),
        ("rename", errno.ENOSPC, "Free space"),
    ],
)
def test_an_unsupported_operation_fails_the_doctor(cli, monkeypatch, operation, code, advice):
    def refuse(*args):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(OsFiles, operation, refuse)
    exit_code, report = cli.json("doctor", "--durable-dir", str(cli.dirs.durable))
    (finding,) = [one for one in report["findings"] if one["name"] == "shard write"]
    assert (exit_code, finding["state"]) == (5, "fail")
    assert advice in finding["advice"]
    assert os.listdir(cli.dirs.durable) == []


def test_a_hung_write_is_reported(run_dirs, monkeypatch):
    monkeypatch.setattr(OsFiles, "rename", lambda *args: time.sleep(60))
    monkeypatch.setattr(shard_write, "TIMEOUT", 0.2)
    finding = check_shard_write(run_dirs.settings(durable_dir=str(run_dirs.durable)))
    assert (finding.state, "did not finish within 0.2 s" in finding.text) == ("fail", True)
