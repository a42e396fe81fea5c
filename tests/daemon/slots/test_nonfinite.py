"""The daemon's bit-level search for non-finite values agrees with PyTorch."""

from types import SimpleNamespace

import pytest

from baftd.daemon.slots.nonfinite import SAMPLE_BYTES, Region, sample_regions, scan
from baftd.memory.slot_file import IMAGE_OFFSET

DTYPES = {
    "F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16", "F8_E5M2": "float8_e5m2",
    "F8_E4M3": "float8_e4m3fn",
}  # fmt: skip


@pytest.mark.parametrize("tag", DTYPES)
def test_scan_agrees_with_torch(tmp_path, tag):
    torch = pytest.importorskip("torch")
    dtype = getattr(torch, DTYPES[tag])
    limits = torch.finfo(dtype)
    for value in (limits.max, limits.min, 0.0, float("nan"), -float("nan"), float("inf"), -float("inf")):
        values = torch.ones(300_000, dtype=torch.float64)
        values[-1] = value
        tensor = values.to(dtype)
        stored = tensor.double()[-1]
        (tmp_path / "slot").write_bytes(bytes(IMAGE_OFFSET) + tensor.view(torch.uint8).numpy().tobytes())
        with (tmp_path / "slot").open("rb") as file:
            found = scan(SimpleNamespace(fd=file.fileno()), [Region("w", tag, 0, tensor.nbytes)])
        last = Region("w", tag, tensor.nbytes - tensor.itemsize, tensor.itemsize)
        assert found == ({} if stored.isfinite() else {("w", "nan" if stored.isnan() else "inf"): last})


def test_samples_cover_every_tensor_within_the_budget():
    regions = [Region(f"t{i}", "F64", i << 30, 8 * (1 + 37 * i * i)) for i in range(700)]
    samples = sample_regions(regions)
    assert sum(sample.nbytes for sample in samples) <= SAMPLE_BYTES
    for sample, region in zip(samples, regions, strict=True):
        assert region.offset <= sample.offset < sample.offset + sample.nbytes <= region.offset + region.nbytes
        assert sample.offset % 8 == sample.nbytes % 8 == 0
