"""A real DLRM with train pipelines, with 2D parallelism, and through both inexact conversions on simulated nodes."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.torchrec_dlrm_job"


@pytest.fixture(scope="module")
def ranks() -> Iterator[Zygote]:
    with Zygote(PROGRAM, path=[framework_path("torchrec")]) as server:
        yield server


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote() as server:
        yield server


@pytest.mark.parametrize(
    ("world", "shape", "stops"),
    [
        pytest.param(4, {}, [4, 6], id="2d"),
        pytest.param(4, {"pipeline": "TrainPipelineSparseDist", "per_epoch": True}, [5, 6], id="2d-pipeline"),
        pytest.param(2, {"pipeline": "TrainPipelineSparseDist"}, [1, 5, 6], id="sparse-pipeline"),
        pytest.param(2, {"pipeline": "TrainPipelineBase", "stateful": True}, [2, 6], id="base-pipeline"),
    ],
)
def test_resumes_exactly(ranks: Zygote, daemon: Daemon, world: int, shape: dict[str, Any], stops: list[int]) -> None:
    jobs, shape = Jobs(ranks, PROGRAM, daemon.dirs), {"length": 6, "epochs": 2, **shape}
    crashes = {f"at{stop}": {"stop": stop} for stop in stops}
    killed = jobs.run(world=world, shape=shape, timeout=300, jobs={"": {}, **crashes}).check_killed()
    assert all(killed.reports), killed.output[-6000:]
    resumed = jobs.run(world=world, shape=shape, timeout=300, jobs={job: {} for job in crashes}).check()
    for first, second in zip(killed.reports, resumed.reports, strict=True):
        for job, stop in zip(crashes, stops, strict=True):
            assert second[job]["start"] == stop
            assert {step: each for step, each in (first[job] | second[job]).items() if step.isdigit()} == first[""], job
    if world == 4:
        assert len({each[""]["6"]["tables"] for each in killed.reports}) == 4, "the replicas should differ"
    for event in ("state_not_", "inexact", "read_ahead", "rng_used"):
        assert event not in killed.output + resumed.output


def baftd(node: Node, command: str) -> Any:
    result = node.baftd(*command.split())
    assert result.code == 0, result.output
    return json.loads(result.output) if "--json" in command else result.output


def test_both_conversions_train_on(ranks: Zygote, zygote: Zygote) -> None:
    """With `-s`, this prints the held-out losses in scripts/bench/README.md."""
    shape = {"length": 60}
    with Cluster(3, zygote=zygote, redundancy="none", deduplicate="always") as cluster:
        node = cluster["node-a"]

        def train(**jobs: Any) -> Any:
            nodes = [list(cluster.nodes.values())[place].dirs for place in (1, 1, 2)]  # node-a has no ranks
            return Jobs(ranks, PROGRAM, node.dirs, nodes=nodes).run(world=3, shape=shape, timeout=300, jobs=jobs)

        killed = train(dlrm={"durable": 20, "stop": 30, "kill": cluster["node-c"].daemon.process.pid}).check_killed()
        assert all(killed.reports), killed.output[-6000:]
        before = [each["dlrm"] for each in killed.reports]
        cluster.replace("node-c")
        fork = "fork --job dlrm --partial --as partial"
        wait_until(lambda: "is running" not in node.baftd(*fork.split(), "--dry-run").output, "the end of the attempt")

        text = baftd(node, f"{fork} --dry-run")
        assert "66.6% of the table rows (666 of 1,000) and their optimizer state are stale by 10 steps" in text
        assert "RNG state is that of step 20" in text
        assert "data position moves to the survivors' batch" in text
        assert not (cluster.durable / "partial").exists()
        reply = baftd(node, f"{fork} --json")
        assert (reply["step"], reply["lost_ranks"], reply["notes"][2:]) == (30, [2], [])
        for bits in (8, 4):
            baftd(node, f"export --job dlrm --step 20 --format archive --bits {bits} --to archive{bits}")
            baftd(node, f"import archive{bits} --job bits{bits}")

        after = train(dlrm={}, partial={}, bits8={}, bits4={}).check().reports
        for rank, (saved, jobs) in enumerate(zip(before, after, strict=True)):
            assert jobs["dlrm"]["30"] == saved["30"], "the original is untouched"
            for key, value in jobs["partial"]["loaded"].items():
                assert value == saved["20" if rank == 2 and key in ("tables", "momenta") else "30"][key], (rank, key)
            for job in ("bits8", "bits4"):
                assert [key for key, value in jobs[job]["loaded"].items() if value != saved["20"][key]] == ["tables"]
            for job, steps in jobs.items():
                assert all(steps[str(i)]["labels"] == jobs["dlrm"][str(i)]["labels"] for i in range(31, 61))
                assert steps["60"]["dense"] == after[0][job]["60"]["dense"]
        print(f"\nuntrained: {before[0]['first_loss']:.4f}")
        for job, found in after[0].items():
            print(f"{job}: {found['first_loss']:.4f} at step {found['start']}, {found['last_loss']:.4f} at step 60")
            assert found["last_loss"] < min(0.45, found["first_loss"], after[0]["dlrm"]["last_loss"] + 0.01)

        baftd(node, "fork --job partial --step 60 --as copy")
        marks = {(row["job"], bool(row["inexact"])) for row in baftd(node, "list --json")["rows"]}
        assert marks == {("dlrm", False), ("partial", True), ("copy", True), ("bits8", True), ("bits4", True)}
        assert "666 of 1,000 table rows were from step 20" in baftd(node, "show 60 --job partial")
        assert "resumes exactly from step 60" in node.baftd("fork", "--job", "dlrm", "--partial", "--as", "x").output


def test_a_rank_with_a_peer_replica_is_not_stale(ranks: Zygote, zygote: Zygote) -> None:
    with Cluster(3, zygote=zygote, durable_incremental="true") as cluster:
        node, shape = cluster["node-a"], {"length": 6, "pipeline": "TrainPipelineSparseDist"}
        jobs = Jobs(ranks, PROGRAM, node.dirs, nodes=[each.dirs for each in cluster.nodes.values()])
        before = jobs.run(world=3, shape=shape, jobs={"job": {"durable": 1, "stop": 3}}).check_killed().reports
        wait_until(lambda: cluster.committed("node-a", tier="peer") == 3, "the replicas", timeout=60)
        baftd(node, "save --job job")
        cluster["node-b"].die()
        cluster["node-c"].die()
        shutil.rmtree(cluster.durable / "job" / "step-3.e1")
        (lost,) = baftd(node, "fork --job job --partial --as new --json")["lost_ranks"]
        after = Jobs(ranks, PROGRAM, node.dirs).run(world=3, shape=shape, jobs={"new": {}}).check().reports
        for rank, (saved, resumed) in enumerate(zip(before, after, strict=True)):
            assert resumed["new"]["loaded"]["tables"] == saved["job"]["1" if rank == lost else "3"]["tables"]
            steps = saved["job"] | resumed["new"]
            assert len({steps[str(step)]["labels"] for step in range(1, 7)}) == 6
