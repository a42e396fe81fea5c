"""The fault tolerance, cost and shared memory of each redundancy mode."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from baftd.checkpoint.planning.assignment import Assignment, assign_deduplicated, assign_to_all_holders
from baftd.checkpoint.redundancy.memory_estimate import (
    NodeMemory,
    describe_shortfall,
    memory_per_node,
)
from baftd.checkpoint.redundancy.memory_policy import slot_counts
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, ReplicaPlan
from baftd.checkpoint.serialization.header import plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder
from baftd.checkpoint.sharding.ranges import Box
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import UsageError
from baftd.text.display import format_bytes
from baftd.tools.plan.modes import MODES, ModeComparison, ModeEstimate, compare_modes
from scripts.harness.daemon import RunDirs

MIB = 1 << 20
NODES = {rank: f"node{rank // 2}" for rank in range(8)}
"""Four nodes of two ranks."""


def slot_bytes(assignment: Assignment, rank: int, aux_capacity: int) -> int:
    """The estimated size of one slot: the memory of a node that has only this rank and one slot."""
    nodes = {one: str(one) for one in range(assignment.layout.world)}
    return memory_per_node(assignment, nodes, ReplicaPlan("none"), aux_capacity=aux_capacity, slots=1)[str(rank)].slots


def data_parallel(rows: int = 4096, *, sharded: bool = False) -> Layout:
    """Eight replicas of 4 MiB; with `sharded` 8 MiB of moments are sharded among them."""
    builder = LayoutBuilder(8)
    builder.add("model", "F32", (rows, 256), {rank: [((0, rows), (0, 256))] for rank in range(8)})
    if sharded:
        shard_rows = rows // 4
        held: dict[int, list[Box]] = {
            rank: [((rank * shard_rows, rank * shard_rows + shard_rows), (0, 256))] for rank in range(8)
        }
        builder.add("moments", "F32", (rows * 2, 256), held)
    return builder.build()


def estimate_of(comparison: ModeComparison, mode: str) -> ModeEstimate:
    return next(one for one in comparison.estimates if one.mode == mode)


def windows(nbytes: int) -> dict[int, int]:
    return dict.fromkeys(range(8), nbytes)


def test_traffic_and_fault_tolerance_of_each_mode_for_a_data_parallel_job() -> None:
    """All eight ranks hold the same 4 MiB, so the modes that send only missing ranges send nothing."""
    comparison = compare_modes(data_parallel(), NODES, window_bytes=windows(8 * MIB), network_bytes=16 * MIB)
    assert comparison.mode == "auto"
    assert [one.mode for one in comparison.estimates] == list(MODES)
    for one in comparison.estimates:  # over several nodes every rank saves all it holds
        assert (one.assignment.mode, one.window_fill) == ("all", 0.5)
    assert {one.mode: one.network_bytes for one in comparison.estimates} == {
        "auto": 0, "replicas": 0, "peer": 8 * MIB, "parity": 8 * MIB, "none": 0,
    }  # fmt: skip
    assert {one.mode: one.survives_one_failure for one in comparison.estimates} == {
        **dict.fromkeys(MODES, True),
        "none": False,
    }
    assert estimate_of(comparison, "peer").network_fill == 0.5
    assert estimate_of(comparison, "peer").window_fill <= 0.5


def test_shards_that_only_one_rank_has_are_sent() -> None:
    comparison = compare_modes(data_parallel(sharded=True), NODES)
    assert estimate_of(comparison, "auto").network_bytes == 2 * MIB  # two ranks' moments
    assert estimate_of(comparison, "peer").network_bytes == 10 * MIB
    alone = compare_modes(data_parallel(sharded=True), NODES, network_bytes=0)
    assert estimate_of(alone, "auto").problem == "no network bandwidth is available"


def test_replicas_need_a_node_with_the_same_tensors() -> None:
    builder = LayoutBuilder(2)
    for rank in range(2):
        builder.add_local("mine", "F32", (MIB,), rank)
    comparison = compare_modes(builder.build(), {0: "a", 1: "b"}, wanted="replicas")
    assert (comparison.mode, comparison.selected.survives_one_failure) == ("replicas", False)
    assert comparison.selected.problem == "no other node holds the same tensors as a"


def test_network_bytes_are_those_of_the_busiest_node() -> None:
    """Three ranks have 1, 2 and 4 MiB of local tensors. Nothing is sent if they share one node."""
    builder = LayoutBuilder(3)
    for rank in range(3):
        builder.add_local("mine", "F32", (MIB // 4 << rank,), rank)
    comparison = compare_modes(builder.build(), {0: "a", 1: "b", 2: "c"}, copies=2, group=2)
    assert {one.mode: one.network_bytes for one in comparison.estimates} == {
        "auto": 2 * 4 * MIB, "replicas": 0, "peer": 2 * 4 * MIB, "parity": 4 * MIB, "none": 0,
    }  # fmt: skip
    alone = compare_modes(builder.build(), dict.fromkeys(range(3), "a"))
    assert [one.network_bytes for one in alone.estimates] == [0] * len(MODES)


def test_estimated_slot_counts_match_the_daemon(run_dirs: RunDirs) -> None:
    layout = data_parallel()
    slot_size = slot_bytes(assign_to_all_holders(layout), 0, MIB)
    for mode in MODES:
        six = compare_modes(layout, NODES, wanted=mode, slots=6).selected
        assert six.memory["node0"].slots == 2 * 6 * slot_size
        if mode != "parity":
            settings = run_dirs.settings(redundancy=mode)
            for durable in (False, True):
                one = SimpleNamespace(settings=settings, links=None, tier=object() if durable else None)
                several = SimpleNamespace(settings=settings, links=object(), tier=one.tier)
                for nodes, context in ((1, one), (4, several)):
                    actual = DaemonContext.slots.fget(context)  # type: ignore[attr-defined]
                    assert slot_counts(mode, nodes=nodes, durable=durable, slot_bytes=MIB).peak == actual


def test_a_single_node_job_cannot_survive_a_node_failure() -> None:
    comparison = compare_modes(data_parallel(), dict.fromkeys(range(8), "only"))
    assert [one.problem for one in comparison.estimates] == ["there is only one node"] * 4 + [""]
    assert [one.assignment.mode for one in comparison.estimates] == ["all"] * 4 + ["divided"]
    assert not comparison.selected.survives_one_failure


def test_invalid_modes_replica_counts_and_node_maps_are_refused() -> None:
    with pytest.raises(UsageError, match="unknown redundancy mode 'mirror'"):
        compare_modes(data_parallel(), NODES, wanted="mirror")  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="peer replicas: expected at least 1, got 0"):
        compare_modes(data_parallel(), NODES, copies=0)
    with pytest.raises(UsageError, match="rank 1 is not assigned to a node"):
        compare_modes(data_parallel(), {0: "a"})


def test_a_rank_without_a_window_costs_infinitely_much() -> None:
    comparison = compare_modes(data_parallel(), NODES, window_bytes={**windows(8 * MIB), 3: 0}, network_bytes=100 * MIB)
    assert comparison.selected.window_fill == float("inf")


# ---------------------------------------------------------------- memory


def test_node_memory_covers_slots_replica_buffers_and_parity() -> None:
    """In `auto` mode, a replica omits the tensors that its holder has. Header and auxiliary state are always stored."""
    layout = data_parallel()
    assignment = assign_to_all_holders(layout)
    ranges = NodeRanges(assignment, NODES)
    slot_size = slot_bytes(assignment, 0, MIB)
    overhead = slot_size - 4096 - 4 * MIB
    auto = memory_per_node(assignment, NODES, ReplicaPlan.of("auto", ranges))
    assert (auto["node1"].slots, auto["node1"].received) == (2 * 5 * slot_size, 2 * 2 * overhead)
    peer = memory_per_node(assignment, NODES, ReplicaPlan.of("peer", ranges, copies=2))
    assert (peer["node0"].slots, peer["node0"].received) == (2 * 5 * slot_size, 2 * 2 * 2 * (slot_size - 4096))
    none = memory_per_node(assignment, NODES, ReplicaPlan.of("none", ranges), durable=True)
    assert none["node1"].parts() == (("own slots", 2 * 4 * slot_size),)
    parity = memory_per_node(assignment, NODES, ReplicaPlan.of("parity", ranges, group=4))
    assert parity["node0"].parity == 2 * -(-2 * slot_size // 3 // 4096) * 4096
    assert parity["node0"].total == parity["node0"].slots + parity["node0"].parity


@pytest.mark.parametrize(
    ("nbytes", "needed", "available"),
    [
        (0, "0 B", "0 B"),
        (1, "1 B", "1 B"),
        (1025, "1.01 KiB", "1.00 KiB"),
        (MIB - 1, "1.00 MiB", "0.99 MiB"),
        (MIB, "1.00 MiB", "1.00 MiB"),
        (1 << 30, "1.00 GiB", "1.00 GiB"),
        ((1 << 30) + 1, "1.01 GiB", "1.00 GiB"),
    ],
)
def test_sizes_are_rounded_to_the_safe_side(nbytes: int, needed: str, available: str) -> None:
    assert (format_bytes(nbytes, rounding="up"), format_bytes(nbytes, rounding="down")) == (needed, available)


def test_a_memory_shortfall_reports_the_needed_and_available_sizes() -> None:
    memory = {"a": NodeMemory(slots=3 * MIB, received=2 * MIB), "b": NodeMemory(slots=MIB)}
    assert describe_shortfall(memory, 5 * MIB) == ""
    assert describe_shortfall(memory, 5 * MIB - 1) == (
        "node a needs own slots 3.00 MiB + peer replicas 2.00 MiB = 5.00 MiB of shared memory, but only 4.99 MiB is "
        "available"
    )
    assert describe_shortfall(memory, 1000) == (
        "node a needs own slots 3.00 MiB + peer replicas 2.00 MiB = 5.00 MiB of shared memory, but only 0.97 KiB is "
        "available (2 of 2 nodes do not have enough)"
    )
    assert describe_shortfall({}, 0) == ""


@pytest.mark.parametrize(
    ("count", "prefix"),
    [
        *((count, "optim.0.model.stage3") for count in (1, 7, 300, 3000)),
        *((300, odd * 40) for odd in ("\u91cd\u307f", '"\\', "\x01", "\U0001f600")),
    ],
    ids=str,
)
def test_the_slot_estimate_is_a_close_upper_bound_on_the_shard_size(count: int, prefix: str) -> None:
    builder = LayoutBuilder(4)
    entries = []
    for number in range(count):
        name = f"{prefix}.decoder.layers.{number}.self_attention.linear_qkv.weight.exp_avg_sq"
        rows = 1024 + number % 3
        held: dict[int, list[Box]] = {rank: [((rank * rows, rank * rows + rows), (0, 1001))] for rank in range(4)}
        builder.add(name, "F32", (4 * rows, 1001), held)
        entries.append(
            TensorEntry(name, "F32", (rows, 1001), rows * 4004, "stable", (4 * rows, 1001), tuple(held[3][0]))
        )
    layout = builder.build()
    for assignment, plan, registered in (
        (assign_to_all_holders(layout), b"", []),
        (assign_deduplicated(layout), b"p" * 16, entries),
    ):
        shard = plan_shard(entries, MIB, job="j" * 64, rank=3, world=4096, plan=plan, held=registered)
        estimate = slot_bytes(assignment, 3, MIB)
        assert shard.capacity <= estimate - 4096
        assert estimate - 4096 - shard.capacity <= 4096 * 2 + (200 + 8 * len(prefix)) * count * (2 if plan else 1)
