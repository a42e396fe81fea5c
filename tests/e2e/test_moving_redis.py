"""Move Redis to another host while a job trains, as docs/clusters.md describes."""

import contextlib
import os
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from baftd.wire.client import Connection
from baftd.wire.messages.roster import RosterRequest
from scripts.harness.cluster import REDIS_PORT, Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.namespaces import HostNamespaces
from scripts.harness.redis_server import RedisServer
from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.full, pytest.mark.timeout(400)]

SCRIPT = """
import itertools, json, os, pathlib, sys, time
import numpy as np, baft_client

rank, weights = int(os.environ["RANK"]), np.zeros(8)
with baft_client.attach_arrays("job", {"w": weights}) as ckpt:
    first = ckpt.resume()
    print(json.dumps({"event": "resumed", "step": first, "weight": weights[0], "pid": os.getpid()}), flush=True)
    for step in itertools.count(first):
        marks = [pathlib.Path(sys.argv[1], f"{os.environ['BAFT_ATTEMPT_ID']}-{step}-{one}") for one in (0, 1)]
        marks[rank].touch()
        time.sleep(0.2)
        while not marks[1 - rank].exists():
            time.sleep(0.01)
        ckpt.fence()
        weights += 1
        ckpt.step()
"""


def rosters(node):
    with Connection(node.dirs.settings().socket) as connection:
        return connection.request(RosterRequest()).rosters


@pytest.mark.parametrize("has_data", [True, False], ids=["copied", "empty"])
def test_moving_redis(node_zygote, has_data):
    with Cluster(3, zygote=node_zygote, network=True, node_lease="10s") as cluster, contextlib.ExitStack() as stack:
        a, b, c = nodes = list(cluster.nodes.values())

        def start(node, command, *options):
            run = SupervisedRun(node.dirs, command, "--no-start-daemon", *options, prefix=node.dirs.place.launcher())
            return stack.enter_context(contextlib.closing(run))

        def succeed(node, *arguments):
            result = node.baftd(*arguments, timeout=120)
            assert result.code == 0, result.output

        assert start(a, ["true"], "--job=ended", "--nnodes=1").wait() == 0
        job = ([sys.executable, "-c", SCRIPT, str(cluster.base)], "--job=job", "--nnodes=2")
        run, _ = start(a, *job), start(b, *job)
        run.wait_for("resumed")
        start(c, *job)
        wait_until(lambda: c.name in rosters(a)["job"].usable(), "a spare", timeout=60, pause=0.5)
        succeed(a, "drain", b.name, "--job=job")
        before = rosters(a)

        cluster.network.add("new")
        server = RedisServer(
            tcp=True, bind=cluster.network.address("new"), port=REDIS_PORT, options={"protected-mode": "no"},
            launcher=HostNamespaces(cluster.network.path("new")).launcher(),
        )  # fmt: skip
        if has_data:
            with cluster.redis.client() as client:
                client.shutdown(save=True)
            cluster.redis.process.wait(30)
            shutil.copytree(cluster.redis.data, server.data, dirs_exist_ok=True)
        else:
            cluster.redis.kill()
        stack.enter_context(server)
        for node in nodes:
            node.dirs.more["redis"] = server.url
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: succeed(node, "stop"), nodes))
        for node in nodes:
            node.daemon.start()
        wait_until(lambda: "job" in rosters(a) and cluster.committed(a.name), "the job", timeout=60, pause=0.5)
        succeed(a, "status", "--wait-protected=1min")

        after = rosters(a)
        assert after.get("ended") == (before["ended"] if has_data else None)
        assert (after["job"].attempt_id, list(after["job"].evicted)) == (before["job"].attempt_id, [b.name])
        assert [entry.kind for entry in after["job"].account.entries] == ["drain"]
        committed = cluster.committed(a.name)
        os.kill(run.events("resumed")[-1]["pid"], signal.SIGKILL)
        resumed = run.wait_for("resumed", 3)[-1]
        assert resumed["weight"] == resumed["step"] >= committed
