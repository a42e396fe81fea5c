"""The daemon's bit-level search for non-finite values agrees with PyTorch."""

import itertools
import random
from types import SimpleNamespace

import numpy as np
import pytest

from baftd.daemon.slots.nonfinite import SAMPLE_BYTES, Region, StreamScanner, sample_regions, scan
from baftd.memory.slot_file import IMAGE_OFFSET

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


@pytest.mark.parametrize("seed", range(40))
def test_fed_and_remaining_bytes_together_give_the_findings_of_a_scan(tmp_path, seed):
    rng = random.Random(seed)
    shard, regions, expected = b"\xff" * 8, [], set()
    for index in range(8):
        tag = rng.choice(["F16", "F32", "F64"])
        values = np.ones(rng.randrange(30), DTYPES[tag])
        for position in rng.sample(range(len(values)), min(len(values), rng.randrange(3))):
            values[position] = rng.choice([np.nan, -np.nan, np.inf, -np.inf])
        expected |= {(str(index), kind) for kind, test in (("nan", np.isnan), ("inf", np.isinf)) if test(values).any()}
        regions.append(Region(str(index), tag, len(shard), values.nbytes))
        shard += values.tobytes() + b"\xff" * rng.randrange(9)  # Other bytes, which would be NaN.
    cuts = [0, *sorted(rng.sample(range(1, len(shard)), 12)), len(shard)]
    pieces = list(itertools.pairwise(cuts))
    scanner = StreamScanner(regions)
    for start, stop in rng.choices(pieces, k=15):  # A retry repeats pieces, and an incremental write omits some.
        scanner.feed(start, memoryview(shard)[start:stop])
    (tmp_path / "slot").write_bytes(bytes(IMAGE_OFFSET) + shard)
    with (tmp_path / "slot").open("rb") as file:
        found = scanner.findings | scan(SimpleNamespace(fd=file.fileno()), scanner.remaining())
    assert set(found) == expected
    for (_, kind), (_, tag, offset, _) in found.items():
        assert str(abs(np.frombuffer(shard, DTYPES[tag], 1, offset)[0])) == kind
    scanner.feed(0, memoryview(shard))
    assert scanner.remaining() == []


def test_samples_cover_every_tensor_within_the_budget():
    regions = [Region(f"t{i}", "F64", i << 30, 8 * (1 + 37 * i * i)) for i in range(700)]
    samples = sample_regions(regions)
    assert sum(sample.nbytes for sample in samples) <= SAMPLE_BYTES
    for sample, region in zip(samples, regions, strict=True):
        assert region.offset <= sample.offset < sample.offset + sample.nbytes <= region.offset + region.nbytes
        assert sample.offset % 8 == sample.nbytes % 8 == 0
