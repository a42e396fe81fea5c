"""Test a rank's shard layout and pipeline schedule with plain values."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("mindspore")

from baft_client.snapshot.controller import ScheduleInfo
from baft_mindspore._layout.layout import RankLayout, rank_layout
from baft_mindspore._layout.parallel import ParallelConfig
from baft_mindspore._layout.schedule import profiled_idle_fraction, schedule_of
from baftd.checkpoint.sharding.layout import Layout
from baftd.daemon.scheduling.schedules import build_schedules
from baftd.errors import FormatError, LayoutError, UsageError
from baftd.formats.mindspore_layout import layout_from_strategy_files
from tests.formats.builders import TRACE_TEXT, local_shapes
from tests.formats.parameter_layouts import layout_from_parameter_layouts
from tests.support.mindspore_samples import DATA, NAMES, Sample, sample

SAMPLES = pytest.mark.parametrize("job", [sample(name) for name in NAMES], ids=lambda job: job.name)


def declared(job: Sample, layout: Layout, rank: int, **given: Any) -> RankLayout:
    parallel = ParallelConfig("semi_auto_parallel", job.stages)
    return rank_layout(local_shapes(layout, rank), rank, job.world, parallel, updated=(), **given)


@SAMPLES
def test_every_rank_declares_what_the_files_of_all_ranks_say(job: Sample) -> None:
    """PanGu's dimensions: data, model, pipeline and optimizer parallel, an embedding on first and last stage."""
    folder = DATA / job.name
    files = [folder / job.sources[rank] for rank in range(job.world)]
    layout = layout_from_strategy_files(job.files, job.groups, job.world, job.stages, job.shapes)
    for rank in range(job.world):
        found = declared(job, layout, rank, strategy=files)
        assert found.shards == {
            tensor.name: (tensor.shape, *tensor.held[rank]) for tensor in layout.tensors if rank in tensor.held
        }
        assert found.coordinates == {"pp": rank * job.stages // job.world, "device": rank % (job.world // job.stages)}
        assert found.stages == ((rank * job.stages // job.world,) if job.stages > 1 else ())
        assert found.cuts.keys() == found.shards.keys()
    merged = next(folder.glob("merged.*"), None)
    if merged is not None:
        assert declared(job, layout, job.world - 1, strategy=merged) == found


def test_a_tied_embedding_is_on_both_stages_by_the_compiled_network() -> None:
    job = sample("dp2mp2pp2_tied")
    layout = layout_from_parameter_layouts(job.layouts, None, job.world, job.stages)
    found = [declared(job, layout, rank, layouts=job.layouts[rank]).shards["net.embedding"] for rank in range(8)]
    assert found[:4] == found[4:]


def test_other_modes() -> None:
    shapes = {"a": (4, 2), "moment1.a": (4, 2), "norm.moving_mean": (4,), "scale": ()}
    updated = {"a", "moment1.a", "scale", "not here"}

    def found(mode: str, **more: Any) -> RankLayout:
        return rank_layout(shapes, 1, 2, ParallelConfig(mode, **more), updated=updated)

    equal = found("data_parallel")
    assert equal.shards == {"a": ((4, 2), ((0, 4), (0, 2))), "moment1.a": ((4, 2), ((0, 4), (0, 2))), "scale": ((), ())}
    assert {name: cut.boxes(tensor=name, rank=0) for name, cut in equal.cuts.items()} == {
        name: (box, box) for name, (_, box) in equal.shards.items()
    }
    assert (equal.stages, equal.coordinates) == ((), {"dp": 1})
    assert found("data_parallel", optimizer_shared=True).shards == {}
    for mode in ("stand_alone", "hybrid_parallel"):
        assert found(mode) == RankLayout()
    assert found("semi_auto_parallel").shards == {}, "nobody says anything: each is the rank's own"
    assert rank_layout(shapes, 0, 1, ParallelConfig("data_parallel"), updated=updated) == RankLayout()
    with pytest.raises(LayoutError, match="2 ranks cannot be divided into 3 equal pipeline stages"):
        found("semi_auto_parallel", stages=3)


def test_files_that_cannot_be_used(tmp_path: Path) -> None:
    semi = ParallelConfig("semi_auto_parallel")
    with pytest.raises(UsageError, match="3 strategy files were given for a job of 4 ranks in 1 pipeline stages"):
        rank_layout({}, 0, 4, semi, updated=(), strategy=[tmp_path] * 3)
    with pytest.raises(UsageError, match=r"no\.ckpt cannot be read: No such file"):
        rank_layout({}, 0, 4, semi, updated=(), strategy=tmp_path / "no.ckpt")
    (tmp_path / "empty.ckpt").touch()
    with pytest.raises(FormatError, match="the strategy file is empty"):
        rank_layout({}, 0, 4, semi, updated=(), strategy=tmp_path / "empty.ckpt")


@pytest.mark.parametrize(
    ("scheduler", "more", "name", "stages"),
    [
        ("1f1b", {"interleave": False, "chunks": 2}, "1F1B", 4),
        ("1f1b", {"chunks": 2}, "interleaved", 8),
        ("1f1b", {"chunks": 2, "micro": 9}, "UnevenInterleaved", 8),
        ("1f1b", {"chunks": 2, "micro": 3}, "interleaved", 8),
        ("gpipe", {}, "GPipe", 4),
        ("gpipe", {"chunks": 3}, "LoopedBFS", 12),
        ("seqpipe", {"pieces": 4}, "SeqPipe", 4),
        ("seqvpp", {"pieces": 2, "chunks": 2}, "SeqVPP", 8),
        ("seqsmartvpp", {"pieces": 2, "chunks": 2}, "SeqSmartVPP", 8),
        ("zero_bubble_v", {}, "DualPipeV", 8),
        ("zero_bubble_v", {"micro": 5}, "ZBV", 8),
    ],
)
def test_every_scheduler_makes_a_schedule_in_the_daemon(
    scheduler: str, more: dict[str, Any], name: str, stages: int
) -> None:
    parallel = ParallelConfig("semi_auto_parallel", 4, scheduler, **({"interleave": True, "micro": 8} | more))
    schedules = {rank: schedule_of(parallel, rank, 8, idle=0.25) for rank in range(8)}
    told = {rank: one for rank, one in schedules.items() if one is not None}
    assert len(told) == 8
    held = [stage for rank in range(0, 8, 2) for stage in told[rank].own]
    assert sorted(held) == list(range(stages))
    for rank, (schedule, problem) in build_schedules(told).items():
        assert (problem, told[rank].name, told[rank].idle, told[rank].place) == ("", name, 0.25, rank // 2)
        assert schedule is not None
        assert schedule.links.last, "no rank waits for ever"
        assert schedule.own(told[rank].place) == tuple(told[rank].own)
        assert schedule.micro == parallel.micro * parallel.pieces


def test_no_schedule() -> None:
    for parallel in (
        ParallelConfig(),
        ParallelConfig("semi_auto_parallel", 1, micro=4),
        ParallelConfig("semi_auto_parallel", 2),
    ):
        assert schedule_of(parallel, 0, 4) is None
    assert schedule_of(ParallelConfig("auto_parallel", 2, micro=4), 3, 4) == ScheduleInfo(
        name="1F1B", ranks=2, place=1, stages=2, own=[1], micro=4
    )


def test_the_profile_of_a_rank(tmp_path: Path) -> None:
    def profile(name: str, rank: int, text: str) -> Path:
        file = tmp_path / name / "ASCEND_PROFILER_OUTPUT" / "step_trace_time.csv"
        file.parent.mkdir(parents=True)
        file.write_text(text)
        (tmp_path / name / f"profiler_info_{rank}.json").touch()
        return file

    other = TRACE_TEXT.replace("250000.000,5", "100000.000,5").replace("400000.000,-", "60000.000,-")
    first, second = profile("a_ascend_ms", 0, TRACE_TEXT), profile("b_ascend_ms", 1, other)
    assert profiled_idle_fraction(first, 7) == profiled_idle_fraction(tmp_path, 0) == pytest.approx(0.25)
    assert profiled_idle_fraction(tmp_path, 1) == profiled_idle_fraction(second.parents[1], 1) == pytest.approx(0.1)
    with pytest.raises(UsageError, match="has no profile of rank 2"):
        profiled_idle_fraction(tmp_path, 2)
    with pytest.raises(UsageError, match="cannot be read"):
        profiled_idle_fraction(tmp_path / "no.csv", 0)
