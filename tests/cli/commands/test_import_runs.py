"""Test `baftd import` on `ModelCheckpoint` directories like PanGu-alpha's: a prefix per rank, and restarts."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from baftd.convert.mindspore.importer import opened_checkpoints
from baftd.formats.mindspore_checkpoint import record_beginning
from tests.cli.commands.test_import_mindformers import refusal, run_import, shard_path
from tests.support.cli import Cli

WORLD = 3


def save(top: Path, name: str, updates: int, ranks: range | tuple[int, ...] = range(WORLD)) -> None:
    """Write one step. `name` may contain `{rank}`."""
    for rank in ranks:
        values = {
            "weight": ("Float32", np.full(4, 1000 * rank + updates, np.float32)),
            "global_step": ("Int32", np.array([updates], np.int32)),
            "adam_m.weight": ("Float32", np.zeros(4, np.float32)),
        }
        path = top / f"rank_{rank}" / f"{name.format(rank=rank)}.ckpt"
        path.parent.mkdir(exist_ok=True)
        records = (
            record_beginning(key, kind, one.shape, one.nbytes) + one.tobytes() for key, (kind, one) in values.items()
        )
        path.write_bytes(b"".join(records))


def imported(cli: Cli, top: Path, *arguments: str, world: int = WORLD) -> tuple[int, str]:
    """Return the imported step and the notes, after checking that every rank got its own file of that step."""
    document = run_import(cli, top, *arguments)
    weights = [load_file(shard_path(document, rank))["weight"][0] for rank in range(world)]
    assert weights == [1000 * rank + document["step"] for rank in range(world)]
    return document["step"], document["notes"]


@pytest.mark.parametrize("prefix", ["pangu{rank}", "pangu200{rank}", "ckpt_{rank}", "r{rank:03d}-v0", "resnet_50"])
def test_newest_complete_step_of_the_last_run(cli: Cli, tmp_path: Path, prefix: str) -> None:
    world = range(12)
    save(tmp_path, f"{prefix}-50_2", 100, world)
    save(tmp_path, f"{prefix}_9-40_2", 180, world)
    for sinks in (9, 10):
        save(tmp_path, f"{prefix}_10-{sinks}_2", 180 + 2 * sinks, world)
    save(tmp_path, f"{prefix}_10-11_2", 202, range(11))
    step, notes = imported(cli, tmp_path, world=12)
    assert step == 200
    assert "missing in rank_11" in notes
    assert "earlier run" not in notes, "the names start over in each run, but the training did not"


@pytest.mark.parametrize("updates", [10, 20])
def test_a_restart_that_died_in_its_first_save_is_not_mixed_in(cli: Cli, tmp_path: Path, updates: int) -> None:
    save(tmp_path, "pangu{rank}-5_2", 10)
    save(tmp_path, "pangu{rank}_1-5_2", updates, (0,))
    step, notes = imported(cli, tmp_path)
    assert step == 10
    assert f"Selected {tmp_path}/rank_0/pangu0-5_2.ckpt" in notes


@pytest.mark.parametrize("sinks", [5, 7])
def test_a_rank_that_missed_a_run_numbers_later_ones_differently(cli: Cli, tmp_path: Path, sinks: int) -> None:
    save(tmp_path, "pangu{rank}-5_2", 10)
    save(tmp_path, "pangu{rank}_1-5_2", 20, (0, 1))
    save(tmp_path, f"pangu{{rank}}_2-{sinks}_2", 30, (0, 1))
    save(tmp_path, f"pangu{{rank}}_1-{sinks}_2", 30, (2,))
    assert imported(cli, tmp_path)[0] == 30


@pytest.mark.parametrize(("updates", "expected"), [(16, 20), (26, 26)])
def test_breakpoint_files_are_ordered_by_their_updates(cli: Cli, tmp_path: Path, updates: int, expected: int) -> None:
    save(tmp_path, "pangu{rank}-5_2", 10)
    save(tmp_path, "pangu{rank}_1-5_2", 20)
    save(tmp_path, "pangu{rank}-8_2_breakpoint", updates)
    assert imported(cli, tmp_path)[0] == expected


def test_truncated_first_save_of_a_restart(cli: Cli, tmp_path: Path) -> None:
    save(tmp_path, "pangu{rank}-5_2", 10)
    save(tmp_path, "pangu{rank}_1-5_2", 20)
    path = tmp_path / "rank_1/pangu1_1-5_2.ckpt"
    with opened_checkpoints([path]) as (file,):
        os.truncate(path, sum(file.parameters["global_step"].spans[-1]))
    step, notes = imported(cli, tmp_path)
    assert step == 10
    assert "truncated" in notes


def test_unrelated_prefixes_need_a_name(cli: Cli, tmp_path: Path) -> None:
    save(tmp_path, "pangu{rank}-5_2", 10)
    save(tmp_path, "tuned{rank}-1_2", 2)
    save(tmp_path, "tuned{rank}-2_2", 4)
    assert "--name" in refusal(cli, tmp_path)
    assert imported(cli, tmp_path, "--name", "tuned*")[0] == 4
