"""Planning shares work between tensors and between nodes, without changing its results."""

from __future__ import annotations

import cProfile
import json
import random
from pathlib import Path

import pytest

from baftd.checkpoint.planning.assignment import assign_to_all_holders
from baftd.checkpoint.redundancy.placement import PlacementCandidate
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, ReplicaPlan
from baftd.checkpoint.sharding.layout import LayoutBuilder
from baftd.tools.plan import reshard
from tests.support.cli import Cli
from tests.support.placement import rank_holders


def declare(name: str, tensors: int, shards: int, replicas: int) -> str:
    rules = [{"name": f"t{i}", "shape": [4096, 8], "dtype": "F32", "split": {"0": "s"}} for i in range(tensors)]
    mesh = {"world": shards * replicas, "order": ["r", "s"], "axes": {"r": replicas, "s": shards}}
    Path(name).write_text(json.dumps({**mesh, "tensors": rules}))
    return name


def count_calls(cli: Cli, *arguments: str) -> int:
    profile = cProfile.Profile()
    assert profile.runcall(cli, "plan", *arguments)[0] == 0
    return sum(entry.callcount for entry in profile.getstats())


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("shards", "options"),
    [(0, ()), (2, ()), (2, ("--deduplicate", "always", "--nodes-per-domain", "2")), (0, ("--onto", "a.json"))],
)
def test_work_is_linear_in_tensors_plus_ranks(cli: Cli, shards: int, options: tuple[str, ...]) -> None:
    def calls(size: int) -> int:
        declare("a.json", size, *((shards, size // shards) if shards else (size // 2, 2)))
        return count_calls(cli, "--layout", "a.json", "--ranks-per-node", "4", *options)

    calls(16)  # imports
    assert calls(512) < 9 * calls(64)


def test_a_large_restore_reads_the_same_bytes_per_rank(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = ("plan", "--layout", declare("a.json", 5, 4, 4), "--onto", declare("b.json", 5, 2, 3))
    balanced = cli.json(*arguments)[1]["restore"]
    monkeypatch.setattr(reshard, "_MAX_BALANCING_WORK", 0)
    assert cli.json(*arguments)[1]["restore"]["read"] == balanced["read"]
    assert balanced["read"]["most"] == 5 * 4096 * 8 * 4 // 2


@pytest.mark.parametrize("seed", range(30))
def test_the_predicted_holders_are_those_that_each_daemon_chooses(seed: int) -> None:
    rng = random.Random(seed)
    world, copies = rng.randint(2, 14), rng.randint(1, 4)
    builder = LayoutBuilder(world)
    for index in range(rng.randint(1, 4)):
        size = rng.choice([1, 50, 60])
        holders = rng.sample(range(world), rng.randint(1, world))
        builder.add(f"t{index}", "U8", (size,), {rank: [((0, size),)] for rank in holders})
    ranges = NodeRanges(assign_to_all_holders(builder.build()), {rank: f"n{rank}" for rank in range(world)})
    domains = {node: rng.choice(["", "a", "a", "b"]) for node in ranges.nodes}
    for node, holders_of in ReplicaPlan.of("auto", ranges, copies=copies, domains=domains).peers.items():
        total = ranges.total_bytes(node)
        overlaps = {other: 64 * (total - ranges.missing_bytes(node, other)) // max(1, total) for other in ranges.nodes}
        others = [PlacementCandidate(other, domains[other], overlaps[other]) for other in ranges.nodes]
        assert tuple(holders_of) == rank_holders(PlacementCandidate(node, domains[node]), others, copies)[:copies]
