"""Read a job's parallel configuration from a real MindSpore."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

mindspore = pytest.importorskip("mindspore")
from mindspore import nn  # noqa: E402
from mindspore.parallel.auto_parallel import AutoParallel  # noqa: E402

from baft_mindspore._layout.layout import is_local  # noqa: E402
from baft_mindspore._layout.parallel import ParallelConfig, chunks_of, parallel_of  # noqa: E402
from baft_mindspore._state.parameters import find_parameters  # noqa: E402


class Blocks(nn.Cell):  # type: ignore[misc]
    """Layers on pipeline stages, with a moving average between them."""

    def __init__(self, stages: tuple[int, ...]) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(2)
        self.layers = nn.CellList([nn.Dense(2, 2) for _ in stages])
        for layer, stage in zip(self.layers, stages, strict=True):
            layer.pipeline_stage = stage


@pytest.fixture(autouse=True)
def context() -> Iterator[None]:
    yield
    mindspore.reset_auto_parallel_context()


def test_a_network_of_one_rank() -> None:
    assert parallel_of(Blocks((0, 0))) == ParallelConfig()


def test_the_context_and_the_pipeline_cell() -> None:
    mindspore.set_auto_parallel_context(
        parallel_mode="semi_auto_parallel",
        pipeline_stages=2,
        pipeline_config={"pipeline_interleave": True, "pipeline_scheduler": "gpipe"},
        enable_parallel_optimizer=True,
    )
    network = nn.WithLossCell(nn.PipelineCell(nn.MicroBatchInterleaved(Blocks((0, 1, 0, 1)), 2), 4), nn.MSELoss())
    expected = ParallelConfig(
        "semi_auto_parallel", 2, "gpipe", interleave=True, micro=4, chunks=2, optimizer_shared=True
    )
    assert parallel_of(network) == expected


def test_a_sequence_in_pieces() -> None:
    """MindFormers wraps the network in a cell of this name."""

    class SequenceSplit(nn.Cell):  # type: ignore[misc]
        def __init__(self, network: Any, split_num: int) -> None:
            super().__init__()
            self.network, self.split_num = network, split_num

    mindspore.set_auto_parallel_context(parallel_mode="semi_auto_parallel", pipeline_stages=2)
    found = parallel_of(nn.PipelineCell(SequenceSplit(Blocks((0, 1)), 4), 8))
    assert (found.micro, found.pieces, found.chunks) == (8, 4, 1)


def test_auto_parallel_counts_before_the_context(monkeypatch: pytest.MonkeyPatch) -> None:
    """MindSpore sets the context by it only while it compiles."""
    network = AutoParallel(nn.PipelineCell(Blocks((0, 1)), 4), parallel_mode="semi_auto")
    network.pipeline(2, interleave=True, scheduler="zero_bubble_v")
    assert parallel_of(network) == ParallelConfig(), "a job of one rank"
    monkeypatch.setattr(network, "_device_num", 4)
    found = parallel_of(nn.WithLossCell(network, nn.MSELoss()))
    assert found == ParallelConfig("semi_auto_parallel", 2, "zero_bubble_v", interleave=True, micro=4)


@pytest.mark.parametrize(
    ("numbers", "chunks"),
    [((), 1), ((0, 0, 1, 1), 1), ((0, 0, 1, 1, 0, 1), 2), ((1, 0, 0, 1, 1), 1), ((2, 0, 1, 2, 0, 1, 2), 2)],
)
def test_stages_of_a_rank(numbers: tuple[int, ...], chunks: int) -> None:
    assert chunks_of(numbers) == chunks


@pytest.mark.parametrize("make", [nn.Adam, nn.AdamWeightDecay, lambda weights: nn.Momentum(weights, 0.1, 0.9)])
def test_what_an_optimizer_updates(make: Any) -> None:
    """All that it keeps, all that it trains, and no moving average."""
    network = Blocks((0,))
    optimizer = make(network.trainable_params())
    everything = {parameter.name for parameter in nn.TrainOneStepCell(network, optimizer).get_parameters()}
    updated = {one.name for one in find_parameters(None, [optimizer]) if one.updated}
    assert everything - updated == {"norm.moving_mean", "norm.moving_variance"}
    assert {"global_step", "layers.0.weight"} < updated < everything


def test_which_parameters_a_rank_holds() -> None:
    weight = Blocks((0,)).layers[0].weight
    cut = ParallelConfig("semi_auto_parallel", 2)
    assert is_local(weight, ParallelConfig(), graph=True)
    assert is_local(weight, cut, graph=False)
    assert not is_local(weight, cut, graph=True), "of another stage: never compiled here"
    weight.sliced = True
    assert is_local(weight, cut, graph=True)
    weight.param_info.is_pipeline_shared_param = True
    assert not is_local(weight, cut, graph=True)
