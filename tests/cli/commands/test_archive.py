"""Export quantized archives and import them. Do not regenerate the golden files, which are of version 1."""

from __future__ import annotations

import json
import shutil
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.convert.quantize import RowCodec
from baftd.convert.rounding import from_float32, to_floats
from tests.support.cli import Cli
from tests.support.torch_saved import WEIGHT, half, local, save_ranks

GOLDEN = Path(__file__).parents[2] / "compat" / "golden" / "archive-1"
INDEX, LAST = "baftd-archive.json", "rank-00001.archive"
TABLE = (np.arange(30, dtype=np.float32).reshape(6, 5) - 11) ** 3 / 64
EXPORT = "export --job gpt --format archive --to out"


def run(cli: Cli, command: str, *, fails: bool = False) -> str:
    code, output, errors = cli(*command.split(), "--durable-dir", str(cli.dirs.durable))
    assert bool(code) == fails, errors
    return errors if fails else output


def save(cli: Cli, table: Any = TABLE) -> None:
    ranks = [
        [half("model.t.weight", table, r), half("optim.fused.t.weight.sum", TABLE, r), local("model.dense", WEIGHT)]
        for r in range(2)
    ]
    save_ranks(cli.dirs, ranks, {"modules": {"optim.fused.t.weight": {"lr": 0.1}}})


def check_imported(cli: Cli, table: Any, bits: int) -> None:
    old, new = ([*map(load_file, sorted(cli.dirs.durable.glob(f"{job}/*/*.safetensors")))] for job in ("gpt", "new"))
    error = np.concatenate([rank.pop("model.t.weight") for rank in new]).astype(float) - table
    half_step = np.ptp(table.astype(float), axis=1) / (2**bits - 1) / 2
    assert (abs(error).max(axis=1) <= half_step + np.spacing(abs(table).max(axis=1))).all()
    for before, after in zip(old, new, strict=True):
        del before["model.t.weight"]
        np.testing.assert_equal(after, before)


@pytest.mark.parametrize(("bits", "width", "ratio"), [(8, 64, 3.4), (4, 64, 6), (4, 63, 6)])
def test_only_tables_change_by_half_a_step(cli: Cli, bits: int, width: int, ratio: float) -> None:
    table = np.random.default_rng(0).standard_normal((36_000, width), np.float32)  # more than one chunk per rank
    save(cli, table)
    result = json.loads(run(cli, f"{EXPORT} --bits {bits} --json"))
    assert result["table_ratio"] > result["archive_ratio"] > ratio
    run(cli, "import out --job new")
    check_imported(cli, table, bits)
    assert "inexact" not in run(cli, "list --job gpt")
    assert "committed, inexact" in run(cli, "list --job new")
    assert f"1 table had {bits} bits at step 8 of job gpt" in run(cli, "show 8 --job new")


@pytest.mark.parametrize("bits", [8, 4])
def test_golden_archives(cli: Cli, bits: int) -> None:
    save(cli)
    run(cli, f"{EXPORT} --bits {bits}")
    written, stored = ({f.name: f.read_bytes() for f in d.iterdir()} for d in (Path("out"), GOLDEN / f"{bits}bit"))
    assert written == stored
    run(cli, f"import {GOLDEN}/{bits}bit --job new")
    check_imported(cli, TABLE, bits)


@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize(
    ("dtype", "limit"), [("F32", 3.4028234e38), ("F32", 1e-45), ("F32", 0), ("F16", 65504), ("BF16", 3.38e38)]
)
def test_extreme_and_constant_rows(dtype: str, limit: float, bits: int) -> None:
    data = from_float32(np.array([[-limit, limit], [limit, limit]], np.float32), dtype).tobytes()
    codec = RowCodec(TensorEntry("t", dtype, (2, 2), len(data)), bits)
    np.testing.assert_equal(to_floats(codec.decode(codec.encode(data, 0)), dtype), to_floats(data, dtype))


@pytest.mark.full
def test_memory_is_smaller_than_a_shard(cli: Cli) -> None:
    save(cli, np.ones((800_000, 64), np.float32))
    tracemalloc.start()
    try:
        run(cli, EXPORT)
        run(cli, "import out --job new")
        assert 1e6 < tracemalloc.get_traced_memory()[1] < 40e6
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("value", [np.nan, -np.inf])
def test_non_finite_rows_are_refused_by_name(cli: Cli, value: float) -> None:
    table = TABLE.copy()
    table[4, 2] = value
    save(cli, table)
    assert "row 4 of model.t.weight" in run(cli, EXPORT, fails=True)
    assert not Path("out").exists()
    assert "Quantized to 8 bits: model.dense." in run(cli, f"{EXPORT} --tables *dense")


def test_bad_arguments(cli: Cli) -> None:
    save_ranks(cli.dirs, [[local("model.dense", WEIGHT)]])
    for command, message in {
        EXPORT: "with --tables: model.dense",
        f"{EXPORT} --tables item": "'item' matches no",
        "export --job gpt --to out --bits 4": "--format archive",
        f"import {GOLDEN}/8bit --job gpt": "already exists",
        f"import {GOLDEN}/8bit --job new --step 9": "--step does not apply",
    }.items():
        assert message in run(cli, command, fails=True)


@pytest.mark.parametrize(
    ("name", "damage", "message"),
    [
        (LAST, lambda data: data[:-1], "does not match its digest"),
        (LAST, lambda data: data[:4200] + b"?" + data[4201:], "does not match its digest"),
        (LAST, None, "is missing"),
        (INDEX, None, "cannot be read"),
        (INDEX, lambda data: data[:30], "is damaged"),
        (INDEX, lambda data: b"[]", "is damaged"),
        (INDEX, lambda data: data.replace(b'"bits": 8', b'"bits": 4'), "is damaged"),
        (INDEX, lambda data: data.replace(b"model.t", b"model.u"), "is damaged"),
        (INDEX, lambda data: data.replace(b'"version": 1', b'"version": 2'), "has version 2"),
    ],
)
def test_damaged_archives(cli: Cli, name: str, damage: Callable[[bytes], bytes] | None, message: str) -> None:
    path = Path(shutil.copytree(GOLDEN / "8bit", "out"), name)
    if damage is None:
        path.unlink()
    else:
        path.write_bytes(damage(path.read_bytes()))
    error = run(cli, "import out --job new", fails=True)
    assert message in error
    assert name in error
    assert not (cli.dirs.durable / "new").exists()
