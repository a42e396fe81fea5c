"""A shard is a valid safetensors file, our parser round-trips it, and corruption is reported."""

from __future__ import annotations

import json
import random
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from safetensors import safe_open

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.serialization import header as header_module
from baftd.checkpoint.serialization.header import (
    MAX_HEADER,
    ShardHeader,
    ShardLayout,
    header_length,
    parse_shard_header,
    plan_shard,
)
from baftd.checkpoint.serialization.shard import AUX_STATE_KEY, TensorEntry
from baftd.errors import FormatError, UsageError
from tests.support.entries import entry_lists

TOKEN = FencingToken(7, "0123456789abcdef" * 2)


def serialize(layout: ShardLayout, aux_state: bytes, *, step: int = 5, updates: int = 4, seed: int = 1) -> bytes:
    """Return a serialized shard with random tensor data."""
    header = layout.render_header(TOKEN, step=step, updates=updates, aux_length=len(aux_state))
    shard = bytearray(layout.total_length(len(aux_state)))
    shard[: len(header)] = header
    rng = random.Random(seed)
    for placement in layout.placements:
        shard[placement.offset : placement.offset + placement.nbytes] = rng.randbytes(placement.nbytes)
    shard[layout.aux_offset :] = aux_state
    return bytes(shard)


def planned(*entries: TensorEntry, aux_capacity: int = 1 << 20) -> ShardLayout:
    return plan_shard(entries, aux_capacity, job="gpt", rank=1, world=4)


WEIGHT = TensorEntry("w", "F32", (4, 2), 32)
SHARD = TensorEntry("s", "BF16", (2, 3), 12, "volatile", (4, 3), ((2, 4), (0, 3)), ("tied", "tied.too"))
ODD = TensorEntry("c", "C64", (2,), 16, strides=(1,))


@settings(max_examples=150, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    entries=entry_lists(),
    aux_state=st.binary(max_size=3000),
    aux_capacity=st.integers(3000, 1 << 40),
    numbers=st.tuples(st.integers(0, 2**60), st.integers(0, 2**60)),
)
def test_library_and_parser_read_what_was_written(
    tmp_path: Path, entries: list[TensorEntry], aux_state: bytes, aux_capacity: int, numbers: tuple[int, int]
) -> None:
    layout = plan_shard(entries, aux_capacity, job="gpt", rank=3, world=9)
    step, updates = numbers
    shard = serialize(layout, aux_state, step=step, updates=updates)
    path = tmp_path / "shard.safetensors"
    path.write_bytes(shard)
    with safe_open(str(path), framework="np") as file:
        metadata = file.metadata()
        assert set(file.keys()) == {p.stored_name for p in layout.placements} | {p.name for p in layout.pads} | {
            AUX_STATE_KEY
        }
        assert file.get_tensor(AUX_STATE_KEY).tobytes() == aux_state
        for placement in layout.placements:
            tensor = file.get_slice(placement.stored_name)
            assert tuple(tensor.get_shape()) == placement.entry.stored_shape
            assert tensor.get_dtype() == placement.entry.stored_dtype
            if placement.entry.stored_dtype in ("U8", "I64", "F32", "BOOL"):
                read = file.get_tensor(placement.stored_name).tobytes()
                assert read == shard[placement.offset : placement.offset + placement.nbytes]
    assert (metadata["baft.step"], metadata["baft.updates"]) == (str(step), str(updates))

    parsed = parse_shard_header(shard)
    same_index = [replace(p, index=q.index) for p, q in zip(layout.placements, parsed.placements, strict=True)]
    assert parsed.placements == tuple(same_index)
    assert parsed.pads == layout.pads
    assert parsed.tree_digest == layout.tree_digest
    assert (parsed.token, parsed.step, parsed.updates) == (TOKEN, step, updates)
    assert (parsed.job, parsed.rank, parsed.world) == ("gpt", 3, 9)
    assert (parsed.aux_offset, parsed.aux_length, parsed.length) == (layout.aux_offset, len(aux_state), len(shard))
    assert parsed.all_chunks() == layout.chunks(len(aux_state))
    assert sorted(parsed.entries, key=repr) == sorted(entries, key=repr)


def test_torch_reads_the_file(tmp_path: Path) -> None:
    torch_file = pytest.importorskip("safetensors.torch", reason="PyTorch is not installed")
    layout = planned(WEIGHT, SHARD, TensorEntry("h", "F8_E4M3", (3,), 3), TensorEntry("scalar", "I64", (), 8))
    path = tmp_path / "x.safetensors"
    path.write_bytes(serialize(layout, b"tree"))
    tensors = torch_file.load_file(path)
    assert tensors["w"].shape == (4, 2)
    assert str(tensors["s"].dtype) == "torch.bfloat16"
    assert str(tensors["h"].dtype) == "torch.float8_e4m3fn"
    assert tensors["scalar"].shape == ()
    assert bytes(tensors[AUX_STATE_KEY].tolist()) == b"tree"


def test_only_the_start_of_the_header_changes_between_steps() -> None:
    layout = planned(WEIGHT, SHARD)
    first = layout.render_header(TOKEN, step=1, updates=1, aux_length=0)
    last = layout.render_header(
        FencingToken(2**40, "f" * 32), step=10**15, updates=10**15, aux_length=layout.aux_capacity
    )
    assert len(first) == len(last) == layout.data_offset
    assert layout.data_offset % 4096 == 0
    changed = [at for at, (a, b) in enumerate(zip(first, last, strict=True)) if a != b]
    assert max(changed) < 512
    assert parse_shard_header(last).aux_length == layout.aux_capacity


def test_ranks_with_the_same_entries_have_headers_of_one_length() -> None:
    # With this many name lengths, some header would cross a page if rank, world or capacity affected its size.
    for length in range(220):
        entries = [TensorEntry(f"{i}.{'x' * length}", "F32", (2, 3), 24) for i in range(10, 30)]
        layouts = [
            plan_shard(entries, aux_capacity, job="job", rank=rank, world=world)
            for rank, world, aux_capacity in ((0, 1, 0), (10, 100_000, 1 << 30), (99_999, 1 << 20, 3 << 40))
        ]
        assert len({shard.tree_digest for shard in layouts}) == 1
        assert len({(shard.data_offset, shard.aux_offset) for shard in layouts}) == 1, length
        header = layouts[-1].render_header(TOKEN, step=1, updates=1, aux_length=0)
        parsed = parse_shard_header(header)
        assert (parsed.rank, parsed.world, len(header)) == (99_999, 1 << 20, layouts[-1].data_offset)


def test_rendering_is_fast() -> None:
    entries = [TensorEntry(f"optim.0.layers.{i}.attention.weight.exp_avg", "F32", (4, 4), 64) for i in range(1000)]
    layout = plan_shard(entries, 1 << 20, job="gpt", rank=0, world=1)
    times = []
    for step in range(300):
        begin = time.thread_time()
        layout.render_header(TOKEN, step=step, updates=step, aux_length=step)
        times.append(time.thread_time() - begin)
    assert median(times) < 100e-6  # 8 us on an idle machine


def test_numbers_out_of_range_are_refused() -> None:
    layout = planned(WEIGHT, aux_capacity=100)
    with pytest.raises(UsageError, match="101 bytes, but only 100 bytes are reserved"):
        layout.render_header(TOKEN, step=0, updates=0, aux_length=101)
    with pytest.raises(UsageError, match="out of range"):
        layout.render_header(TOKEN, step=10**30, updates=0, aux_length=0)
    with pytest.raises(UsageError, match="rank 4 of 4"):
        plan_shard([WEIGHT], 0, job="gpt", rank=4, world=4)
    with pytest.raises(UsageError, match="job name"):
        plan_shard([WEIGHT], 0, job="../x", rank=0, world=1)
    with pytest.raises(UsageError, match=r"auxiliary state capacity of .* is out of range"):
        plan_shard([WEIGHT], -1, job="gpt", rank=0, world=1)


def test_a_header_above_the_safetensors_limit_is_refused_with_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    assert MAX_HEADER == 100_000_000
    monkeypatch.setattr(header_module, "MAX_HEADER", 1_000_000)
    entries = [TensorEntry(f"{'n' * 1000}{i}", "F32", (1,), 4) for i in range(1000)]
    with pytest.raises(UsageError, match=r"1000 tensors of rank 0 need a header of 1 MB; .* at most 1 MB"):
        plan_shard(entries, 0, job="gpt", rank=0, world=1)
    plan_shard(entries[:900], 0, job="gpt", rank=0, world=1)


def test_a_percent_sign_in_the_length_prefix_is_not_a_placeholder() -> None:
    # 0x25 is '%': a header of that length must not be taken for a placeholder.
    entries = [TensorEntry(f"%s%d{'x' * 900}{i:04}", "F32", (1,), 4) for i in range(2530)]
    layout = plan_shard(entries, 0, job="j", rank=0, world=1)
    header = layout.render_header(TOKEN, step=1, updates=1, aux_length=0)
    assert b"%" in header[:8]
    assert header_length(header[:8]) == layout.data_offset == len(header)
    assert len(parse_shard_header(header).entries) == len(entries)


# ------------------------------------------------------------------------------------------------ damage


def with_changed_header(shard: bytes, change: object) -> bytes:
    """Return the shard with `change` applied to its JSON header, which is padded again."""
    parsed = parse_shard_header(shard)
    root = json.loads(shard[8 : parsed.data_offset])
    change(root)  # type: ignore[operator]
    text = json.dumps(root, separators=(",", ":")).encode()
    size = -(-(len(text) + 8) // 4096) * 4096
    return (size - 8).to_bytes(8, "little") + text.ljust(size - 8) + shard[parsed.data_offset :]


def at(*path: str, value: object = None, delete: bool = False) -> object:
    def change(root: dict[str, object]) -> None:
        for key in path[:-1]:
            root = root[key]  # type: ignore[assignment]
        if delete:
            del root[path[-1]]
        else:
            root[path[-1]] = value

    return change


def in_table(change: object) -> object:
    def outer(root: dict[str, dict[str, str]]) -> None:
        table = json.loads(root["__metadata__"]["baft.entries"])
        change(table)  # type: ignore[operator]
        root["__metadata__"]["baft.entries"] = json.dumps(table)

    return outer


META = "__metadata__"
DAMAGE = [
    (at(META, delete=True), "__metadata__"),
    (at(META, value={"a": 1}), "__metadata__"),
    (at(META, "baft.format", value="2"), "baft.format: unsupported version '2'"),
    (at(META, "baft.format", delete=True), "baft.format: unsupported version None"),
    (at(META, "baft.job", value="a/b"), "job name"),
    (at(META, "baft.job", delete=True), "baft.job: is missing"),
    (at(META, "baft.rank", value="4"), "baft.rank"),
    (at(META, "baft.rank", value="-1"), "baft.rank"),
    (at(META, "baft.world", value="x"), "baft.world"),
    (at(META, "baft.world", value="9" * 30), "baft.world"),
    (at(META, "baft.epoch", value="0"), "invalid fencing epoch: expected at least 1, got 0"),
    (at(META, "baft.incarnation", value="xyz"), "invalid attempt ID"),
    (at(META, "baft.step", value="1e3"), "baft.step"),
    (at(META, "baft.step", value="\u0661"), "baft.step"),
    (at(META, "baft.updates", delete=True), "baft.updates"),
    (at(META, "baft.entries", value="["), "baft.entries is not JSON"),
    (at(META, "baft.entries", value="[]"), "baft.entries: is not a JSON object"),
    (at(META, "baft.entries", value='{"a":{},"a":{}}'), "duplicate key 'a'"),
    (at("w", value=5), "w: is not an object"),
    (at("w", "dtype", value="F33"), "w: dtype"),
    (at("w", "dtype", value="F64"), "w: F64"),
    (at("w", "shape", value=[3, 2]), "w: F32"),
    (at("w", "shape", value=[-4, -2]), "shape: is not a list of sizes"),
    (at("w", "shape", value=[4.0, 2]), "shape: is not a list of sizes"),
    (at("w", "shape", value=[True, 8]), "shape: is not a list of sizes"),
    (at("w", "shape", value=8), "shape: is not a list of sizes"),
    (at("w", "data_offsets", value=[16, 47]), "w: "),
    (at("w", "data_offsets", value=[16, 48, 50]), "w: data_offsets"),
    (at("w", "data_offsets", value=[48, 16]), "w: data_offsets"),
    (at("w", "data_offsets", value=[0, 32]), "begins at 0"),
    (at("w", "data_offsets", value=[17, 49]), "begins at 17"),
    (at("w", delete=True), "begins at 48"),
    (at("x", value={"dtype": "U8", "shape": [0], "data_offsets": [0, 0], "more": 1}), "x: is not an object"),
    (at(AUX_STATE_KEY, delete=True), AUX_STATE_KEY),
    (at(AUX_STATE_KEY, "shape", value=[2, 2]), AUX_STATE_KEY),
    (at(AUX_STATE_KEY, "dtype", value="I8"), AUX_STATE_KEY),
    (at("tail", value={"dtype": "U8", "shape": [4], "data_offsets": [64, 68]}), "not the last tensor"),
    (at(".pad.9", value={"dtype": "U8", "shape": [0], "data_offsets": [60, 60]}), ".pad."),
    (in_table(at("nobody", value={})), "'nobody' is not in the file"),
    (in_table(at("s", value=[])), "s: is not an object"),
    (in_table(at("s", "color", value=1)), "keys among"),
    (in_table(at("s", "kind", value="solid")), "kind"),
    (in_table(at("s", "kind", value=3)), "kind is not a string"),
    (in_table(at("s", "name", value="other")), "names"),
    (in_table(at("s", "aliases", value="tied")), "aliases"),
    (in_table(at("s", "aliases", value=["w"])), "registered twice"),
    (in_table(at("s", "ranges", value=[[2, 4, 5], [0, 3]])), "ranges"),
    (in_table(at("s", "ranges", value=3)), "ranges"),
    (in_table(at("s", "ranges", value=[[2, 4], [1, 3]])), "select a part"),
    (in_table(at("s", "global_shape", delete=True)), "must be given together"),
    (in_table(at("s", "global_shape", value=[3, 3])), "is outside of"),
    (in_table(at("c", "dtype", value="C128 ")), "dtype"),
    (in_table(at("c", "dtype", delete=True)), "is stored as"),
    (in_table(at("c", "shape", value=[3])), "is at offset"),
    (in_table(at("c", "strides", value=[2])), "strides"),
]


@pytest.mark.parametrize(("change", "message"), DAMAGE, ids=[str(i) for i in range(len(DAMAGE))])
def test_every_damaged_field_is_named(change: object, message: str) -> None:
    shard = serialize(planned(WEIGHT, SHARD, ODD), b"tree")
    assert parse_shard_header(shard).job == "gpt"
    with pytest.raises(FormatError, match=r"^shard header: ") as caught:
        parse_shard_header(with_changed_header(shard, change))
    assert message in str(caught.value)


def test_tensors_at_unexpected_offsets_are_refused() -> None:
    def swap(root: dict[str, dict[str, object]]) -> None:
        root["a"]["data_offsets"], root["b"]["data_offsets"] = root["b"]["data_offsets"], root["a"]["data_offsets"]

    shard = serialize(planned(TensorEntry("a", "F32", (2,), 8), TensorEntry("b", "F32", (2,), 8)), b"")
    with pytest.raises(FormatError, match=r"is at offset \d+, expected \d+"):
        parse_shard_header(with_changed_header(shard, swap))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "is truncated after 0 bytes"),
        (b"1234567", "is truncated after 7 bytes"),
        (bytes(8), "length: 0 is not between"),
        ((2**63).to_bytes(8, "little"), "is not between"),
        ((MAX_HEADER + 1).to_bytes(8, "little"), "is not between"),
        ((4000).to_bytes(8, "little"), "not a multiple of 4096"),
        ((4088).to_bytes(8, "little") + b"{}", "only 10 are available"),
        ((4088).to_bytes(8, "little") + b"{".ljust(4088), "not JSON"),
        ((4088).to_bytes(8, "little") + b"[" * 4088, "not JSON"),
        ((4088).to_bytes(8, "little") + b"\xff" * 4088, "not JSON"),
        ((4088).to_bytes(8, "little") + b"{}".ljust(4088, b"\0"), "not JSON"),
        ((4088).to_bytes(8, "little") + b"7".ljust(4088), "not a JSON object"),
        ((4088).to_bytes(8, "little") + b'{"a":1,"a":2}'.ljust(4088), "duplicate key 'a'"),
    ],
)
def test_truncated_and_malformed_headers_are_refused(data: bytes, message: str) -> None:
    with pytest.raises(FormatError) as caught:
        parse_shard_header(data)
    assert message in str(caught.value)


@settings(max_examples=300, deadline=None)
@given(where=st.integers(0, 2**20), bit=st.integers(0, 7))
def test_a_header_with_a_flipped_bit_parses_or_raises_a_format_error(where: int, bit: int) -> None:
    shard = bytearray(serialize(planned(WEIGHT, SHARD, ODD), b"tree"))
    shard[where % parse_shard_header(shard).data_offset] ^= 1 << bit
    try:
        parsed = parse_shard_header(bytes(shard))
    except FormatError:
        return
    assert isinstance(parsed, ShardHeader)  # only the digests detect a changed letter or digit


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=200))
def test_garbage_raises_a_format_error(data: bytes) -> None:
    padded = (4088).to_bytes(8, "little") + data.ljust(4088)
    for candidate in (data, padded):
        with pytest.raises(FormatError):
            parse_shard_header(candidate)


def test_a_strided_array_is_reconstructed_from_the_shard_alone(tmp_path: Path) -> None:
    values = np.arange(6, dtype=np.float32).reshape(2, 3).T  # strides (1, 3)
    source = TensorEntry("t", "F32", (3, 2), 24, strides=(1, 3))
    layout = planned(source)
    shard = bytearray(serialize(layout, b""))
    (placement,) = layout.placements
    shard[placement.offset : placement.offset + 24] = values.T.tobytes()
    parsed = parse_shard_header(bytes(shard))
    (found,) = parsed.placements
    assert found.entry == source
    raw = np.frombuffer(shard, np.float32, count=6, offset=found.offset)
    assert found.entry.strides is not None
    again = np.lib.stride_tricks.as_strided(raw, found.entry.shape, [4 * stride for stride in found.entry.strides])
    assert (again == values).all()
