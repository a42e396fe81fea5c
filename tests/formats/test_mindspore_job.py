"""Test that strategies inferred from blocks match the original shardings and survive serialization."""

from __future__ import annotations

import pytest
from hypothesis import given, settings

from baftd.formats.mindspore_cuts import Cut, cuts_of_tensors
from baftd.formats.mindspore_job import JobCuts, cut_of_boxes, deduce_cuts
from baftd.formats.mindspore_strategy import parse_strategy, render_strategy
from tests.formats.builders import cuts
from tests.support.mindspore_samples import NAMES, sample


@settings(max_examples=150, deadline=None)
@given(cuts())
def test_every_regular_cut_is_found_again(cut: Cut) -> None:
    assert cut.shape is not None
    boxes = cut.boxes(tensor="w", rank=0)
    found = cut_of_boxes(cut.shape, boxes)
    # Fewer shards than replicas may begin again in the middle of a dimension of dev_matrix.
    assert found is not None or cut.shards not in (1, cut.replicas)
    assert found is None or found.boxes(tensor="w", rank=0) == boxes


def test_the_shortest_description_is_found() -> None:
    whole = ((0, 8), (0, 4))
    halves = [((4 * part, 4 * part + 4), (0, 4)) for part in (0, 1)]
    assert cut_of_boxes((8, 4), [whole] * 8) == Cut((8,), ((), ()), (8, 4))
    assert cut_of_boxes((8, 4), halves * 4) == Cut((4, 2), ((0,), ()), (8, 4))
    assert cut_of_boxes((8, 4), [half for half in halves for _ in range(4)]) == Cut((2, 4), ((1,), ()), (8, 4))
    assert cut_of_boxes((8, 4), [((row, row + 1), (0, 4)) for row in range(8)]) == Cut((8,), ((0,), ()), (8, 4))


def test_what_no_strategy_says_is_not_found() -> None:
    assert cut_of_boxes((5,), [((0, 3),), ((3, 5),)]) is None
    assert cut_of_boxes((4,), [((2, 4),), ((0, 2),)]) is None
    assert cut_of_boxes((4, 4), [((0, 2), (0, 2)), ((2, 4), (2, 4))]) is None


def test_stages_are_found() -> None:
    """Two stages of two ranks; a tied tensor is on both, one is held by a single rank, one is uneven."""
    rows = [((0, 2), (0, 3)), ((2, 4), (0, 3))]
    held = {
        "first": dict(enumerate(rows)),
        "last": {2: rows[0], 3: rows[1]},
        "tied": dict.fromkeys(range(4), ((0, 4),)),
        "alone": {1: ((0, 4),)},
        "uneven": {0: ((0, 1),), 1: ((1, 4),)},
    }
    shapes = {"first": (4, 3), "last": (4, 3), "tied": (4,), "alone": (4,), "uneven": (4,)}
    found = deduce_cuts(held, shapes, 4)
    assert [set(stage) for stage in found.stages] == [{"first", "tied"}, {"last", "tied"}]
    assert {rank: found.box(rank, "last") for rank in (2, 3)} == held["last"]
    assert len(deduce_cuts({"tied": held["tied"]}, shapes, 4).stages) == 1


@pytest.mark.parametrize("name", [name for name in NAMES if not name.endswith("json")])
def test_strategy_files_say_what_mindspore_wrote(name: str) -> None:
    job = sample(name)
    written = {rank: parse_strategy(data, job.sources[rank]) for rank, data in job.files.items()}
    devices = job.world // job.stages
    stages = [cuts_of_tensors(written[stage * devices].tensors.values()) for stage in range(job.stages)]
    cuts = JobCuts(job.world, tuple(stages))
    for rank, file in written.items():
        ours = parse_strategy(render_strategy(file.tensors.values(), rank // devices), "ours")
        assert (ours.tensors, ours.current_stage, ours.stages) == (file.tensors, file.current_stage, file.stages)
        again = parse_strategy(cuts.files()[rank], "ours").tensors
        by_hand = "adam_" if "manual" in name else "nothing"  # MindSpore says of its parameter alone how it is cut
        assert again.keys() == file.tensors.keys()
        assert {key: one for key, one in again.items() if not key.startswith(by_hand)} == {
            key: one for key, one in file.tensors.items() if not key.startswith(by_hand)
        }
