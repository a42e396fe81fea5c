"""Each framework's launcher under `baftd run --nnodes`, on nodes with their own network namespaces."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import processes_with, wait_until
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import framework_path
from tests.support.programs import replaced_nodes_job as program

LAUNCHERS = {"torch": "torchrun --nproc-per-node 2", "mindspore": "msrun --local_worker_num 1", "jax": "python"}
TIMEOUT = 240

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]


def kill_processes(node: Node) -> None:
    for pid in processes_with("BAFTD_RUN_DIR", str(node.dirs.run)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@contextmanager
def running(
    nodes: list[Node], framework: str, job: str, *options: str, script: str = program.__file__
) -> Iterator[dict[Node, subprocess.Popen[bytes]]]:
    """Start the same command on all nodes, with the variables that srun would set."""
    command = [sys.executable, "-m", "baftd.cli.main", "run", "--job", job, "--nnodes", "2", *options, "--"]
    command += [*LAUNCHERS.get(framework, "python").split(), script, framework, job]
    with ExitStack() as stack:
        runs = {}
        for index, node in enumerate(nodes):
            env = node.dirs.environ() | {
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1",
                "GLOO_SOCKET_IFNAME": "eth0", "JAX_PLATFORMS": "cpu", "SLURM_JOB_ID": "1", "SLURM_LOCALID": "0",
                "SLURM_STEP_NODELIST": "node-a", "SLURM_PROCID": str(index), "SLURM_NTASKS": str(len(nodes)),
            }  # fmt: skip
            if framework == "jax":
                env["PYTHONPATH"] = f"{framework_path('jax')}:{env['PYTHONPATH']}"
            # JAX's Gloo listens on the address of the host name.
            named = ["unshare", "--uts", "sh", "-ec", 'hostname "$(hostname -I | cut -d" " -f1)"; exec "$@"', "sh"]
            runs[node] = subprocess.Popen(
                [*node.dirs.place.launcher(), *named, *command], env=env, cwd=node.dirs.base, stdin=subprocess.DEVNULL,
                stdout=stack.enter_context((node.dirs.base / f"{job}.log").open("wb")), stderr=subprocess.STDOUT,
            )  # fmt: skip
            stack.callback(runs[node].wait, 30)
            stack.callback(runs[node].kill)
        yield runs


def events(nodes: Iterable[Node], job: str, kind: str) -> list[dict[str, Any]]:
    paths = {node: path for node in nodes if (path := node.dirs.base / f"{job}.jsonl").exists()}
    found = [json.loads(line) | {"node": node} for node in paths for line in paths[node].read_text().splitlines()]
    return sorted((event for event in found if kind in event), key=lambda event: event["at"])


def digests(nodes: Iterable[Node], job: str) -> dict[int, str]:
    return {event["rank"]: event["digest"] for event in events(nodes, job, "digest")}


@pytest.mark.parametrize(("framework", "world"), [("numpy", 2), ("lightning", 4)])
def test_plain_scripts_form_one_job(framework: str, world: int, node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, network=True) as cluster:
        nodes = list(cluster.nodes.values())
        with running(nodes, framework, "job") as runs:
            assert [run.wait(TIMEOUT) for run in runs.values()] == [0, 0]
        found = digests(nodes, "job")
        assert found == dict.fromkeys(range(world), found[0])


@pytest.mark.parametrize("framework", LAUNCHERS)
def test_a_job_survives_its_first_node_and_a_broken_one(framework: str, node_zygote: Zygote) -> None:
    with Cluster(4, zygote=node_zygote, network=True, durable_every="1 h") as cluster:
        nodes = list(cluster.nodes.values())
        with running(nodes[:2], framework, "reference") as runs:
            assert [run.wait(TIMEOUT) for run in runs.values()] == [0, 0]
        expected = digests(nodes, "reference")
        assert len(events(nodes, "reference", "resumed")) == len(expected) == (4 if framework == "torch" else 2)

        for node in nodes:
            (node.dirs.base / "hold").touch()
        with running(nodes, framework, "job") as runs:
            wait_until(lambda: len(events(nodes, "job", "resumed")) == len(expected), "the ranks", timeout=TIMEOUT)
            members = {event["node_rank"]: event["node"] for event in events(nodes, "job", "resumed")}
            first, broken = members[0], members[1]
            wait_until(lambda: cluster.committed(first.name, tier="peer") >= 4, "peer replicas", timeout=60)
            replicated = cluster.committed(first.name, tier="peer")
            cluster.network.isolate(first.name)
            kill_processes(first)
            first.die()
            (broken.dirs.base / "broken").touch()
            for node in nodes:
                (node.dirs.base / "hold").unlink()
            assert [run.wait(TIMEOUT) for node, run in runs.items() if node is not first] == [0, 0, 0]

        assert digests(set(nodes) - {first, broken}, "job") == expected
        for node in nodes:
            assert len({event["node_rank"] for event in events([node], "job", "resumed")}) == 1
        steps = [event["resumed"] for event in events(nodes, "job", "resumed") if event["rank"] == 0]
        _, after_loss, after_eviction = steps  # With a spare, the first hardware error evicts its node.
        assert replicated <= after_loss < after_eviction


@pytest.mark.parametrize("framework", LAUNCHERS)
def test_a_spare_replaces_the_first_node_without_a_cold_start(framework: str, node_zygote: Zygote) -> None:
    def output(node: Node) -> str:
        return (node.dirs.base / "job.log").read_text()

    world = 4 if framework == "torch" else 2
    script = r"replaced_nodes_job\.py( \(\w+=\d\))?"  # Ranks are named if their templates end at different imports.
    with Cluster(3, zygote=node_zygote, network=True, durable_every="1 h") as cluster:
        nodes = list(cluster.nodes.values())
        for node in nodes:
            (node.dirs.base / "hold").touch()
        with running(nodes, framework, "job", "--warm-restart") as runs:
            wait_until(lambda: len(events(nodes, "job", "resumed")) == world, "the ranks", timeout=TIMEOUT)
            wait_until(
                lambda: all(re.search(f": ready: .*{script} will skip", output(node)) for node in nodes),
                lambda: "\n".join(map(output, nodes)), timeout=TIMEOUT,
            )  # fmt: skip
            first = next(event["node"] for event in events(nodes, "job", "resumed") if event["node_rank"] == 0)
            wait_until(lambda: cluster.committed(first.name, tier="peer") >= 4, "peer replicas", timeout=60)
            kill_processes(first)
            first.die()
            nodes.remove(first)
            for node in nodes:
                (node.dirs.base / "hold").unlink()
            assert [runs[node].wait(TIMEOUT) for node in nodes] == [0, 0]
        assert events(nodes, "job", "resumed")[-1]["resumed"] >= 4
        for node in nodes:
            messages = "\n".join(line for line in output(node).splitlines() if "warm restart" in line)
            assert re.search(f"{script} starts warm", messages)
            assert "cold" not in messages
