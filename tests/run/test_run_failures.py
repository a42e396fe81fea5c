"""`baftd run` ends an attempt that cannot continue, and no other, without --hang-timeout."""

from __future__ import annotations

import contextlib
import gzip
import shlex
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from baftd.system.processes import Process
from baftd.system.procfs import command_line
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.numpy_trainer import state_digest
from scripts.harness.zygote import Zygote
from tests.support.supervised import TIMEOUT, SupervisedRun, torchrun, trainer

Launch = Callable[..., SupervisedRun]
LEASE = 3
STOPPED = "has stopped making steps"


class Nodes:
    """A cluster in which each node has one `baftd run`."""

    def __init__(self, cluster: Cluster, stack: contextlib.ExitStack) -> None:
        self.cluster = cluster
        self.runs: dict[Node, SupervisedRun] = {}
        self._stack = stack

    def run(self, node: Node, command: Sequence[str], *flags: str, **env: str) -> SupervisedRun:
        run = self.runs[node] = SupervisedRun(node.dirs, command, "--no-start-daemon", *flags, env=env)
        self._stack.callback(lambda: print(f"--- run on {node.name}\n{run.output}"))
        self._stack.callback(run.close)
        return run

    def lockstep(self, **options: Any) -> list[SupervisedRun]:
        """Start a NumPy rank per node. It waits forever for a rank that is gone, as NCCL does."""
        command = trainer(barrier=str(self.cluster.base), **options)
        return [
            self.run(node, command, RANK=str(rank), WORLD_SIZE="2", BAFTD_INCARNATION="1" * 32)
            for rank, node in enumerate(self.cluster.nodes.values())
        ]

    def freeze(self, node: Node) -> None:
        """Make a node silent. Unlike a kill, this closes no connection."""
        processes: list[Process] = self.runs[node].processes()
        for process in processes:
            process.send(signal.SIGSTOP)
        node.daemon.freeze()
        self._stack.callback(node.die)


@pytest.fixture
def nodes(request: pytest.FixtureRequest, node_zygote: Zygote) -> Iterator[Nodes]:
    count = getattr(request, "param", 2)
    count, settings = count if isinstance(count, tuple) else (count, {})
    with (
        Cluster(count, zygote=node_zygote, node_lease=f"{LEASE} s", **settings) as cluster,
        contextlib.ExitStack() as stack,
    ):
        yield Nodes(cluster, stack)


# ---------------------------------------------------------------- one node


def two_ranks(directory: object, **options: Any) -> list[str]:
    """Return a launcher that ignores the failures of its workers."""
    worker = shlex.join(trainer(barrier=str(directory), **options))
    return ["sh", "-c", f"export WORLD_SIZE=2; RANK=0 {worker} & RANK=1 {worker} & wait"]


@pytest.mark.parametrize(
    "fault", [pytest.param("raise", marks=pytest.mark.slow), pytest.param("kill", marks=pytest.mark.full)]
)
def test_a_death_that_the_launcher_ignores_ends_the_attempt(fault: str, launch: Launch, daemon: Daemon) -> None:
    run = launch(two_ranks(daemon.dirs.base, steps=8, faults=[[fault, 5, 1]]), env={"BAFTD_INCARNATION": "1" * 32})
    assert run.wait() == 0
    assert f"{STOPPED}, and rank 1 (pid " in run.output
    assert [event["step"] for event in run.events("resumed")] == [0, 0, 5, 5]


@pytest.mark.full
@pytest.mark.timeout(300)
def test_torchruns_own_restart_is_left_alone(launch: Launch, daemon: Daemon) -> None:
    command = torchrun(2, steps=400)
    command[3:3] = ["--max-restarts=1", "--monitor-interval=6"]
    run = launch(command, "--max-restarts=0", env={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})
    pids = {event["pid"] for event in run.wait_for("training", 2)}
    next(process for process in run.processes() if process.pid in pids).send(signal.SIGKILL)
    assert run.wait() == 0
    assert len(run.events("resumed")) == 4


@pytest.mark.parametrize(
    "attaches", [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=pytest.mark.full)]
)
def test_a_hang_before_the_first_step(attaches: bool, launch: Launch, daemon: Daemon) -> None:
    command = trainer(delay=600) if attaches else ["sleep", "600"]
    run = launch(command, f"--start-timeout={10 if attaches else 1}s", "--max-restarts=0")
    assert run.wait() == 124
    assert (
        "has not finished its first step within 10 s" if attaches else "no trainer attached within 1 s"
    ) in run.output


CRASH = """
import atexit, gzip, threading, time
atexit.register(print, "early handler")
import numpy, baft_client
class Slow:
    def __del__(self): print("teardown")
slow, log, packed = Slow(), open("log", "w"), gzip.open("log.gz", "wt")
log.write("buffered"), packed.write("compressed")
threading.Thread(target=lambda: (time.sleep(0.2), print("thread"))).start()
ckpt = baft_client.attach_arrays("demo", {"w": numpy.zeros(4)})
ckpt.resume()
raise RuntimeError("injected")
"""


@pytest.mark.full
def test_a_crash_skips_only_the_interpreters_teardown(launch: Launch, daemon: Daemon) -> None:
    run = launch([sys.executable, "-c", CRASH], "--max-restarts=0")
    assert run.wait() == 1
    assert all(text in run.output for text in ("RuntimeError: injected", "early handler", "thread"))
    assert "teardown" not in run.output
    assert (daemon.dirs.base / "log").read_text() == "buffered"
    assert gzip.decompress((daemon.dirs.base / "log.gz").read_bytes()) == b"compressed"


FORKED = """
import multiprocessing, time, numpy, baft_client
def train(rank):
    ckpt = baft_client.attach_arrays("demo", {"w": numpy.zeros(4)}, rank=rank, world=2)
    for _ in range(ckpt.resume(), 3):
        with ckpt.update():
            pass
        ckpt.step()
    time.sleep(0 if rank else 6)
for rank in range(2):
    multiprocessing.get_context("fork").Process(target=train, args=(rank,)).start()
"""


@pytest.mark.full
def test_a_rank_may_outlive_one_that_has_returned(launch: Launch, daemon: Daemon) -> None:
    run = launch([sys.executable, "-c", FORKED], "--max-restarts=0", env={"BAFTD_INCARNATION": "1" * 32})
    assert run.wait() == 0
    assert "Traceback" not in run.output


# ---------------------------------------------------------------- two nodes


@pytest.mark.parametrize(
    "fault", [pytest.param("kill", marks=pytest.mark.slow), pytest.param("raise", marks=pytest.mark.full)]
)
def test_a_death_restarts_the_other_node(fault: str, nodes: Nodes) -> None:
    runs = nodes.lockstep(steps=8, faults=[[fault, 5, 1]])
    assert [run.wait() for run in runs] == [0, 0]
    assert f"{STOPPED}, and its attempt on node node-b has ended" in runs[0].output
    for rank, run in enumerate(runs):
        assert [event["step"] for event in run.events("resumed")] == [0, 5]
        assert run.events("finished")[0]["digest"] == state_digest(8, rank)


def command_lines(run):
    for process in run.processes():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended since the listing
            yield command_line(process.pid)


@pytest.mark.full
def test_a_node_restarts_only_after_rank_zero_has_ended(nodes: Nodes) -> None:
    """Its launcher would otherwise join the store of the failed attempt."""
    first, second = nodes.lockstep(pause=0.1)
    first.wait_for("training")
    victim = second.wait_for("training")[0]["pid"]
    command = command_line(victim)
    first.process.send_signal(signal.SIGSTOP)  # its rank stays blocked
    try:
        next(one for one in second.processes() if one.pid == victim).send(signal.SIGKILL)
        second.wait_for_text("waiting for the attempt to end on node node-a")
        time.sleep(1)
        assert command not in command_lines(second)
    finally:
        first.process.send_signal(signal.SIGCONT)
    wait_until(lambda: len(second.events("resumed")) == 2, "the next attempt", timeout=TIMEOUT)
    assert command in command_lines(second)


@pytest.mark.parametrize(
    "what", [pytest.param("node", marks=pytest.mark.slow), pytest.param("run", marks=pytest.mark.full)]
)
def test_a_loss_without_notice_restarts_the_survivor(what: str, nodes: Nodes) -> None:
    survivor, victim = nodes.lockstep()
    survivor.wait_for("training")
    if what == "node":
        nodes.freeze(nodes.cluster["node-b"])
    else:
        victim.close()
    survivor.wait_for_text("Restart 1")
    wait_until(lambda: len(survivor.processes()) >= 4, "the run, its shims and a new trainer", timeout=TIMEOUT)
    assert (
        "node node-b is lost, with rank 1" if what == "node" else "rank 1 has died on node node-b"
    ) in survivor.output


@pytest.mark.full
@pytest.mark.parametrize("what", ["daemon", "redis", "early exit"])
def test_a_healthy_job_survives_a_long_step(what: str, nodes: Nodes) -> None:
    """Rank 0 works for several leases outside `paused()`, while something else is down."""
    if what == "early exit":
        options = [{"steps": 5, "faults": [["busy", 4, 0]], "paused": 4 * LEASE}, {"faults": [["exit", 4, 1]]}]
        runs = [
            nodes.run(node, trainer(**options[rank]), RANK=str(rank), WORLD_SIZE="2", BAFTD_INCARNATION="1" * 32)
            for rank, node in enumerate(nodes.cluster.nodes.values())
        ]
    else:
        runs = nodes.lockstep(pause=0.1)
    runs[0].wait_for("training")
    if what == "daemon":
        nodes.cluster["node-b"].daemon.kill()
    elif what == "redis":
        nodes.cluster.redis.kill()
    if what != "early exit":
        time.sleep(2 * LEASE)
        (stalled,) = [one for one in runs[1].processes() if one.pid == runs[1].events("resumed")[0]["pid"]]
        stalled.send(signal.SIGSTOP)
    time.sleep(3 * LEASE)
    assert all(STOPPED not in run.output and "Restart" not in run.output for run in runs)


# ---------------------------------------------------------------- spare nodes and shrinking


def elastic(nodes: Nodes, nnodes: str) -> None:
    """Run the command of docs/clusters.md on every node. Only the first can host the rendezvous."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    for index, node in enumerate(nodes.cluster.nodes.values()):
        command = [
            sys.executable, "-m", "torch.distributed.run", f"--nnodes={nnodes}", "--rdzv-backend=c10d",
            f"--rdzv-endpoint=127.0.0.1:{port}", f"--rdzv-conf=last_call_timeout=5,is_host={int(index == 0)}",
            "--rdzv-id=demo", "--local-addr=127.0.0.1", "--no-python",
            *trainer(gloo=True, reshard=True, steps=300, pause=0.05),
        ]  # fmt: skip
        run = nodes.run(node, command, "--job=demo")
        if index == 1:  # any further node is a spare
            wait_until(lambda: any(event["world"] == 2 for event in run.events("resumed")), "both", timeout=TIMEOUT)  # noqa: B023


def assert_finished(run: SupervisedRun, world: int) -> None:
    assert run.wait() == 0
    last = run.events("resumed")[-1]
    assert (last["world"], last["step"] > 0) == (world, True)
    assert run.events("finished")[0]["digest"] == sum(range(1, 301))


@pytest.mark.full
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("is_needed", "nodes"),
    [
        (True, 3),
        (False, 3),
        pytest.param(False, (3, {"durable_url": "off", "durable_dir": "off"}), id="no durable tier"),
    ],
    indirect=["nodes"],
)
def test_a_spare_node(is_needed: bool, nodes: Nodes) -> None:
    elastic(nodes, "2")
    first, second, spare = nodes.runs.values()
    if is_needed:
        wait_until(lambda: nodes.cluster.committed("node-a", "demo", tier="peer") > 100, "a replica", timeout=TIMEOUT)
        nodes.freeze(nodes.cluster["node-b"])
        assert_finished(first, 2)
        assert_finished(spare, 2)
        assert "node node-b is lost" in first.output
    else:
        assert [run.wait() for run in (first, second, spare)] == [0, 0, 0]
        assert not spare.events("resumed")
        assert "its job has finished on other nodes" in spare.output


@pytest.mark.full
@pytest.mark.timeout(400)
def test_an_elastic_job_continues_on_fewer_nodes(nodes: Nodes) -> None:
    elastic(nodes, "1:2")
    first, second = nodes.runs.values()
    second.wait_for("training")
    wait_until(lambda: nodes.cluster.committed("node-a", "demo", tier="peer") > 20, "a replica", timeout=TIMEOUT)
    nodes.freeze(nodes.cluster["node-b"])
    assert_finished(first, 1)
    assert "node node-b is lost" in first.output
