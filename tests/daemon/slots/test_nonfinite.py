"""The daemon's bit-level search for non-finite values agrees with PyTorch."""

import itertools
import random
from types import SimpleNamespace

import numpy as np
import pytest
import xxhash

from baftd.daemon.slots.nonfinite import (
    SAMPLE_BYTES,
    Region,
    SampleScreen,
    StreamScanner,
    sample_regions,
    scan,
    suspect_regions,
)
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile
from baftd.storage.base import hasher
from baftd.system.threads import ThreadBudget

DTYPES = {
    "F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16", "F8_E5M2": "float8_e5m2",
    "F8_E4M3": "float8_e4m3fn",
}  # fmt: skip


@pytest.mark.parametrize("size", [1000, 300_000])
@pytest.mark.parametrize("tag", DTYPES)
def test_scan_agrees_with_torch(tmp_path, tag, size):
    torch = pytest.importorskip("torch")
    dtype = getattr(torch, DTYPES[tag])
    limits = torch.finfo(dtype)
    for value in (limits.max, limits.min, 0.0, float("nan"), -float("nan"), float("inf"), -float("inf")):
        values = torch.ones(size, dtype=torch.float64)
        values[-1] = value
        tensor = values.to(dtype)
        stored = tensor.double()[-1]
        (tmp_path / "slot").write_bytes(bytes(IMAGE_OFFSET) + tensor.view(torch.uint8).numpy().tobytes())
        with (tmp_path / "slot").open("rb") as file:
            found = scan(SimpleNamespace(fd=file.fileno()), [Region("w", tag, 0, tensor.nbytes)])
        last = Region("w", tag, tensor.nbytes - tensor.itemsize, tensor.itemsize)
        assert found == ({} if stored.isfinite() else {("w", "nan" if stored.isnan() else "inf"): last})


@pytest.mark.parametrize("tag", DTYPES)
def test_the_screen_passes_only_samples_without_findings(tmp_path, tag):
    torch = pytest.importorskip("torch")
    for value, position in itertools.product((1.0, float("nan"), -float("nan"), float("inf")), (0, 2, 3, 5, 9)):
        values = torch.ones(10, dtype=torch.float64)
        values[position] = value
        tensor = values.to(getattr(torch, DTYPES[tag]))
        size = tensor.itemsize
        samples = [Region("a", tag, 0, 3 * size), Region("b", tag, 5 * size, 5 * size)]
        (tmp_path / "slot").write_bytes(bytes(IMAGE_OFFSET) + tensor.view(torch.uint8).numpy().tobytes())
        with (tmp_path / "slot").open("rb") as file:
            slot = SimpleNamespace(fd=file.fileno())
            assert SampleScreen(samples).is_finite(slot) == (not scan(slot, samples))
            assert not SampleScreen([Region("truncated", tag, 9 * size, 2 * size)]).is_finite(slot)


@pytest.fixture(params=["native", "numpy"])
def implementation(request, monkeypatch):
    if request.param == "native" and not hasher.NATIVE:
        pytest.skip("baftd._digest was not built")
    monkeypatch.setattr(hasher, "NATIVE", request.param == "native")


def digest_chunk(scanner, shard, start, stop, cuts=()):
    found = scanner.hasher(start, stop - start)
    for begin, end in itertools.pairwise([start, *cuts, stop]):
        found.update(memoryview(shard)[begin:end])
    assert found.digest() == xxhash.xxh3_128_digest(shard[start:stop])


def passes(tag, data):
    scanner = StreamScanner([Region("w", tag, 0, data.nbytes)])
    digest_chunk(scanner, data.view(np.uint8), 0, data.nbytes)
    return not scanner.remaining()


@pytest.mark.usefixtures("implementation")
@pytest.mark.parametrize("tag", DTYPES)
def test_a_digest_passes_exactly_the_chunks_that_torch_finds_finite(tag):
    torch = pytest.importorskip("torch")
    dtype = getattr(torch, DTYPES[tag])
    size, rng = dtype.itemsize, np.random.default_rng(0)
    # Every sign and exponent, with the lowest and the highest mantissa.
    high = np.arange(1 << min(16, 8 * size), dtype=f"<u{size}") << np.dtype(f"<u{size}").type(max(0, 8 * size - 16))
    patterns = np.concatenate([high, ~high])
    is_finite = torch.from_numpy(patterns.view(np.uint8)).view(dtype).double().isfinite().numpy()
    finite, others = patterns[is_finite], patterns[~is_finite]
    assert passes(tag, finite)
    for length in (1, 3, 67, 16384 // size + 13):  # the vector loop, its remainder, and a second step
        for position in {*range(length)[:16], *range(length)[-24:]}:
            data = rng.choice(finite, length)
            assert passes(tag, data)
            data[position] = rng.choice(others)
            assert not passes(tag, data)
    assert not any(passes(tag, np.array([value])) for value in others)


@pytest.mark.usefixtures("implementation")
@pytest.mark.parametrize("seed", range(40))
def test_the_remaining_bytes_give_the_findings_of_a_full_scan(tmp_path, seed):
    rng = random.Random(seed)
    shard, regions, chunks, expected = bytearray(b"\xff" * 8), [], [(0, 8)], set()
    for index in range(8):
        tag = rng.choice(["F16", "F32", "F64"])
        values = np.ones(rng.randrange(30), DTYPES[tag])
        for position in rng.sample(range(len(values)), min(len(values), rng.randrange(3))):
            values[position] = rng.choice([np.nan, -np.nan, np.inf, -np.inf])
        expected |= {(str(index), kind) for kind, test in (("nan", np.isnan), ("inf", np.isinf)) if test(values).any()}
        regions.append(Region(str(index), tag, len(shard), values.nbytes))
        end, padding = len(shard) + values.nbytes, rng.randrange(1, 9)
        chunks += itertools.pairwise([*range(len(shard), end, 32), end, end + padding])
        shard += values.tobytes() + b"\xff" * padding  # Other bytes, which would be NaN.
    scanner = StreamScanner(regions)
    for start, stop in rng.choices(chunks, k=2 * len(chunks)):  # A retry repeats chunks, and an increment omits some.
        cuts = rng.sample(range(start + 1, stop), min(stop - start - 1, rng.randrange(2)))  # also within an element
        digest_chunk(scanner, shard, start, stop, cuts)
    (tmp_path / "slot").write_bytes(bytes(IMAGE_OFFSET) + shard)
    with (tmp_path / "slot").open("rb") as file:
        slot = SimpleNamespace(fd=file.fileno())
        found = scan(slot, scanner.remaining())
        assert found == scan(slot, regions)
    assert set(found) == expected


def test_samples_cover_every_tensor_within_the_budget():
    regions = [Region(f"t{i}", "F64", i << 30, 8 * (1 + 37 * i * i)) for i in range(700)]
    samples = sample_regions(regions)
    assert sum(sample.nbytes for sample in samples) <= SAMPLE_BYTES
    for sample, region in zip(samples, regions, strict=True):
        assert region.offset <= sample.offset < sample.offset + sample.nbytes <= region.offset + region.nbytes
        assert sample.offset % 8 == sample.nbytes % 8 == 0


@pytest.mark.parametrize("native", sorted({False, hasher.NATIVE}))
def test_only_parts_with_nonfinite_values_are_suspect(shm_path, monkeypatch, native):
    monkeypatch.setattr("baftd.memory.memory_file.NATIVE", native)
    monkeypatch.setattr("baftd.memory.memory_file.BATCH_BYTES", 1024)
    monkeypatch.setattr("baftd.daemon.slots.nonfinite.SUSPECT_BYTES", 512)
    regions = []
    with SlotFile.create(shm_path / "slot", 3 * 8192) as slot:
        slot.pwrite(b"\xff" * slot.capacity, 0)
        for index, tag in enumerate(["F16", "F64", "F32"]):
            values = np.full(1001, np.finfo(DTYPES[tag]).min, DTYPES[tag])
            values[300], values[-1] = np.nan, -np.inf
            regions.append(Region(tag, tag, 8192 * index, values.nbytes))
            slot.pwrite(values.tobytes(), 8192 * index)
        suspects = suspect_regions(slot, regions, None, ThreadBudget(3))
        assert len(suspects) == (6 if native else 28)
        assert list(scan(slot, suspects).items()) == list(scan(slot, regions).items())
