"""An operator's commands for a job whose `baftd run` is older than its daemons, and has no restarts left."""

import contextlib
import functools
import json
import re
import sys

import pytest

from baftd.wire.messages._operating import RunsRequest, TrainerState
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.compat.release import RELEASES, start_release
from tests.e2e.test_operating import SCRIPT, run
from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CURRENT = "current"
FAILING_SCRIPT = SCRIPT.replace("ckpt.step()", "assert ckpt.step().code != 'fenced'")


@pytest.fixture(scope="module")
def select_release(tmp_path_factory):
    """Return a function that gives the variables with which a process imports a release."""

    @functools.cache
    def select(name):
        if name == CURRENT:
            return {}
        (release,) = (release for release in RELEASES if release.name == name)
        directory = tmp_path_factory.mktemp("release")
        with start_release(release, directory):
            return {"PYTHONPATH": f"{directory}:{directory / 'clients'}"}

    return select


@pytest.fixture
def launch(node_zygote, select_release):
    """Return a function that starts job j with one release on each node. Nodes beyond `nnodes` are spares."""

    def start(releases, nnodes=0, *, fails_when_fenced=False):
        cluster = stack.enter_context(Cluster(len(releases), zygote=node_zygote, node_lease="10s", durable_every="1h"))
        script = cluster.base / "train.py"
        script.write_text(FAILING_SCRIPT if fails_when_fenced else SCRIPT)
        flags = ["--job=j", "--max-restarts=0", *([f"--nnodes={nnodes}"] if nnodes else [])]
        world = nnodes or len(releases)
        runs = []
        for rank, (node, release) in enumerate(zip(cluster.nodes.values(), releases, strict=True)):
            env = dict(select_release(release))
            if not nnodes:
                env |= {"RANK": str(rank), "WORLD_SIZE": str(world), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
            runs.append(SupervisedRun(node.dirs, [sys.executable, str(script)], *flags, env=env))
            stack.callback(runs[-1].close)
            if rank == world - 1:
                wait_past(cluster, runs, 2)
        return cluster, runs

    with contextlib.ExitStack() as stack:
        yield start


def wait_past(cluster, runs, step):
    wait_until(lambda: cluster.committed("node-a", "j") > step, lambda: runs[0].output, timeout=90, pause=0.2)


def starts(supervised):
    return [int(step) for step in re.findall(r"starts at (\d+)\.", supervised.output)]


@pytest.mark.parametrize(
    ("releases", "nnodes", "fails_when_fenced"),
    [
        pytest.param(["0.4.0"], 1, False, id="0.4.0"),
        pytest.param(["0.4.0", "0.4.0"], 2, True, id="fenced ranks raise", marks=pytest.mark.full),
        pytest.param(["0.4.0", CURRENT], 2, False, id="0.4.0 first", marks=pytest.mark.full),
        pytest.param(["0.5.0", "0.4.0"], 2, False, id="0.5.0 first", marks=pytest.mark.full),
        pytest.param(["0.5.0", CURRENT], 0, False, id="0.5.0 without roster", marks=pytest.mark.full),
    ],
)
def test_roll_back_restart_and_cancel(launch, releases, nnodes, fails_when_fenced):
    cluster, runs = launch(releases, nnodes, fails_when_fenced=fails_when_fenced)
    host = cluster["node-a"]
    pinned = json.loads(run(host, "save --job=j --pin=good --json"))["step"]
    wait_past(cluster, runs, pinned + 1)
    assert "next: `baftd run` restarts" in run(host, "restore --job=j --label=good --force")
    runs[0].wait_for_text(f"starts at {pinned}.")
    wait_past(cluster, runs, pinned + 1)

    restarted = json.loads(run(host, "restart --job=j --timeout=90s --json"))
    assert restarted["step"] > pinned
    assert restarted["steps_lost"] < len(releases)  # The signal can find two nodes a step apart.
    wait_past(cluster, runs, restarted["step"])

    output = run(host, "cancel --job=j")
    assert ("may be unfinished" in output) == (set(releases) == {"0.4.0"})
    for supervised in runs:
        assert supervised.wait() == 125
        assert starts(supervised) == [0, pinned, restarted["step"]]
    assert cluster.committed("node-a", "j", tier="durable") > restarted["step"]


@pytest.mark.full
@pytest.mark.parametrize("spare", ["0.4.0", CURRENT])
def test_drain(launch, spare):
    cluster, runs = launch(["0.4.0", "0.4.0", spare], 2)
    host = cluster["node-a"]
    wait_until(lambda: "node-c spare" in run(host, "nodes"), "the spare", timeout=60, pause=1)
    committed = cluster.committed("node-a", "j")
    assert "can be shut down" in run(host, "drain node-b --timeout=90s")
    assert starts(runs[2])[0] >= committed


@pytest.mark.full
@pytest.mark.parametrize("releases", [["0.2.0"], ["0.3.0"], ["0.4.0"], [CURRENT, "0.4.0"]], ids=" and ".join)
def test_a_run_that_takes_no_requests_is_left_alone(launch, releases):
    cluster, runs = launch(releases)
    host = cluster["node-a"]
    pinned = json.loads(run(host, "save --job=j --pin=good --json"))["step"]
    for command in ("restore --label=good --force", "restart", "cancel"):
        assert "older than 0.5.0" in run(host, f"{command} --job=j", 1)
    wait_past(cluster, runs, cluster.committed("node-a", "j"))

    for supervised in runs:  # as the error advises
        supervised.process.terminate()
    for supervised in runs:
        supervised.wait()
        assert starts(supervised) == [0]
    restored = json.loads(run(host, "restore --job=j --label=good --force --json"))
    assert (restored["step"], restored["restarts"]) == (pinned, False)


def test_a_run_is_recognized_although_it_does_not_report(launch):
    cluster, _ = launch(["0.4.0"])
    cluster.launch(["node-a"], steps=10**6, pause=0.2).wait_committed(2)
    host = cluster["node-a"]
    assert host.daemon.request(RunsRequest("j")).runs["node-a"].trainers == TrainerState(epoch=1, has_run=True)
    assert "nothing that they train is saved. Stop them now" in run(host, "restore --job=job --force")
