"""Test the daemon's notifications against a datagram socket like systemd's."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from baftd.daemon.runtime.systemd import SystemdNotifier
from scripts.harness.daemon import Daemon, RunDirs, processes_with, wait_until


@contextmanager
def listen(address: str) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address.replace("@", "\0", 1))
        manager.settimeout(60)
        yield manager


def receive(manager: socket.socket) -> dict[str, str]:
    return dict(line.split("=", 1) for line in manager.recv(4096).decode().splitlines())


def test_a_daemon_reports_readiness_liveness_and_shutdown(run_dirs: RunDirs) -> None:
    address = str(run_dirs.base / "notify")
    with listen(address) as manager:
        daemon = Daemon(run_dirs).spawn(env={"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "400000"})
        status = "Node node-a; jobs: 0, connected ranks: 0"
        assert receive(manager) == {"READY": "1", "STATUS": status, "WATCHDOG": "1"}
        assert run_dirs.socket.exists()
        assert receive(manager) == {"STATUS": status, "WATCHDOG": "1"}
        daemon.process.terminate()
        wait_until(lambda: receive(manager).get("STOPPING") == "1", "STOPPING=1", timeout=60)
        assert daemon.process.wait(60) == 0


@pytest.mark.full
def test_a_daemon_that_fails_to_start_is_never_ready(run_dirs: RunDirs) -> None:
    address = str(run_dirs.base / "notify")
    with listen(address) as manager:
        daemon = Daemon(run_dirs, shm_dir=str(run_dirs.base / "missing")).spawn(env={"NOTIFY_SOCKET": address})
        assert daemon.process.wait(60) == 2
        assert receive(manager).keys() == {"STOPPING", "STATUS", "EXTEND_TIMEOUT_USEC"}


@pytest.mark.full
def test_a_background_daemon_does_not_notify_the_unit_of_its_parent(run_dirs: RunDirs) -> None:
    address = str(run_dirs.base / "notify")
    environ = {**run_dirs.environ(), "NOTIFY_SOCKET": address, "WATCHDOG_USEC": "400000"}
    with listen(address) as manager:
        for command in (["start", "--wait=60s"], ["stop"]):
            subprocess.run([sys.executable, "-m", "baftd.cli.main", *command], env=environ, check=True, timeout=90)
        wait_until(lambda: not processes_with("BAFTD_RUN_DIR", str(run_dirs.run)), "the daemon's exit")
        manager.setblocking(False)
        with pytest.raises(BlockingIOError):
            manager.recv(4096)


@pytest.mark.parametrize(
    ("variables", "watched"),
    [
        ({}, False),
        ({"WATCHDOG_USEC": "soon"}, False),
        ({"WATCHDOG_USEC": "60000000", "WATCHDOG_PID": "0"}, False),
        ({"WATCHDOG_USEC": "60000000", "WATCHDOG_PID": "own"}, True),
    ],
)
def test_the_environment_selects_an_abstract_socket_and_the_watchdog(variables: dict[str, str], watched: bool) -> None:
    address = f"@baftd-test-{secrets.token_hex(8)}"
    environ = {name: value.replace("own", str(os.getpid())) for name, value in variables.items()}
    environ["NOTIFY_SOCKET"] = address
    notifier = SystemdNotifier.from_environment(environ)

    async def start() -> None:
        notifier.ready(lambda: "two\nlines")

    with listen(address) as manager:
        asyncio.run(start())
        assert receive(manager) == {"READY": "1", "STATUS": "two lines", **({"WATCHDOG": "1"} if watched else {})}
    assert environ == {}


def test_a_failed_notification_is_repeated(run_dirs: RunDirs) -> None:
    address = Path(run_dirs.base, "notify")

    async def start_before_the_manager() -> dict[str, str]:
        SystemdNotifier(str(address), watchdog_timeout=0.2).ready(lambda: "running")
        with listen(str(address)) as manager:
            return await asyncio.to_thread(receive, manager)

    assert asyncio.run(start_before_the_manager())["READY"] == "1"
