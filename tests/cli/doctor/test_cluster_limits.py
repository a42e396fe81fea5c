"""Test that `baftd doctor` names the limits that a large cluster exceeds, and none for a small one."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.cli.doctor.cluster_limits import NodeLimits, check_node_limits, check_redis_limits, read_node_limits
from baftd.cli.doctor.redis_server import check_redis
from scripts.harness.daemon import RunDirs
from scripts.harness.redis_server import RedisServer

AMPLE = NodeLimits(descriptors=524288, listen_backlog=4096, neighbors=8192)


def test_a_small_cluster_gets_no_finding_on_an_old_kernel_with_default_limits() -> None:
    assert check_node_limits(64, NodeLimits(descriptors=1024, listen_backlog=128, neighbors=1024)) == []
    config = {"tcp-backlog": "511", "client-output-buffer-limit": "normal 0 0 0 slave 268435456 67108864 60"}
    assert check_redis_limits(256, {"maxclients": "992", "connected_clients": "770"}, config) == []


@pytest.mark.parametrize(
    ("limit", "value", "name", "advice"),
    [
        ("descriptors", 4096, "cluster descriptors", "ulimit -Hn 32768"),
        ("listen_backlog", 128, "listen backlog", "net.core.somaxconn=4096"),
        ("neighbors", 1024, "neighbor table", "gc_thresh3=4096"),
    ],
)
def test_a_low_limit_of_the_node_is_named(limit: str, value: int, name: str, advice: str) -> None:
    (finding,) = check_node_limits(2048, replace(AMPLE, **{limit: value}))
    assert (finding.name, finding.state) == (name, "warn")
    assert str(value) in finding.text
    assert advice in finding.advice


def test_limits_that_cannot_be_read_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "net/core").mkdir(parents=True)
    (tmp_path / "net/core/somaxconn").write_text("4096\n")
    limits = read_node_limits(tmp_path)
    assert (limits.listen_backlog, limits.neighbors) == (4096, None)
    assert check_node_limits(2048, replace(limits, descriptors=None)) == []
    assert check_redis_limits(2048, {}, {}) == []


def test_a_shared_server_that_is_nearly_full_is_named_in_any_cluster() -> None:
    (finding,) = check_redis_limits(2, {"maxclients": "100", "connected_clients": "95"}, {})
    assert (finding.name, finding.state) == ("redis clients", "warn")


def test_the_limits_of_a_real_server_are_compared_with_its_recent_nodes(run_dirs: RunDirs) -> None:
    with RedisServer(options={"maxclients": "992"}) as server, server.client() as client:
        client.config_set("client-output-buffer-limit", "normal 1mb 0 0")

        def states(age: float) -> list[str | None]:
            client.zadd("baft:nodes:seen", {f"n{number}": time.time() - age for number in range(600)})
            found = {finding.name: finding.state for finding in check_redis(run_dirs.settings(redis=server.url))}
            return [found.get(f"redis {name}") for name in ("clients", "backlog", "buffers")]

        assert states(age=3600) == [None, None, None]
        assert states(age=0) == ["fail", "warn", "warn"]
