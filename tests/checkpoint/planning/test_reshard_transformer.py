"""Resharding a transformer between all kinds of parallelism, in both directions."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.planning.assignment import Assignment, assign_deduplicated, assign_to_all_holders
from baftd.checkpoint.planning.reshard import ReadPlan, SavedSet, reads_by_rank, saved_entries
from baftd.checkpoint.planning.tensor_index import SameBytes
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder
from baftd.checkpoint.sharding.mesh import ParallelDescription
from baftd.checkpoint.sharding.ranges import full_box, volume
from baftd.errors import LayoutError
from baftd.tools.plan.megatron import megatron_layout
from baftd.tools.plan.transformer import TransformerShape
from tests.checkpoint.reshard_cases import Tensor, tensor_of
from tests.support.byte_runs import byte_runs

DENSE = TransformerShape(layers=4, hidden=8, heads=4, vocab=32, sequence=6, ffn=12)
EXPERTS = TransformerShape(layers=2, hidden=8, heads=4, vocab=32, sequence=6, ffn=8, experts=4, gated=True, tied=False)
DEGREES = [
    "tp=1,pp=1,dp=1", "tp=4,dp=2", "tp=2,pp=2,dp=2,zero=1", "pp=4,dp=2", "pp=2,vpp=2,tp=2", "dp=3,zero=1",
    "dp=5,zero=3", "tp=2,dp=3,zero=2", "pp=2,dp=3,zero=1", "dp=4", "cp=2,dp=2,zero=1", "tp=2,pp=2,dp=1,order=pp-tp-dp",
]  # fmt: skip
EXPERT_DEGREES = ["dp=4,ep=2", "dp=2,ep=2,tp=2", "dp=4,ep=4,zero=1", "dp=1", "pp=2,dp=2,ep=2,zero=1"]


def layout_of(shape: TransformerShape, degrees: str) -> Layout:
    return megatron_layout(shape, ParallelDescription.parse(degrees), vocabulary_multiple=8)


class Job:
    """A layout, its global tensors and the shards that an assignment produces."""

    def __init__(self, layout: Layout, tensors: dict[str, Tensor]) -> None:
        self.layout, self.tensors = layout, tensors

    def shards(self, savers: Assignment) -> dict[tuple[int, str, object], bytes]:
        """Bytes of each share, by rank, tensor and box."""
        found = {}
        for rank in range(self.layout.world):
            for number, box in savers.ranges_of(rank):
                name = self.layout.tensors[number].name
                found[rank, name, box] = self.tensors[name].cut(box).tobytes()
        return found


def read_bytes(shards: dict[tuple[int, str, object], bytes], plan: ReadPlan) -> bytes:
    """Execute a read plan, one byte run at a time."""
    out = bytearray(plan.request.nbytes)
    done = 0
    for read in plan.reads:
        source = shards[read.source.rank, read.source.entry.name, read.source.entry.ranges]
        for run in byte_runs(read, plan.request):
            out[run.target : run.target + run.nbytes] = source[run.source : run.source + run.nbytes]
            done += run.nbytes
    assert done == plan.request.nbytes, "not one byte more than is wanted"
    return bytes(out)


def plan_reshard(
    old: Layout, savers: Assignment, new: Layout, same_bytes: SameBytes | None = None
) -> dict[int, tuple[ReadPlan, ...]]:
    saved = SavedSet.of(saved_entries(old, map(savers.ranges_of, range(old.world))), same_bytes)
    return dict(enumerate(reads_by_rank(saved, new, load={})))


def check(old: Layout, savers: Assignment, new: Layout) -> dict[int, tuple[ReadPlan, ...]]:
    """Every rank of the new layout gets the elements that it holds, and nothing else."""
    job = Job(old, {t.name: tensor_of(t.name, t.dtype, t.shape, n) for n, t in enumerate(old.tensors)})
    shards = job.shards(savers)
    plans = plan_reshard(old, savers, new)
    assert sorted(plans) == list(range(new.world))
    for rank, rank_plans in plans.items():
        assert sum(plan.request.nbytes for plan in rank_plans) == new.bytes_of(rank)
        held = [(tensor.name, box) for tensor in new.tensors for box in tensor.held.get(rank, ())]
        assert [(plan.request.name, plan.request.box) for plan in rank_plans] == held
        for plan in rank_plans:
            assert read_bytes(shards, plan) == job.tensors[plan.request.name].cut(plan.request.box).tobytes()
    return plans


@given(st.sampled_from(DEGREES), st.sampled_from(DEGREES), st.booleans())
@settings(max_examples=12, deadline=None)
def test_dense_models_move_between_all_degrees(before: str, after: str, deduplicated: bool) -> None:
    old, new = layout_of(DENSE, before), layout_of(DENSE, after)
    plans = check(old, assign_deduplicated(old) if deduplicated else assign_to_all_holders(old), new)
    if before == after and not deduplicated:
        own = {
            read.source.rank == rank for rank, rank_plans in plans.items() for plan in rank_plans for read in plan.reads
        }
        assert own <= {True}, "with an unchanged layout, each rank reads its own shard"
    check(new, assign_deduplicated(new), old)


@given(st.sampled_from(EXPERT_DEGREES), st.sampled_from(EXPERT_DEGREES))
@settings(max_examples=5, deadline=None)
def test_experts_move_between_ranks(before: str, after: str) -> None:
    old, new = layout_of(EXPERTS, before), layout_of(EXPERTS, after)
    check(old, assign_deduplicated(old), new)


def test_moments_follow_their_parameters() -> None:
    old, new = layout_of(DENSE, "pp=4,dp=2"), layout_of(DENSE, "pp=2,dp=2")
    plans = plan_reshard(old, assign_to_all_holders(old), new)
    for rank_plans in plans.values():
        names = {plan.request.name for plan in rank_plans}
        params = {name.removeprefix("model.") for name in names if name.startswith("model.")}
        for state in ("master", "exp_avg", "exp_avg_sq"):
            moments = {name.removeprefix("optim.0.") for name in names if name.endswith(f".{state}")}
            assert moments == {f"{param}.{state}" for param in params}


def test_reads_are_spread_evenly_over_the_saved_shards() -> None:
    old, new = layout_of(DENSE, "dp=4"), layout_of(DENSE, "dp=8")
    plans = plan_reshard(old, assign_to_all_holders(old), new)
    load = dict.fromkeys(range(4), 0)
    for rank, rank_plans in plans.items():
        for plan in rank_plans:
            for read in plan.reads:
                if rank < 4:
                    assert read.source.rank == rank
                load[read.source.rank] += volume(read.box) * plan.request.itemsize
    assert max(load.values()) < 1.05 * sum(load.values()) / 4


def test_unreadable_tensors_are_reported_with_rank_and_range() -> None:
    old = LayoutBuilder(2)
    old.add("w", "F32", (4, 4), {0: [((0, 2), (0, 4))], 1: [((2, 4), (0, 4))]})
    for rank in range(2):
        old.add_local("rng", "U8", (8,), rank)
    saved = old.build()
    new = LayoutBuilder(3)
    new.add("w", "F32", (4, 4), {0: [full_box((4, 4))]})
    new.add("head", "F32", (5,), {1: [((0, 3),)], 2: [((3, 5),)]})
    new.add_local("rng", "U8", (8,), 2)
    with pytest.raises(LayoutError) as caught:
        plan_reshard(saved, assign_to_all_holders(saved), new.build())
    for message in (
        "'head' [0:3] of rank 1: not found in the checkpoint",
        "'head' [3:5] of rank 2: not found in the checkpoint",
        "'rng' [0:8] of rank 2: the rank-local copies of ranks 0, 1 could not be compared",
    ):
        assert message in str(caught.value)
    assert (caught.value.tensor, caught.value.rank, caught.value.ranges) == ("head", 1, "[0:3]")
    alike = plan_reshard(saved, assign_to_all_holders(saved), new_without_head(), same_bytes=lambda a, b, box: True)
    assert [read.source.rank for plan in alike[2] for read in plan.reads] == [0]


def new_without_head() -> Layout:
    builder = LayoutBuilder(3)
    builder.add("w", "F32", (4, 4), {0: [full_box((4, 4))]})
    builder.add_local("rng", "U8", (8,), 2)
    return builder.build()


def test_a_rank_reads_few_pieces_of_a_large_job() -> None:
    shape = TransformerShape(layers=8, hidden=512, heads=16, vocab=1024, sequence=128)
    old = megatron_layout(shape, ParallelDescription.parse("tp=4,pp=4,dp=16,zero=1"), vocabulary_multiple=8)
    new = megatron_layout(shape, ParallelDescription.parse("tp=8,pp=2,dp=4,zero=1"), vocabulary_multiple=8)
    plans = plan_reshard(old, assign_deduplicated(old), new)
    assert all(
        sum(plan.request.nbytes for plan in rank_plans) == new.bytes_of(rank) for rank, rank_plans in plans.items()
    )
    assert np.mean([len(plan.reads) for rank_plans in plans.values() for plan in rank_plans]) < 8
