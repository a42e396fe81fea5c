"""`baftd import` checks every rank, finds the data position, and reports bad input without a traceback."""

from __future__ import annotations

import json
import random
import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file

from baftd.convert.mindspore.exporter import export_mindspore
from baftd.convert.shard_files import durable_shards
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.cli import Cli
from tests.support.mindspore_samples import sample
from tests.support.mindspore_saved import save_job


def write(path: Path, **counters: Any) -> Path:
    path = path.with_suffix(".safetensors")
    path.parent.mkdir(parents=True, exist_ok=True)
    tensors = {name: np.array(value) for name, value in counters.items()}
    save_file({"w": np.ones(4, np.float32), **tensors}, path, {"format": "ms"})
    return path


def imported_step(cli: Cli, path: Path, *arguments: str) -> int:
    code, document = cli.json("import", str(path), "--job", "new", "--durable-dir", str(cli.dirs.durable), *arguments)
    assert code == 0, document
    return int(document["step"])


def refusal(cli: Cli, path: Path, *arguments: str) -> str:
    code, _, error = cli("import", str(path), "--job", "new", "--durable-dir", str(cli.dirs.durable), *arguments)
    assert code != 0
    assert DirectoryTier(cli.dirs.durable, node="n0").list("new") == []
    return error


@pytest.mark.parametrize("arguments", [(), ("--step", "12")])
@pytest.mark.parametrize("counter", ["global_step", "step_num", "epoch_num", "optimizer.state_step"])
def test_mixed_counters_are_refused(cli: Cli, tmp_path: Path, counter: str, arguments: tuple[str, ...]) -> None:
    for rank, step in enumerate((12, 12, 8)):
        write(tmp_path / f"rank_{rank}/net", **{counter: step})
    error = refusal(cli, tmp_path, *arguments)
    assert f"{counter} is 12" in error
    assert f"8 in {tmp_path}/rank_2" in error


def test_mixed_file_names_are_refused(cli: Cli, tmp_path: Path) -> None:
    write(tmp_path / "rank_0/net-2_4")
    write(tmp_path / "rank_1/net-2_3")
    assert "different steps" in refusal(cli, tmp_path, "--step", "9")


def test_counter_may_be_on_one_rank(cli: Cli, tmp_path: Path) -> None:
    write(tmp_path / "rank_0/net")
    write(tmp_path / "rank_1/net", global_step=5)
    assert imported_step(cli, tmp_path) == 5


@pytest.mark.parametrize(
    ("name", "counters", "step"),
    [
        ("net", {"global_step": 5, "step_num": 8}, 8),
        ("net", {"step_num": 8}, 8),
        ("net-1_8", {"global_step": 5}, 8),
        ("net-1_8", {"global_step": 50, "step_num": 8}, 50),
        ("resnet-50", {"global_step": 5}, 5),
    ],
)
def test_step_counts_batches(cli: Cli, tmp_path: Path, name: str, counters: dict[str, int], step: int) -> None:
    assert imported_step(cli, write(tmp_path / name, **counters)) == step


@pytest.mark.parametrize("value", [-1, np.int32(-1), np.uint64(2**64 - 1), [3, 4], [], 1.5, float("nan")])
def test_invalid_counter_needs_step(cli: Cli, tmp_path: Path, value: Any) -> None:
    assert "--step" in refusal(cli, write(tmp_path / "net", global_step=value, step_num=value))


def test_name_may_be_a_path(cli: Cli, tmp_path: Path) -> None:
    write(tmp_path / "old", global_step=4)
    assert imported_step(cli, tmp_path, "--name", str(write(tmp_path / "new", global_step=8))) == 8


@pytest.mark.parametrize("pattern", ["", ".", "./", "/", "/missing/net.ckpt", "x**y", "[", "x" * 300])
def test_bad_name(cli: Cli, tmp_path: Path, pattern: str) -> None:
    write(tmp_path / "net", global_step=4)
    error = refusal(cli, tmp_path, "--name", pattern)
    assert "--name" in error or "name too long" in error


@pytest.mark.parametrize(
    ("name", "fields"),
    [("\ud800", {}), ("", {}), ("w", {"dtype": "X9"}), ("w", {"shape": [2**70]}), ("w", {"data_offsets": [4, 0]})],
    ids=["surrogate", "unnamed", "dtype", "shape", "offsets"],
)
def test_bad_header(cli: Cli, tmp_path: Path, name: str, fields: dict[str, Any]) -> None:
    header = json.dumps({name: {"dtype": "F32", "shape": [1], "data_offsets": [0, 4], **fields}}).encode()
    (tmp_path / "net.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + bytes(4))
    assert re.search("parameter|tensor '", refusal(cli, tmp_path, "--step", "1"))


@pytest.fixture
def exported(tmp_path: Path) -> Path:
    tier = DirectoryTier(tmp_path / "source", node="n0")
    saved = save_job(tier, tmp_path, sample("dp1mp1pp4"))
    export_mindspore(durable_shards(tier, saved.job, saved.checkpoint), tmp_path / "out", "net")
    return tmp_path / "out"


def test_missing_last_rank_is_refused(cli: Cli, exported: Path) -> None:
    shutil.rmtree(exported / "rank_3")
    assert "rank" in refusal(cli, exported)


@pytest.mark.slow
def test_corrupt_file_is_named(cli: Cli, exported: Path) -> None:
    rng = random.Random(0)
    path = exported / "rank_2/net.ckpt"
    original = path.read_bytes()
    for _ in range(60):
        data = bytearray(original)
        data[rng.randrange(-60, 60)] ^= rng.randrange(1, 256)
        path.write_bytes(data)
        assert "rank_2" in refusal(cli, exported)
