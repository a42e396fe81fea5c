"""An operator looks at, rolls back, restarts and cancels a job, mostly from a host without a daemon."""

import contextlib
import json
import re
import sys

import pytest

from baftd.cli.common.route import Route
from baftd.errors import ProtocolError
from baftd.wire.keys import make_keys
from baftd.wire.messages import Ack, StopRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCRIPT = """
import itertools, os, pathlib, sys, time
import numpy as np, baft_client

rank, world = int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1))
if world > 1 and "BAFT_ATTEMPT_ID" not in os.environ:  # A process group would supply this.
    with open("attempts", "a") as file:
        file.write("x")
    os.environ["BAFTD_INCARNATION"] = f"{os.path.getsize(file.name):032x}"
with baft_client.attach_arrays("j", {"w": np.full(8, rank)}) as ckpt:
    first = ckpt.resume()
    print(f"version 1 starts at {first}.", flush=True)
    for step in itertools.count(first):
        time.sleep(0.2)
        marks = [pathlib.Path(sys.argv[0]).with_name(f"{first}-{step}-{one}") for one in range(world)]
        marks[rank].touch()
        while not all(mark.exists() for mark in marks):
            time.sleep(0.02)
        ckpt.step()
"""


def run(host, command, code=0):
    result = host.baftd(*command.split(), timeout=120)
    assert result.code == code, result.output
    return " ".join(result.output.split())


@contextlib.contextmanager
def training(zygote, mode):
    """Yield a cluster in which job j trains, the operator's host, and the job's runs."""
    nodes = {"roster": 3, "fixed ranks": 2, "no Redis": 1}[mode]
    settings = {"node_lease": "10s", "durable_every": "1h"} | ({"redis": ""} if nodes == 1 else {})
    with Cluster(nodes, zygote=zygote, keys=True, **settings) as cluster, contextlib.ExitStack() as stack:
        (script := cluster.base / "train.py").write_text(SCRIPT)
        daemon_nodes = list(cluster.nodes.values())
        # The daemons of a running job would refuse a new key for up to a second, and the spare would answer instead.
        host = cluster["node-a"] if nodes == 1 else cluster.add()
        runs, flags = [], ["--job=j", *["--nnodes=2"] * (mode == "roster")]
        for rank, node in enumerate(daemon_nodes):
            env = {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
            runs.append(SupervisedRun(node.dirs, [sys.executable, str(script)], *flags, env=env if nodes == 2 else {}))
            stack.callback(runs[-1].close)
            if rank == min(nodes, 2) - 1:  # The third node is a spare.
                wait_until(lambda: cluster.committed("node-a", "j") >= 5, lambda: runs[0].output, timeout=90, pause=0.3)
        yield cluster, host, runs


@pytest.mark.parametrize(
    "mode", ["roster", *(pytest.param(one, marks=pytest.mark.full) for one in ("fixed ranks", "no Redis"))]
)
def test_roll_back_restart_and_cancel(node_zygote, mode):
    with training(node_zygote, mode) as (cluster, host, runs):
        pinned = json.loads(run(cluster["node-a"], "save --job=j --pin=good --json"))["step"]
        assert "pinned: good" in run(host, "list --job=j")
        assert json.loads(run(host, "status --job=j --json"))["jobs"][0]["clients"]
        assert f"would restore job j: step {pinned} " in run(host, "restore --job=j --label=good --dry-run")
        assert "next: `baftd run` restarts" in run(host, "restore --job=j --label=good --force")
        runs[0].wait_for_text(f"version 1 starts at {pinned}.")
        wait_until(lambda: cluster.committed("node-a", "j") > pinned, "a new step", timeout=60, pause=0.2)

        (cluster.base / "train.py").write_text(SCRIPT.replace("version 1", "version 2"))
        restarted = json.loads(run(host, "restart --job=j --json"))
        assert restarted["step"] > pinned
        assert restarted["steps_lost"] <= (mode != "no Redis")  # The signal can find two nodes a step apart.
        runs[0].wait_for_text(f"version 2 starts at {restarted['step']}.")

        saved = re.search(r"was canceled: .*step (\d+) of job j is durable", output := run(host, "cancel --job=j"))
        assert saved, output
        assert cluster.committed("node-a", "j", tier="durable") == int(saved[1]) >= restarted["step"]
        assert [one.wait() for one in runs] == [125] * len(runs)
        assert "ended with status 125" in run(host, "restart --job=j", 1)
        if mode != "no Redis":
            for node in cluster.nodes.values():
                node.die()
            assert "ran `baftd cancel`" in run(host, "status --job=j")
            assert [one.name for one in (*host.dirs.state.iterdir(), *host.dirs.run.glob("*"))] == [".keys"]


@pytest.mark.full
@pytest.mark.parametrize("mode", ["roster", "no Redis"])
def test_broken_code_is_reported_and_a_cancel_outlasts_its_command(node_zygote, mode):
    with training(node_zygote, mode) as (cluster, host, runs):
        if mode == "roster":
            wait_until(lambda: "node-c spare" in run(host, "nodes"), "the spare", timeout=60, pause=1)
            assert "can be shut down" in run(host, "drain node-c")
            assert "spare" in run(host, "readmit node-c")
        fails_once = "import os, time\nif os.path.exists('x'): time.sleep(600)\nopen('x', 'w')\nraise KeyError('typo')"
        (cluster.base / "train.py").write_text(fails_once)
        assert "the new attempt of job j has failed" in run(host, "restart --job=j", 5)
        assert "stays in effect" in run(host, "cancel --job=j --timeout=1ms", 75)
        assert [one.wait() for one in runs] == [125] * len(runs)


@pytest.mark.full
def test_what_a_host_without_a_daemon_is_refused(node_zygote):
    with Cluster(2, zygote=node_zygote, keys=True) as cluster:
        host = cluster.add()
        cluster.launch(["node-a"], steps=10**6, pause=0.2).wait_committed(2)
        assert json.loads(run(host, "status --job=job --json"))["node"] == "node-a"
        for job in ("job", "unknown"):
            assert "not running under `baftd run`" in run(host, f"cancel --job={job}", 1)
        with pytest.raises(ProtocolError, match="not accepted from another host"):
            Route(host.dirs.settings(), None).ask(StopRequest(), Ack)
        cluster["node-b"].daemon.kill()
        for command in ("status", "list"):  # These still tell a script that the daemon must be started.
            assert "pass --job" in run(host, command, 6)
            assert "daemon" in run(cluster["node-b"], f"{command} --job=job", 6)
        assert "next: restart the job" in run(host, "restore --job=job --force")

        make_keys(host.dirs.state / ".keys", force=True)
        for command in ("status", "nodes", "drain node-a", "cancel", "restore"):
            assert "does not hold a key of this cluster" in run(host, f"{command} --job=job", 6)
        with cluster.redis.client() as client:
            assert client.hlen("baft:nodes") == 2
            client.config_set("requirepass", "secret")
        assert "rejected the user or password" in run(host, "nodes", 6)
        cluster.redis.kill()
        for one in (host, cluster["node-a"]):
            assert "SIGTERM to each `baftd run`" in run(one, "cancel --job=job", 6)
