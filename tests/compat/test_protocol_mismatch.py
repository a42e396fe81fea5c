"""Peers of another protocol are named with both versions. The other side is a copy of this tree with new numbers."""

from __future__ import annotations

import re
import shutil
import socket
from collections.abc import Iterator

import pytest
import redis

from baftd import __version__
from baftd.peers.frames import MAGIC, TICKET_BYTES, Answer
from baftd.settings.addresses import parse_address
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import ROOT, RunDirs, wait_until
from scripts.harness.zygote import PRELOAD, Zygote
from tests.compat.release import start_zygote
from tests.support.lockstep import PROGRAMS, TIMEOUT, LockstepJob

pytestmark = pytest.mark.slow

FUTURE_CONSTANTS = {
    "__init__.py": '__version__ = "9.0"',
    "wire/messages/common.py": "PROTOCOL = 2",
    "checkpoint/model/membership.py": 'CLUSTER_PROTOCOL = "2"',
}


@pytest.fixture(scope="module")
def current() -> Iterator[Zygote]:
    with Zygote(*PRELOAD, "lockstep_trainer", path=[PROGRAMS]) as running:
        yield running


@pytest.fixture(scope="module")
def future(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zygote]:
    directory = tmp_path_factory.mktemp("future")
    shutil.copytree(ROOT / "baftd", directory / "baftd")
    for name, line in FUTURE_CONSTANTS.items():
        path = directory / "baftd" / name
        text, count = re.subn(rf"(?m)^{line.split()[0]} = .*$", line, path.read_text())
        assert count == 1
        path.write_text(text)
    with start_zygote(directory) as running:
        yield running


def words(text: str) -> str:
    return " ".join(text.split())


def test_a_trainer_and_a_command_of_another_protocol(current: Zygote, future: Zygote, run_dirs: RunDirs) -> None:
    node = Node("node-a", run_dirs, current)
    node.daemon.start()
    seen_by_client = f"the daemon runs baftd {__version__} (protocol 1), but this process runs baftd 9.0 (protocol 2)"
    with LockstepJob(future, [run_dirs]) as job:
        assert job.ranks[0].wait(TIMEOUT) == 1
        assert f"{seen_by_client}. Install the newer version for the daemon" in job.output
    seen_by_daemon = f"a client runs baftd 9.0 (protocol 2), but the daemon runs baftd {__version__} (protocol 1)"
    assert seen_by_daemon in node.daemon.log
    status = node.baftd("status")
    assert (status.code, seen_by_daemon in words(status.output)) == (5, True), status.output
    for command in ("status", "stop", "start", "doctor"):
        result = Node("node-a", run_dirs, future).baftd(command)
        assert result.code != 0
        assert "protocol version mismatch" in result.output
        assert command == "doctor" or seen_by_client in words(result.output)


@pytest.mark.full
def test_a_daemon_of_another_protocol_does_not_join(current: Zygote, future: Zygote) -> None:
    with Cluster(1, zygote=current) as cluster:
        node = cluster.add()
        node.daemon.zygote = future
        node.daemon.spawn()
        assert node.daemon.process.wait(TIMEOUT) == 2
        expected = f"node-a runs baftd {__version__} (cluster protocol 1), but node node-b runs baftd 9.0 (cluster"
        assert expected in words(node.daemon.log)
        assert "Stop all daemons of the cluster" in words(node.daemon.log)
        assert cluster["node-a"].baftd("status").code == 0


@pytest.mark.full
def test_a_daemon_that_joined_during_an_outage_is_reported(current: Zygote, future: Zygote) -> None:
    with Cluster(1, zygote=current, node_lease="3 s") as cluster:
        node, other = cluster["node-a"], cluster.add()
        cluster.redis.kill()
        other.daemon.zygote = future
        other.daemon.spawn()
        wait_until(lambda: "event=started" in other.daemon.log, lambda: other.daemon.log, timeout=TIMEOUT)
        cluster.redis.start()
        wait_until(lambda: bool(node.daemon.status().incompatible), "the other node", timeout=TIMEOUT)
        expected = f"node-b runs baftd 9.0 (cluster protocol 2), but node node-a runs baftd {__version__}"
        status = node.baftd("status")
        assert (status.code, expected in words(status.output)) == (5, True), status.output
        assert node.baftd("doctor").code == 5  # it contacts the other nodes
        assert expected in node.daemon.log


@pytest.mark.full
def test_a_bulk_connection_of_another_version_is_told_so(current: Zygote) -> None:
    with Cluster(1, zygote=current) as cluster, redis.Redis.from_url(cluster.redis.url) as server:
        address = re.search(rb"bulk.(127\.0\.0\.1:\d+)", server.hget("baft:nodes", "node-a"), re.DOTALL)[1]
        with socket.create_connection(parse_address(address.decode()), TIMEOUT) as connection:
            connection.sendall(MAGIC[:-1] + b"2" + bytes(TICKET_BYTES))
            assert connection.recv(1) == bytes([Answer.OTHER_VERSION])
        assert f"uses bulk protocol 2, but baftd {__version__} uses 1" in cluster["node-a"].daemon.log


def test_state_of_another_protocol_in_redis_is_left_alone(current: Zygote) -> None:
    with Cluster(1, zygote=current) as cluster, redis.Redis.from_url(cluster.redis.url) as server:
        node, state = cluster["node-a"], {b"protocol": b"2", b"release": b"9.0"}
        server.hset("baft:{job}:state", mapping=state)
        expected = f"written by baftd 9.0 (cluster protocol 2), but this daemon runs baftd {__version__}"
        with LockstepJob(current, [node.dirs]) as job:
            assert job.ranks[0].wait(TIMEOUT) == 1
            assert expected in job.output
        assert expected in node.daemon.log
        assert expected in words(node.baftd("status").output)
        assert server.hgetall("baft:{job}:state") == state
