"""Test the subcommands while the daemon or the durable file system hangs."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shlex
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.cli.doctor import durable_tier, file_systems
from baftd.cli.doctor.child_process import run_in_child
from baftd.daemon import service
from baftd.daemon.runtime.workers import WorkerPools
from baftd.daemon.service import ServiceHooks
from baftd.errors import Degraded, Unreachable
from baftd.memory import preflight
from baftd.storage.io.file_ops import OsFiles, with_heartbeat
from baftd.wire.messages import StatusRequest
from scripts.harness.daemon import NEVER, Daemon, RunDirs, wait_until
from tests.support.cli import Cli
from tests.support.fakes.wire_rank import start_of, train
from tests.support.own_daemon import own_daemon

# ---------------------------------------------------------------- the daemon


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("verb", ["status", "list", "start", "stop", "stop --force", "gc", "doctor"])
def test_a_daemon_that_a_signal_holds_goes_on_by_the_command_that_is_named(daemon: Daemon, cli: Cli, verb: str) -> None:
    daemon.freeze()
    code, out, err = cli(*verb.split())
    assert code == (5 if verb == "doctor" else 6)
    assert f"the daemon (pid {daemon.pid}) at {cli.dirs.socket} is stopped" in out + err
    command = re.search(r"`(kill -CONT \d+)`", out + err)
    assert command is not None
    subprocess.run(shlex.split(command[1]), check=True)
    assert cli("status")[0] == 0


@pytest.mark.full
def test_request_to_a_stopped_daemon_fails_before_its_timeout(daemon: Daemon) -> None:
    daemon.freeze()
    with pytest.raises(Unreachable, match="is stopped by a signal"):
        daemon.request(StatusRequest(), timeout=NEVER)


@pytest.mark.full
def test_stopping_a_daemon_that_was_killed_is_no_error(daemon: Daemon, cli: Cli) -> None:
    daemon.kill()
    assert cli.dirs.socket.exists()
    assert cli("stop")[:2] == (0, f"baftd is not running in {cli.dirs.run}.\n")


# ---------------------------------------------------------------- the durable directory


class HangingDisk(OsFiles):
    """Answers nothing while it hangs, as a file system does whose server is away."""

    def __init__(self) -> None:
        super().__init__()
        self.answers = threading.Event()
        self.answers.set()

    def listdir(self, path: str) -> list[str]:
        """As usual, but later."""
        assert self.answers.wait(60)
        return super().listdir(path)

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        """As usual, but later."""
        assert self.answers.wait(60)
        return super().pwrite(fd, data, offset)


@pytest.fixture
def disk() -> Iterator[HangingDisk]:
    disk = HangingDisk()
    yield disk
    disk.answers.set()


def test_a_durable_directory_that_hangs_hides_nothing_in_memory(
    run_dirs: RunDirs, cli: Cli, disk: HangingDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "STORAGE_TIMEOUT", 0.3)
    settings = run_dirs.settings(durable_dir=str(run_dirs.durable), durable_every="1000 steps")
    with (
        own_daemon(settings, ServiceHooks(storage_ops=disk), release=disk.answers.set),
        start_of(run_dirs, 1, "1" * 32) as ranks,
    ):
        train(ranks, 1, 1)
        disk.answers.clear()
        for arguments in (("list",), ("verify", "--job", "gpt"), ("gc",), ("gc", "--dry-run")):
            for _ in range(3):  # more often than there are threads
                code, _, err = cli(*arguments)
                assert (code, "the durable directory has not responded for " in err) == (5, True), arguments
        code, out, _ = cli("show", "1")
        assert (code, "job gpt step 1 fencing epoch 1: committed" in out) == (0, True)
        code, _, err = cli("show", "7")
        assert (code, "step 7 is not in memory, and the durable tier" in err) == (5, True), err
        disk.answers.set()
        wait_until(lambda: cli("list")[0] == 0, "the directory is read again")


class FullDisk(OsFiles):
    """Takes no byte."""

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        """Raises `OSError`."""
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.slow
def test_who_stops_a_daemon_hears_what_lies_in_memory_alone(run_dirs: RunDirs, cli: Cli) -> None:
    """The machine may be switched off next."""
    settings = run_dirs.settings(durable_dir=str(run_dirs.durable), durable_every="1 steps")
    with own_daemon(settings, ServiceHooks(storage_ops=FullDisk())) as (_, ended):
        with start_of(run_dirs, 1, "1" * 32) as ranks:
            train(ranks, 1, 1)
            wait_until(lambda: "  not durable: " in cli("status")[1], "the write fails")
            code, out, err = cli("doctor", "--durable-dir", str(run_dirs.durable))
            assert (code, re.search(r"^fail +durable steps +job gpt: ", out, re.M) is not None) == (5, True), out
            code, out, err = cli("stop")
        ended.result(20)
    assert "job gpt is at step 1, but durable only up to step 0: later steps exist only in memory" in err
    assert (code, "has stopped; its process is still" in out) == (0, True)  # its process is the test's


def test_threads_that_hang_keep_no_daemon(disk: HangingDisk) -> None:
    """Questions fail at once while one hangs, so that threads are left; and the daemon ends without them."""

    async def scenario() -> None:
        workers = WorkerPools(storage_timeout=0.2, shutdown_timeout=0.2)
        disk.answers.clear()
        with pytest.raises(Degraded, match="has not responded"):
            await workers.query_storage(disk.listdir, "/")
        started = threading.Event()
        for _ in range(20):
            with pytest.raises(Degraded, match="has not responded"):
                await workers.query_storage(started.set)
        assert not started.is_set()
        assert await workers.urgent(lambda: 7) == 7
        assert not workers.close()
        disk.answers.set()
        assert workers.close()

    asyncio.run(scenario())


def test_a_directory_that_is_slow_is_none_that_hangs(disk: HangingDisk, tmp_path: Path) -> None:
    async def scenario() -> list[str]:
        workers = WorkerPools(storage_timeout=0.5)
        files = with_heartbeat(disk, workers.record_storage_response)

        def read() -> list[str]:
            until = time.monotonic() + 1.5
            while time.monotonic() < until:
                files.listdir(str(tmp_path))
            return ["read"]

        try:
            return await workers.query_storage(read)
        finally:
            workers.close()

    assert asyncio.run(scenario()) == ["read"]


def test_work_aside_is_left_behind() -> None:
    assert run_in_child(lambda: "found", 20) == "found"
    assert run_in_child(lambda: str(1 // 0), 20) is None
    assert run_in_child(lambda: str(time.sleep(NEVER)), 0.1) is None


def test_the_doctor_waits_for_no_file_system(run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch) -> None:
    def hang(directory: Path) -> preflight.MemoryLimits:
        time.sleep(60)
        raise AssertionError

    monkeypatch.setattr(durable_tier.preflight, "read", hang)
    monkeypatch.setattr(file_systems, "FILE_SYSTEM_TIMEOUT", 0.2)
    found = durable_tier.check_durable_tier(run_dirs.settings(durable_dir=str(run_dirs.durable)))
    assert (found.state, "did not respond within 0.2 s" in found.text) == ("fail", True)


def test_the_doctor_sees_that_the_durable_directory_is_full(run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch) -> None:
    from dataclasses import replace

    full = replace(preflight.read(run_dirs.durable), fs_free=0)
    monkeypatch.setattr(durable_tier.preflight, "read", lambda directory: full)
    found = durable_tier.check_durable(run_dirs.durable)
    assert (found.state, "full" in found.text, "durable_keep" in found.advice) == ("fail", True, True)
