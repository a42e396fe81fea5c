"""Check that the daemon and `doctor` refuse a plain URL of a real Redis Cluster node or Sentinel."""

from __future__ import annotations

import contextlib
import socket

import pytest

from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.redis_server import RedisServer, free_port
from tests.support.cli import Cli

pytestmark = pytest.mark.slow

EXPECTED = {"cluster": ("Redis Cluster", "standalone"), "sentinel": ("Redis Sentinel", "redis+sentinel://127.0.0.1:")}
"""Words of the cause and of the hint."""


def make_server(mode: str) -> RedisServer:
    if mode == "sentinel":
        return RedisServer(tcp=True, sentinel=True)
    for _ in range(100):
        port = free_port()
        with socket.socket() as bus, contextlib.suppress(OSError):
            bus.bind(("127.0.0.1", port + 10_000))  # a cluster node also listens on this port
            return RedisServer(tcp=True, port=port, options={"cluster-enabled": "yes"})
    raise AssertionError("found no free pair of ports")


def make_daemon(dirs: RunDirs, url: str) -> Daemon:
    return Daemon(dirs, redis=url, listen=f"127.0.0.1:{free_port()}", bulk_listen=f"127.0.0.1:{free_port()}")


@pytest.mark.sample(1)
@pytest.mark.parametrize("database", [0, 1])
@pytest.mark.parametrize("mode", EXPECTED)
def test_doctor_and_daemon_refuse(mode: str, database: int, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    cause, hint = EXPECTED[mode]
    with make_server(mode) as server:
        url = f"redis://127.0.0.1:{server.port}/{database}"
        monkeypatch.setenv("BAFTD_REDIS", url)
        code, document = cli.json("doctor")
        [finding] = [finding for finding in document["findings"] if finding["name"] == "redis"]
        assert (code != 0, finding["state"]) == (True, "fail")
        assert cause in finding["text"]
        assert hint in finding["advice"]

        daemon = make_daemon(cli.dirs, url).spawn()
        assert daemon.process.wait(60) == 2
        assert cause in daemon.log
        assert hint in daemon.log
        assert "Traceback" not in daemon.log


@pytest.mark.full
def test_running_daemon_reports_a_cluster_and_recovers_with_a_standalone_server(run_dirs: RunDirs) -> None:
    with contextlib.closing(make_server("cluster")) as cluster, make_daemon(run_dirs, cluster.url) as daemon:
        cluster.start()
        wait_until(lambda: "Redis Cluster" in daemon.status().coordinator_why, "status names the cause")
        cluster.kill()
        with RedisServer(tcp=True, port=cluster.port):
            wait_until(lambda: daemon.status().coordinator_away is None, "the daemon reconnects")
