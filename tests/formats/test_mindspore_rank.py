"""Compare the shardings that one rank derives with the layout of the whole job."""

from __future__ import annotations

import json
from functools import cache
from typing import Any

import pytest

from baftd.checkpoint.sharding.layout import Layout
from baftd.errors import LayoutError
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_layout import layout_from_strategy_files
from baftd.formats.mindspore_rank import File, cuts_of_rank
from tests.formats.builders import local_shapes
from tests.formats.parameter_layouts import layout_from_parameter_layouts
from tests.support.mindspore_samples import FIRST, NAMES, Sample, first_sample, sample

MADE = [sample(name) for name in NAMES]
ALL = [*(first_sample(name) for name in FIRST), *MADE]
JOBS = pytest.mark.parametrize("job", ALL, ids=lambda job: job.name)


@cache
def layout_of(name: str, made: bool) -> Layout:
    job = sample(name) if made else first_sample(name)
    return layout_from_strategy_files(job.files, job.groups, job.world, job.stages, job.shapes, sources=job.sources)


def whole_job(job: Sample) -> Layout:
    return layout_of(job.name, job in MADE)


def same(cuts: dict[str, Cut], layout: Layout, rank: int, devices: int) -> int:
    """Compare each block with that of the whole job; how many there are."""
    for name, cut in cuts.items():
        tensor = layout.tensor(name)
        assert (cut.shape, (cut.box(rank % devices, tensor=name, rank=rank),)) == (tensor.shape, tensor.held[rank])
    return len(cuts)


def check_redundancy(cuts, redundancy, rank, devices):
    """Compare the ranks that hold the same slices as `rank` with MindSpore's `get_parameter_redundancy`."""
    first = rank - rank % devices
    for name, cut in cuts.items():
        boxes = cut.boxes(tensor=name, rank=first)
        replicas = {first + device for device, box in enumerate(boxes) if box == boxes[rank - first]}
        for group in redundancy.get(name, ()):
            assert rank not in group or set(group) == replicas, name


def of_file(job: Sample, rank: int, held: dict[str, tuple[int, ...]], **more: Any) -> dict[str, Cut]:
    groups = File(job.groups[rank], f"group {rank}") if rank in job.groups else None
    given = {"strategy": File(job.files[rank], job.sources[rank]), "groups": groups} | more
    return cuts_of_rank(held, rank, job.world, job.stages, **given)


@JOBS
def test_a_rank_finds_by_its_own_file_what_the_files_of_all_ranks_say(job: Sample) -> None:
    layout = whole_job(job)
    for rank in range(job.world):
        held = local_shapes(layout, rank)
        assert same(of_file(job, rank, held), layout, rank, job.world // job.stages) == len(held) > 0


@JOBS
def test_and_by_the_layouts_of_its_compiled_network(job: Sample) -> None:
    """An embedding cut by hand is the one thing that a rank cannot know by them; a tied one it knows on both stages."""
    layout = layout_from_parameter_layouts(job.layouts, None, job.world, job.stages)
    for rank in range(job.world):
        held = local_shapes(layout, rank)
        by_hand = {name for name in held if "manual" in job.name and name.endswith("net.embedding")}
        alone = of_file(job, rank, held, strategy=None, layouts=job.layouts[rank])
        assert alone.keys() == held.keys() - by_hand
        assert same(alone, layout, rank, job.world // job.stages)
        if job in MADE:  # of the others not all layouts are printed
            both = of_file(job, rank, held, layouts=job.layouts[rank])
            assert same(both, layout, rank, job.world // job.stages) == len(held)
        if job.redundancy:
            check_redundancy(alone, job.redundancy[rank], rank, job.world // job.stages)


@pytest.mark.parametrize("job", [job for job in ALL if job.merged is not None], ids=lambda job: job.name)
def test_the_merged_file_is_as_good(job: Sample) -> None:
    assert job.merged is not None
    layout = whole_job(job)
    for rank in range(job.world):
        held = local_shapes(layout, rank)
        found = of_file(job, rank, held, strategy=File(job.merged, "merged"))
        assert same(found, layout, rank, job.world // job.stages) == len(held)


def refused(job: Sample, rank: int, held: dict[str, tuple[int, ...]], **more: Any) -> LayoutError:
    with pytest.raises(LayoutError) as caught:
        of_file(job, rank, held, **more)
    return caught.value


def test_a_file_of_another_network() -> None:
    job = sample("dp2mp2")
    held = local_shapes(whole_job(job), 1)
    other = {name.replace("layers.0", "blocks.0"): shape for name, shape in held.items()}
    error = refused(job, 1, other)
    assert str(error).startswith(
        f"{job.sources[1]}: the file is from another network: rank 1 does not hold its 'adam_m.net.la"
    )
    assert " and 9 more" in str(error)
    json_job = sample("dp2mp2pp2_json")
    held = local_shapes(whole_job(json_job), 5)
    wider = {name: (*shape[:-1], 2 * shape[-1]) for name, shape in held.items()}
    error = refused(json_job, 5, wider)
    assert (error.rank, error.tensor) == (5, min(held))
    assert f"{json_job.sources[5]}: it does not match the local shapes of" in str(error)
    assert "on rank 5:" in str(error)
    assert "another network" in error.hint


def test_a_network_that_is_not_compiled_yet() -> None:
    job = sample("dp2mp2")
    error = refused(job, 0, job.shapes, layouts=job.layouts[0], strategy=None, groups=None)
    assert "parameter_layout_dict of rank 0: it does not match the local shapes" in str(error)
    assert "not compiled yet" in error.hint


def test_a_file_of_another_job_of_the_same_network() -> None:
    """`dp2mp2_opt_shard2` holds other parts, which the compiled network tells, or the group file."""
    job, other = sample("dp2mp2"), sample("dp2mp2_opt_shard2")
    held = local_shapes(whole_job(job), 3)
    stale = File(other.files[3], "old.ckpt")
    error = refused(job, 3, held, strategy=stale, layouts=job.layouts[3])
    assert (error.rank, error.tensor in held) == (3, True)
    assert str(error).startswith("old.ckpt: rank 3 holds [")
    assert "rank 1 is listed as a replica of rank 3" in str(refused(job, 3, held, strategy=stale))
    deeper, wider = sample("dp4pp2_opt_all"), sample("dp8_opt_shard4")
    assert "the file is for pipeline stage 1" in str(refused(deeper, 0, held, strategy=File(deeper.files[7], "f")))
    assert "sharded over 8 devices" in str(refused(job, 3, held, strategy=None, layouts=wider.layouts[3]))


def test_a_tensor_cut_within_fields_is_nobodys_part() -> None:
    layout = {
        "dev_matrix": [2], "tensor_map": [0, -1], "field": 4, "opt_weight_shard_size": 0, "opt_weight_shard_step": 0,
    }  # fmt: skip
    plain = layout | {"field": 0}
    data = json.dumps({"current_stage": 0, "parallel_layout_item": {"w": layout, "v": plain}}).encode()
    found = cuts_of_rank({"w": (4, 4), "v": (4, 4)}, 1, 2, 1, strategy=File(data, "f"))
    assert {name: cut.shape for name, cut in found.items()} == {"v": (8, 4)}
