"""The compact index gives what fully parsed headers give, and creates only the entries that a reader asks for."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baft_client.adapter.loading import load_resharded
from baft_client.engine.base import CopyEngine
from baft_client.engine.factory import load_engine
from baft_client.restore import shard_reader
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.source import Source
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.planning.reshard import Problem, ReadRequest, SavedSet, find_reads, plan_reads
from baftd.checkpoint.planning.shard_index import MAX_REPLICAS, ShardIndex
from baftd.checkpoint.serialization.header import parse_shard_header, plan_shard, read_aux_length
from baftd.checkpoint.serialization.outline import read_outline
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorEntry
from baftd.errors import FormatError, LayoutError, UsageError
from tests.checkpoint.reshard_cases import Held, entry_of, layouts, shapes, tensor_of, wanted_of
from tests.client.slot_files import write_slot

WORLD = 3 * MAX_REPLICAS


@pytest.fixture(scope="module")
def engine() -> Iterator[CopyEngine]:
    made = load_engine(None, prefer="python")
    yield made
    made.stop()


def render(entries: list[TensorEntry], rank: int = 0, aux_length: int = 9) -> bytes:
    layout = plan_shard(entries, aux_length, job="job", rank=rank, world=WORLD)
    return layout.render_header(FencingToken(1, "0" * 32), step=7, updates=6, aux_length=aux_length, saved_at=5)


def part(start: int, stop: int, seed: int = 1, name: str = "w") -> tuple[TensorEntry, bytes]:
    return entry_of(tensor_of(name, "U8", (WORLD,), seed), Held(((start, stop),), False))


def request(start: int, stop: int) -> list[ReadRequest]:
    return [ReadRequest("w", "U8", (WORLD,), ((start, stop),), 1)]


def open_shards(directory: Path, engine: CopyEngine, saved: list[list[tuple[TensorEntry, bytes]]], rank: int = 0):
    slots = [write_slot(directory, number, len(saved), entries).rank_shard for number, entries in enumerate(saved)]
    return SavedShards(slots, engine, job="job", world=len(saved), step=7, rank=rank)


@pytest.mark.parametrize("aux_length", [0, 9, CHUNK + 1])
def test_outline_and_index_equal_the_parsed_header(aux_length: int) -> None:
    entries = [
        TensorEntry("odd", "U8", (3,), 3, "volatile", aliases=("tied",)),
        TensorEntry("padded", "U8", (2 * CHUNK + 1,), 2 * CHUNK + 1),
        TensorEntry("empty", "F32", (0, 4), 0, global_shape=(3, 4), ranges=((3, 3), (0, 4))),
        TensorEntry("scalar", "F64", (), 8),
        TensorEntry("replicated scalar", "F64", (), 8, global_shape=(), ranges=()),
        TensorEntry("complex", "C64", (2, 3), 48, strides=(1, 2)),
        TensorEntry("größe", "BF16", (5,), 10, global_shape=(3, 4), ranges=((2, 7),)),
        TensorEntry("twice", "I32", (1, 4), 16, global_shape=(3, 4), ranges=((0, 1), (0, 4))),
        TensorEntry("twice", "I32", (1, 4), 16, global_shape=(3, 4), ranges=((2, 3), (0, 4))),
    ]
    header = render(entries, 3, aux_length)
    parsed = parse_shard_header(header)
    assert parsed.pads
    outline, rows = read_outline(header)
    shared = {name: value for name, value in vars(outline).items() if name != "chunk_count"}
    assert shared == {name: getattr(parsed, name) for name in shared}
    assert outline.chunk_count == len(parsed.all_chunks())
    assert read_aux_length(header) == aux_length
    index = ShardIndex()
    index.add(3, rows, b"".join(bytes([number]) * DIGEST_BYTES for number in range(outline.chunk_count)))
    tensors = [tensor for group in index.groups for tensor in group.tensors()]
    assert {tensor.stored_name: (tensor.entry, list(tensor.digests[::DIGEST_BYTES])) for tensor in tensors} == {
        place.stored_name: (place.entry, [place.first_chunk + number for number in range(place.chunk_count)])
        for place in parsed.placements
    }
    assert dict(index.distinct_entries()) == {place.stored_name: place.entry for place in parsed.placements}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b'"baft.format":"1"', b'"baft.format":"2"'),
        (b"small_state", b"small_other"),
        (b'"7"', b'"x"'),
        (b"[0,", b"[,,"),
    ],
)
def test_malformed_header_is_refused(old: bytes, new: bytes) -> None:
    header = render([part(0, 1)[0]])
    assert old in header
    with pytest.raises(FormatError, match="shard header"):
        read_outline(header.replace(old, new))


@given(st.data())
@settings(max_examples=100, deadline=None)
def test_plans_cover_what_those_of_all_entries_cover(data: st.DataObject) -> None:
    tensor = tensor_of("t", "F32", data.draw(shapes), 1)
    before = data.draw(layouts(tensor.shape, data.draw(st.integers(1, 4))))
    before.pop(data.draw(st.integers(1, 8)), None)  # which may leave a gap
    index = ShardIndex()
    entries = {}
    for rank, held in before.items():
        header = render([entry_of(tensor, each)[0] for each in held], rank)
        index.add(rank, read_outline(header)[1], b"")
        entries[rank] = [(place.stored_name, place.entry) for place in parse_shard_header(header).placements]
    indexed = SavedSet(None, str)
    indexed.add_groups(index.groups)
    wanted = wanted_of(tensor, [each for held in data.draw(layouts(tensor.shape, 3)).values() for each in held])
    assert find_reads(indexed, wanted, rank=0) == find_reads(SavedSet.of(entries), wanted, rank=0)


def test_only_the_shards_that_are_read_are_parsed(
    tmp_path: Path, engine: CopyEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = []

    def parse(header: bytes) -> object:
        parsed.append(found := parse_shard_header(header))
        return found

    monkeypatch.setattr(shard_reader, "parse_shard_header", parse)
    saved = [[part(rank, rank + 1), part(0, WORLD, name="replicated")] for rank in range(WORLD)]
    wanted = [part(10, 12), part(0, WORLD, name="replicated")]
    targets = [np.zeros(entry.nbytes, np.uint8) for entry, _ in wanted]
    sources = [Source(entry, array.ctypes.data, array, 1) for (entry, _), array in zip(wanted, targets, strict=True)]
    with open_shards(tmp_path, engine, saved, rank=5) as shards:
        load_resharded(shards, sources, 5)
        assert len(shards.saved().look_up("w", box=((10, 12),)).parts) == 2
        assert len(shards.saved().find("replicated").parts[0].holders) == MAX_REPLICAS
        assert len(shards.saved().holders("replicated")) == WORLD
    assert [array.tobytes() for array in targets] == [data for _, data in wanted]
    assert sorted(header.rank for header in parsed) == [5, 10, 11]


@pytest.mark.parametrize("is_local", [False, True])
def test_one_differing_replica_among_many_is_found(tmp_path: Path, engine: CopyEngine, is_local: bool) -> None:
    saved = [part(0, WORLD, seed=1 + (rank == WORLD - 2)) for rank in range(WORLD)]
    if is_local:
        saved = [(replace(entry, global_shape=None, ranges=None), data) for entry, data in saved]
    with (
        open_shards(tmp_path, engine, [[each] for each in saved]) as shards,
        pytest.raises(LayoutError, match="differ"),
    ):
        plan_reads(shards.saved(), request(3, 4))


def test_differently_cut_replicas_are_compared_within_the_box(tmp_path: Path, engine: CopyEngine) -> None:
    saved = [[part(0, 8)], [part(0, 4, seed=2), part(4, 8, seed=2)], [part(8, WORLD)]]
    with open_shards(tmp_path, engine, saved) as shards, pytest.raises(LayoutError, match="ranks 0 and 1 differ"):
        plan_reads(shards.saved(), request(5, 6))


def test_names_with_one_base_must_be_equal_outside_the_box_too(tmp_path: Path, engine: CopyEngine) -> None:
    saved = [[part(0, 8, name="a.w")], [part(8, WORLD, name="a.w")], [part(8, WORLD, name="b.w")]]
    with open_shards(tmp_path, engine, saved) as shards:
        found = shards.saved(base=lambda name: name[-1]).look_up("w", box=((9, 10),))
    assert isinstance(found, Problem)
    assert "ambiguous" in found.why


def test_other_shards_are_listed_once_and_only_on_demand(tmp_path: Path, engine: CopyEngine) -> None:
    slots = [write_slot(tmp_path, rank, 3, [part(rank, rank + 1)]).rank_shard for rank in range(3)]
    calls = []

    def own_shard() -> SavedShards:
        return SavedShards(slots[1:2], engine, job="job", world=3, step=7, list_all=lambda: calls.append(1) or slots)

    with own_shard() as shards:
        assert (shards.world, shards.step, shards.updates, shards.small(1)) == (3, 7, 7, {"rank": 1})
        assert shards.image(1).array("w").tobytes() == part(1, 2)[1]
    with pytest.raises(UsageError, match="closed"):
        shards.small(0)
    assert not calls
    with own_shard() as shards:
        assert shards.small(2) == {"rank": 2}
        assert shards.ranks == (0, 1, 2)
    assert calls == [1]
