"""Test reading and verifying tensor ranges from the shards of all ranks, in any memory order."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baft_client.adapter.loading import load_resharded
from baft_client.engine.base import CopyEngine
from baft_client.engine.factory import load_engine
from baft_client.restore.checkpoint_reader import SavedShards, split_aux_state
from baft_client.source import Source
from baftd.checkpoint.planning.reshard import ReadPlan, ReadRequest, SavedTensor, plan_reads, read_geometry
from baftd.checkpoint.serialization.shard import CHUNK, TensorEntry
from baftd.errors import FormatError, LayoutError, ModelMismatch, UsageError, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET
from tests.checkpoint.reshard_cases import Held, Tensor, entry_of, layouts, shapes, tensor_of, wanted_of
from tests.client.slot_files import SavedSlot, write_slot

ENGINES = ("native", "python")


@pytest.fixture(params=ENGINES)
def engine(request: pytest.FixtureRequest) -> Iterator[CopyEngine]:
    made = load_engine(None, prefer=request.param)
    yield made
    made.stop()


@pytest.fixture(scope="module")
def python_engine() -> Iterator[CopyEngine]:
    made = load_engine(None, prefer="python")
    yield made
    made.stop()


def opened(slots: list[SavedSlot], engine: CopyEngine, **options: Any) -> SavedShards:
    options = {"job": "job", "world": len(slots), "step": 7, **options}
    return SavedShards([slot.rank_shard for slot in slots], engine, **options)


def whole(tensor: Tensor, *ranges: tuple[int, int], **more: Any) -> tuple[TensorEntry, bytes]:
    """A part of a tensor as it is saved."""
    return entry_of(tensor, Held(ranges, len(ranges) != len(tensor.shape), **more))


def want(tensor: Tensor, *box: tuple[int, int]) -> ReadRequest:
    return ReadRequest(tensor.name, tensor.dtype, tensor.shape, box, tensor.itemsize)


def contents(shards: SavedShards, fill: ReadPlan) -> bytes:
    out = np.full(fill.request.nbytes, 0xEE, dtype=np.uint8)
    shards.read(fill, int(out.ctypes.data))
    return out.tobytes()


# ---------------------------------------------------------------------------------------------- reading


@st.composite
def cases(draw: st.DrawFn) -> tuple[Tensor, dict[int, list[Held]], list[Held]]:
    dtype = draw(st.sampled_from(["U8", "BF16", "X3", "F32", "F64", "C128"]))
    tensor = tensor_of("t", dtype, draw(shapes), draw(st.integers(0, 99)))
    world = draw(st.integers(1, 3))
    after: dict[int, list[Held]] = draw(layouts(tensor.shape, 2))
    return tensor, draw(layouts(tensor.shape, world)), [one for held in after.values() for one in held]


@given(cases())
@settings(max_examples=25, deadline=None)
def test_all_ranges_of_any_layout_are_read(
    tmp_path_factory: pytest.TempPathFactory, python_engine: CopyEngine, case: tuple[Tensor, dict[int, list[Held]], Any]
) -> None:
    tensor, before, after = case
    directory = tmp_path_factory.mktemp("images")
    slots = [write_slot(directory, r, len(before), [entry_of(tensor, h) for h in held]) for r, held in before.items()]
    with opened(slots, python_engine) as shards:
        wanted = wanted_of(tensor, after)
        for fill in plan_reads(shards.saved(), wanted, rank=0):
            assert contents(shards, fill) == tensor.cut(fill.request.box).tobytes()
            # Into memory in another order: the transposed view of a buffer.
            shape = tuple(stop - start for start, stop in fill.request.box)
            turned = np.zeros(shape[::-1], dtype=np.dtype((np.void, tensor.itemsize))).T
            shards.read_array(fill, turned)
            assert turned.tobytes() == tensor.cut(fill.request.box).tobytes()
        assert shards.bytes_read == 2 * sum(one.nbytes for one in wanted)
    for slot in slots:
        slot.path.unlink()


ROWS, COLUMNS = 3000, 1500
"""Of F32: 18 MB, 4.3 chunks."""


@pytest.fixture(scope="module")
def large() -> Tensor:
    return tensor_of("big", "F32", (ROWS, COLUMNS), 5)


@pytest.fixture
def halves(large: Tensor, tmp_path: Path) -> list[SavedSlot]:
    """Two ranks, each with half of the columns."""
    cuts = ((0, 750), (750, COLUMNS))
    return [write_slot(tmp_path, rank, 2, [whole(large, (0, ROWS), cut)]) for rank, cut in enumerate(cuts)]


def test_large_parts_are_read_whole_and_in_pieces(large: Tensor, halves: list[SavedSlot], engine: CopyEngine) -> None:
    with opened(halves, engine) as shards:
        boxes = [((0, ROWS), (0, COLUMNS)), ((100, 2900), (0, 750)), ((17, 2999), (3, 751)), ((5, 6), (750, COLUMNS))]
        for box in boxes:
            (fill,) = plan_reads(shards.saved(), [want(large, *box)])
            assert contents(shards, fill) == large.cut(box).tobytes()
        assert shards.bytes_read == sum(want(large, *box).nbytes for box in boxes)


def test_only_what_is_read_is_verified(large: Tensor, halves: list[SavedSlot], engine: CopyEngine) -> None:
    row = 750 * 4
    halves[0].damage("big", CHUNK + 5)
    bad = (CHUNK + 5) // row  # it begins in the chunk before
    free = [((0, bad), (0, 100)), ((2800, ROWS), (3, 750)), ((0, ROWS), (750, 900))]
    few = [((bad + 1, bad + 2), (0, 750)), ((0, ROWS), (100, 180))]  # less than an eighth of what they touch
    hurt = [((bad + 1, bad + 201), (0, 750)), ((0, ROWS), (0, 750)), ((bad, ROWS), (0, 750)), ((0, ROWS), (3, 110))]
    with opened(halves, engine) as shards:
        for fill in plan_reads(shards.saved(), [want(large, *box) for box in free + few]):
            assert contents(shards, fill) == large.cut(fill.request.box).tobytes()
        for fill in plan_reads(shards.saved(), [want(large, *box) for box in hurt]):
            with pytest.raises(
                VerificationFailed, match=r"tensor 'big', saved by rank 0: .* does not match its digest"
            ):
                contents(shards, fill)
    with opened(halves, engine) as shards:
        # Two rows, and the damage in a chunk between them.
        (fill,) = plan_reads(shards.saved(), [want(large, (0, 2), (0, 5))])
        far = read_geometry(fill.reads[0], fill.request)._replace(source_strides=(2900 * row, 4))
        target = np.zeros((2, 5), dtype=np.uint32)
        shards.image(0).copy_region("big", far, target)
        assert target.tobytes() == large.data[[0, 2900], :5].tobytes()


def test_a_daemon_that_names_no_chunks_is_believed(large: Tensor, tmp_path: Path, engine: CopyEngine) -> None:
    slot = write_slot(tmp_path, 0, 1, [whole(large, (0, ROWS), (0, COLUMNS))], digests=False)
    box = ((1, 2000), (0, COLUMNS))
    with opened([slot], engine) as shards:
        (fill,) = plan_reads(shards.saved(), [want(large, *box)])
        assert contents(shards, fill) == large.cut(box).tobytes()
        one = SavedTensor(0, "big", shards.entries(0)["big"])
        assert shards.same_bytes(one, one)
        shards.image(0).verify_rest()


def test_plain_restores_go_on_after_a_partial_read(large: Tensor, halves: list[SavedSlot], engine: CopyEngine) -> None:
    with opened(halves, engine) as shards:
        (fill,) = plan_reads(shards.saved(), [want(large, (1500, 1501), (0, 10))])
        contents(shards, fill)
        image = shards.image(0)
        assert image.array("big").tobytes() == large.cut(((0, ROWS), (0, 750))).tobytes()
        image.verify_rest()


# ---------------------------------------------------------------------------------------------- what is equal


def test_equal_bytes_are_known_by_digests_or_compared(tmp_path: Path, engine: CopyEngine) -> None:
    a, b = tensor_of("a", "F32", (4, 6), 1), tensor_of("b", "F32", (4, 6), 2)
    slots = [
        write_slot(tmp_path, 0, 3, [whole(a, (0, 4), (0, 6)), whole(b, (0, 4), (0, 6))]),
        write_slot(tmp_path, 1, 3, [whole(a, (0, 4), (0, 6), order=(1, 0))]),
        write_slot(tmp_path, 2, 3, [whole(a, (2, 20))]),
    ]
    with opened(slots, engine) as shards:
        row, column, part = (SavedTensor(r, "a", shards.entries(r)["a"]) for r in range(3))
        other = SavedTensor(0, "b", shards.entries(0)["b"])
        everything = ((0, 4), (0, 6))
        assert shards.same_bytes(row, row)
        assert shards.same_bytes(row, column, everything)
        assert shards.same_bytes(row, part, ((1, 3), (0, 6)))
        assert not shards.same_bytes(row, other)
        assert not shards.same_bytes(row, other, everything)
        assert not shards.same_bytes(column, other, ((3, 4), (0, 6)))


def test_small_state_that_all_ranks_share() -> None:
    generator = np.arange(3)
    trees: dict[int, dict[str, object]] = {
        0: {"lr": 0.1, "names": ["a", "b"], "rng": generator, "only0": 1, "typed": 1},
        1: {"lr": 0.1, "names": ["a", "b"], "rng": generator + 1, "typed": 1.0},
    }
    assert split_aux_state(trees) == ({"lr": 0.1, "names": ["a", "b"]}, ("only0", "rng", "typed"))
    assert split_aux_state({3: {"x": 1}}) == ({"x": 1}, ())


def test_the_items_of_a_group_are_carried_separately() -> None:
    trees = {0: {"rng": 0, "extra": {"lr": 1, "seen": 0, "stage": 5}}, 1: {"rng": 1, "extra": {"lr": 1, "seen": 1}}}
    carried, lost = split_aux_state(trees, ("extra", "absent"))
    assert (carried, lost) == ({"extra": {"lr": 1}, "absent": {}}, ("rng", "extra.seen", "extra.stage"))
    carried, lost = split_aux_state(trees, ("extra",), allow_missing=True)
    assert (carried, lost) == ({"extra": {"lr": 1, "stage": 5}}, ("rng", "extra.seen"))


# ---------------------------------------------------------------------------------------------- refusals


def test_images_that_are_not_those_of_the_plan_are_refused(tmp_path: Path, python_engine: CopyEngine) -> None:
    tensor = tensor_of("t", "F32", (4,), 1)
    slots = [write_slot(tmp_path, rank, 3, [whole(tensor, (0, 4))]) for rank in range(3)]
    with opened(slots, python_engine) as shards:
        assert (shards.world, shards.step, shards.updates) == (3, 7, 7)
        assert shards.small(2) == {"rank": 2}
        with pytest.raises(KeyError):
            shards.image(3)
        (fill,) = plan_reads(shards.saved(), [want(tensor, (0, 4))])
        with pytest.raises(
            UsageError, match=r"\[0:4\] of tensor 't' has shape \(4,\) with 4-byte elements, but the array"
        ):
            shards.read_array(fill, np.zeros(4, dtype=np.float64))
        region = read_geometry(fill.reads[0], fill.request)
        with pytest.raises(UsageError, match="extends outside its 16 bytes"):
            shards.image(0).region("t", region._replace(source_offset=4), 4)
        with pytest.raises(UsageError, match="does not fit shape"):
            shards.image(0).copy_region("t", region, np.zeros(5, dtype=np.float32))
        with pytest.raises(ModelMismatch, match="of rank 0 holds no tensor 'u'"):
            shards.image(0).copy_region("u", region, np.zeros(4, dtype=np.float32))
    with pytest.raises(UsageError, match="restored"):
        shards.read_array(fill, np.zeros(4, dtype=np.float32))
    with pytest.raises(FormatError, match=r"expected 3 shards for step 7, got 2; missing: \[1\]"):
        SavedShards([slots[0].rank_shard, slots[2].rank_shard], python_engine, job="job", world=3, step=7)
    with pytest.raises(FormatError, match="holds step 7 of 3 ranks, not step 8 of 3"):
        opened(slots, python_engine, step=8)
    with pytest.raises(FormatError, match="not rank 0 of other"):
        opened(slots, python_engine, job="other")
    slots[1] = write_slot(tmp_path, 1, 3, [whole(tensor, (0, 4))])
    with slots[1].path.open("r+b") as file:
        file.seek(IMAGE_OFFSET + slots[1].plan.aux_offset + 8)
        file.write(b"\xff")
    with pytest.raises(VerificationFailed, match="the auxiliary state"):
        opened(slots, python_engine)


# ---------------------------------------------------------------------------------------------- differing replicas


@pytest.mark.parametrize("parts", [[(0, 8)], [(0, 3), (3, 8)]], ids=["same parts", "other parts"])
def test_differing_replicas_return_only_to_their_rank(
    tmp_path: Path, python_engine: CopyEngine, parts: list[tuple[int, int]]
) -> None:
    first, second = (tensor_of("momentum", "U8", (8,), seed) for seed in (1, 2))
    entry, data = whole(second, (0, 8))
    saved = [[whole(first, part) for part in parts], [(entry, data)]]
    target = np.zeros(8, np.uint8)
    sources = [Source(entry, target.ctypes.data, target, 1)]
    with opened([write_slot(tmp_path, rank, 2, each) for rank, each in enumerate(saved)], python_engine) as shards:
        with pytest.raises(LayoutError, match=r"'momentum'.* ranks 0 and 1 differ.*resume with the saved layout"):
            load_resharded(shards, sources, 1, world=3)
        assert not target.any()
        load_resharded(shards, sources, 1, world=2)
    assert target.tobytes() == data
