"""Automatic deduplication under `memory_limit`, and `baftd plan` against measured memory, with real daemons."""

from __future__ import annotations

import itertools
import json
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from baftd.checkpoint.sharding.layout import LayoutBuilder
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import ROOT, look_for
from scripts.harness.zygote import Zygote
from tests.support.programs.sharded_job import JOB, parts_of, state_at

pytestmark = pytest.mark.slow

MIB = 1 << 20
DDP = {"stages": 1, "weight_mib": 96, "moment_mib": 0}
ZERO = {"stages": 1, "weight_mib": 16, "moment_mib": 24}
"""The proportions of a model with bfloat16 weights and an optimizer that is sharded over four ranks."""
_attempts = itertools.count(1)


class Ranks:
    """The running ranks of one attempt, which step together."""

    def __init__(self, processes: Sequence[Any]) -> None:
        self._processes = processes
        first = self._read()
        assert [line["wrong"] for line in first] == [[]] * len(first)
        (self.resumed,) = {line["step"] for line in first}
        self.committed = 0

    def _read(self) -> list[dict[str, Any]]:
        lines = [process.stdout.readline() for process in self._processes]
        assert all(lines), "a rank has exited: see its log"
        return [json.loads(line) for line in lines]

    def train_until(self, done: Callable[[], bool], describe: Callable[[], str] = str) -> None:
        """Step all ranks until `done` returns True. `describe` adds to the message of a timeout."""
        deadline = time.monotonic() + 30
        while not done():
            assert time.monotonic() < deadline, f"timed out; step {self.committed} is committed. {describe()}"
            for process in self._processes:
                process.stdin.write(b"\n")
                process.stdin.flush()
            self.committed = max(line["committed"] for line in self._read())
            time.sleep(0.1)

    def grow(self, mib: int) -> None:
        """Add to each rank's state in the next step."""
        for process in self._processes:
            process.stdin.write(str(mib).encode())

    def commit(self, steps: int = 1) -> None:
        """Train until a step at least `steps` beyond the newest checkpoint is committed."""
        target = max(self.committed, self.resumed) + steps
        self.train_until(lambda: self.committed >= target)


@contextmanager
def running(zygote: Zygote, nodes: Sequence[Node], sizes: dict[str, Any]) -> Iterator[Ranks]:
    """Start one rank on each of `nodes`, check the state that they resume, and kill them on exit."""
    attempt, processes = next(_attempts), []
    with ExitStack() as stack:
        for rank, node in enumerate(nodes):
            env = node.dirs.environ() | {"OPENBLAS_NUM_THREADS": "1", "BAFTD_INCARNATION": f"{attempt:032x}"}
            env |= {"RANK": str(rank), "WORLD_SIZE": str(len(nodes))}
            log = stack.enter_context((node.dirs.base / f"rank-{attempt}-{rank}.log").open("ab"))
            process = zygote.start(
                "tests.support.programs.sharded_job", [json.dumps(sizes)], env=env, cwd=ROOT, stdin=subprocess.PIPE,
                stdout=subprocess.PIPE, stderr=log,
            )  # fmt: skip
            assert process.stdin is not None
            assert process.stdout is not None
            stack.enter_context(process.stdin)
            stack.enter_context(process.stdout)
            stack.callback(process.wait, 60)
            stack.callback(process.kill)
            processes.append(process)
        yield Ranks(processes)


def allocated(node: Node) -> int:
    """Return the bytes that the files under the node's `shm_dir` occupy."""
    while True:
        try:
            return sum(path.stat().st_blocks * 512 for path in look_for(node.dirs.shm, "*"))
        except FileNotFoundError:  # a file was replaced during the scan
            continue


def planned(node: Node, world: int, sizes: dict[str, int], *options: str) -> dict[str, Any]:
    """Return what `baftd plan` predicts for the fullest node."""
    held: dict[tuple[str, tuple[int, ...]], dict[int, Any]] = {}
    for rank in range(world):
        for name, part in parts_of(rank, world, **sizes).items():
            held.setdefault((name, tuple(part.shape)), {})[rank] = [tuple(part.ranges)]
    builder = LayoutBuilder(world)
    for (name, shape), boxes in held.items():
        builder.add(name, "U32", shape, boxes)
    path = node.dirs.base / "job.layout"
    path.write_bytes(builder.build().encode())
    result = node.baftd("plan", "--layout", str(path), "--json", *options)
    memory = json.loads(result.output)["memory"]
    assert memory["fits"]
    return dict(memory["nodes"][memory["fullest_node"]])


def assert_settles_at(ranks: Ranks, node: Node, nbytes: int) -> None:
    """Train until the node's measured memory is within 5% of `nbytes` at three steps in a row."""
    measured: list[int] = []

    def is_settled() -> bool:
        measured.append(allocated(node))
        return len(measured) >= 3 and all(abs(one - nbytes) <= 0.05 * nbytes for one in measured[-3:])

    ranks.train_until(
        is_settled, lambda: f"Planned {nbytes} bytes, measured {sorted({one >> 20 for one in measured})} MiB."
    )
    print(f"{node.name}: planned {nbytes} bytes, measured {measured[-1]}")  # shown with pytest -s


def adaptation(node: Node) -> str:
    (job,) = node.daemon.status().jobs
    return job.adaptation


@pytest.mark.full
def test_full_copies_are_kept_until_the_limit_is_lowered(node_zygote: Zygote) -> None:
    """The new limit is less than the old slots occupy, and fits the restored checkpoint and the new slots."""
    sizes = {"stages": 1, "weight_mib": 32, "moment_mib": 8}
    with Cluster(1, zygote=node_zygote, redis="", durable_every="1 h", memory_limit="260 MiB") as cluster:
        node = cluster["node-a"]
        plan = planned(node, 2, sizes, "--durable")
        assert not plan["deduplicated"]
        with running(node_zygote, [node] * 2, sizes) as ranks:
            ranks.commit(4)
            assert_settles_at(ranks, node, plan["steady"])
            assert adaptation(node) == ""
        node.daemon.kill()
        node.daemon.more["memory_limit"] = "140 MiB"
        node.daemon.start()
        with running(node_zygote, [node] * 2, sizes) as limited:
            assert limited.resumed >= ranks.committed
            limited.commit(3)
            assert "replicas are deduplicated" in adaptation(node)
            assert allocated(node) <= 140 * MIB


@pytest.mark.full
def test_one_node_deduplicates_and_restarts_under_the_limit(node_zygote: Zygote) -> None:
    """Full copies would need 8 times the model. The limit allows just over 2."""
    with Cluster(1, zygote=node_zygote, redis="", durable_every="1 h", memory_limit="220 MiB") as cluster:
        node = cluster["node-a"]
        plan = planned(node, 4, DDP, "--durable")
        assert (plan["deduplicated"], plan["slots_per_rank"]) == (True, 2)
        with running(node_zygote, [node] * 4, DDP) as first:
            first.commit(3)
            assert_settles_at(first, node, plan["steady"])
            text = " ".join(node.baftd("status").output.split())
            assert "replicas are deduplicated: full copies need up to" in text
            assert "allows 2 of 3 slots per rank" in text
            assert "event=deduplicating" in node.daemon.log
            before = adaptation(node)
            node.daemon.kill()
            node.daemon.start()
            first.commit(2)
            assert adaptation(node) == before
        with running(node_zygote, [node] * 4, DDP) as second:
            assert second.resumed >= first.committed
            second.commit(2)
            assert allocated(node) <= 220 * MIB


@pytest.mark.full
def test_never_refuses_instead(node_zygote: Zygote) -> None:
    settings = {"memory_limit": "120 MiB", "deduplicate": "never"}
    with Cluster(1, zygote=node_zygote, redis="", **settings) as cluster:
        node = cluster["node-a"]
        with running(node_zygote, [node] * 2, ZERO) as ranks:
            ranks.train_until(lambda: any("memory_limit" in log.read_text() for log in node.dirs.base.glob("rank-*")))
            assert not ranks.committed
            assert "event=divided" not in node.daemon.log


@pytest.mark.parametrize(("redundancy", "limit_mib"), [("auto", 310), ("parity", 350)])
@pytest.mark.sample(1)
def test_a_cluster_deduplicates_and_survives_a_lost_node(node_zygote: Zygote, redundancy: str, limit_mib: int) -> None:
    """The job resumes on a replacement node under the same limit, and is replicated again."""
    settings = {"memory_limit": f"{limit_mib} MiB", "redundancy": redundancy, "copies_every": "0.2 s"}
    with Cluster(2, zygote=node_zygote, durable_every="1 h", node_lease="2 s", **settings) as cluster:
        a, b = cluster["node-a"], cluster["node-b"]
        plan = planned(a, 4, ZERO, "--ranks-per-node", "2", "--redundancy", redundancy, "--durable")
        assert (plan["deduplicated"], plan["slots_per_rank"]) == (True, 3)
        with running(node_zygote, [a, a, b, b], ZERO) as first:
            first.train_until(lambda: cluster.committed(a.name, JOB, tier="peer") >= 4)
            for node in (a, b):
                assert "replicas are deduplicated" in adaptation(node)
                assert_settles_at(first, node, plan["steady"])
            loss = a.daemon.status().jobs[0].node_loss
            assert loss is not None
            assert loss.tier == "peer"
            replicated = cluster.committed(a.name, JOB, tier="peer")
            c = cluster.replace(b.name)
        with running(node_zygote, [a, a, c, c], ZERO) as second:
            assert second.resumed >= replicated
            second.train_until(lambda: cluster.committed(a.name, JOB, tier="peer") > second.resumed)
            assert max(allocated(a), allocated(c)) <= limit_mib * MIB


@pytest.mark.full
def test_nodes_with_different_plans_restore_reshard_and_export(node_zygote: Zygote, tmp_path: Path) -> None:
    """One node has two ranks and deduplicates. The other has a single rank, which saves everything."""
    sizes = {"stages": 1, "weight_mib": 2, "moment_mib": 2}
    with Cluster(2, zygote=node_zygote, durable_every="2 steps", copies_every="0.2 s", deduplicate="always") as cluster:
        a, b = cluster["node-a"], cluster["node-b"]
        with running(node_zygote, [a, a, b], sizes) as first:
            first.train_until(lambda: min(cluster.committed(a.name, JOB, tier=t) for t in ("peer", "durable")) >= 2)
            assert ("event=divided" in a.daemon.log, "event=divided" in b.daemon.log) == (True, False)
            held = {node.name: node.daemon.status().jobs[0].copies_bytes for node in (a, b)}
            assert held[a.name] < 2 * 2.1 * MIB, "replicas have the optimizer state, but none of the weights"
            assert held[b.name] < 2 * 4.1 * MIB
            step = cluster.committed(a.name, JOB, tier="durable")
            out = tmp_path / "export"
            assert a.baftd("pin", str(step), "--job", JOB).code == 0
            export = a.baftd("restore", "--job", JOB, "--step", str(step), "--to", str(out))
            assert export.code == 0, export.output
        whole = parts_of(0, 1, stages=1, weight_mib=2, moment_mib=6)
        exported = {name: array for file in out.glob("*.safetensors") for name, array in load_file(file).items()}
        assert all(np.array_equal(exported[name], array) for name, array in state_at(step, whole).items())
        with running(node_zygote, [a, b, b], sizes) as regrouped:
            assert regrouped.resumed >= first.committed
            regrouped.commit()
        with running(node_zygote, [a, b], {**sizes, "moment_mib": 3, "reshard": True}) as resharded:
            assert resharded.resumed >= regrouped.committed
            resharded.commit()
