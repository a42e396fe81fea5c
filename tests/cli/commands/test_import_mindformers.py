"""Test `baftd import` on MindFormers output directories. tests/data/mindformers/make_samples.py wrote the samples."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from baftd.checkpoint.serialization.header import parse_shard_header
from baftd.convert.mindspore.importer import opened_checkpoints
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_job import JobCuts
from baftd.formats.mindspore_layout import cuts_from_strategy_files
from tests.support.cli import Cli
from tests.support.mindspore_samples import DATA, sample
from tests.support.mindspore_saved import global_tensors, local_shards, read_back

SAMPLES = DATA.parent / "mindformers"
TRACKER = "latest_checkpointed_iteration.txt"
LEGACY = ["ckpt", "safetensors"]


def copy_sample(name: str, tmp_path: Path) -> Path:
    return Path(shutil.copytree(SAMPLES / name, tmp_path / "output", copy_function=shutil.copyfile))


def run_import(cli: Cli, path: Path, *arguments: str) -> dict[str, Any]:
    code, document = cli.json("import", str(path), "--job", "new", "--durable-dir", str(cli.dirs.durable), *arguments)
    assert code == 0, document
    return {**document, "notes": "\n".join(document["notes"])}


def refusal(cli: Cli, path: Path, *arguments: str) -> str:
    code, _, error = cli("import", str(path), "--job", "new", "--durable-dir", str(cli.dirs.durable), *arguments)
    assert code != 0
    assert not list(cli.dirs.durable.glob("new/step-*"))
    return error


def shard_path(document: dict[str, Any], rank: int = 0) -> Path:
    return Path(document["path"], f"rank-{rank:05d}.safetensors")


def two_ranks(kind: str, tmp_path: Path) -> Path:
    """Return the checkpoint directory of a legacy sample whose files are duplicated for a second rank."""
    checkpoint = copy_sample(kind, tmp_path) / "checkpoint"
    (checkpoint / "rank_1").mkdir()
    for path in (checkpoint / "rank_0").iterdir():
        shutil.copyfile(path, checkpoint / "rank_1" / path.name.replace("rank_0", "rank_1"))
    return checkpoint


@pytest.mark.parametrize("below", ["", "checkpoint"])
@pytest.mark.parametrize("kind", [*LEGACY, "iteration"])
def test_imports_newest_step(cli: Cli, kind: str, below: str) -> None:
    document = run_import(cli, SAMPLES / kind / below)
    assert (document["step"], document["world"]) == (6, 1)
    assert "the newest complete step" in document["notes"]
    imported = load_file(shard_path(document))
    # All three samples come from the same deterministic run.
    expected = read_back(SAMPLES / "ckpt/checkpoint/rank_0/tiny_rank_0-2_3.ckpt")
    names = expected.keys() - {"epoch_num", "step_num", "global_batch_size", "loss_scale"}
    assert imported.keys() - {"baft.small_state"} == names
    for name in names - ({"current_iterator_step", "last_overflow_iterator_step"} if kind == "iteration" else set()):
        assert (imported[name].shape, imported[name].tobytes()) == expected[name][1:], name
    assert parse_shard_header(shard_path(document).read_bytes()).updates == 4


@pytest.mark.parametrize(
    ("kind", "name"), [("ckpt", "*-2_1.ckpt"), ("safetensors", "*-2_1.*"), ("iteration", "iteration_00000004")]
)
def test_name_selects_and_step_overrides(cli: Cli, kind: str, name: str) -> None:
    assert "--step does not select one" in refusal(cli, SAMPLES / kind, "--step", "4")
    assert "--name" in refusal(cli, SAMPLES / kind, "--name", "other")
    assert run_import(cli, SAMPLES / kind, "--name", name)["step"] == 4
    assert run_import(cli, SAMPLES / kind, "--name", name, "--step", "40")["step"] == 40


@pytest.mark.parametrize("kind", LEGACY)
def test_legacy_skips_incomplete_steps(cli: Cli, tmp_path: Path, kind: str) -> None:
    checkpoint = two_ranks(kind, tmp_path)
    (checkpoint.parent / "strategy").mkdir()
    (checkpoint / f"rank_1/tiny_rank_1-2_3.{kind}").unlink()
    truncated = checkpoint / f"rank_1/tiny_rank_1-2_1.{kind}"
    with opened_checkpoints([truncated]) as (file,):
        record_end = sum(file.file.parameters[3].spans[-1])
    truncated.write_bytes(truncated.read_bytes()[:record_end])
    document = run_import(cli, checkpoint.parent)
    assert (document["step"], document["world"]) == (2, 2)
    assert "missing in rank_1" in document["notes"]
    assert f"{truncated}" in document["notes"]
    assert "truncated" in document["notes"]


def test_no_complete_step(cli: Cli, tmp_path: Path) -> None:
    checkpoint = two_ranks("ckpt", tmp_path)
    for path in (checkpoint / "rank_1").iterdir():
        path.unlink()
    assert "has no complete step" in refusal(cli, checkpoint)


@pytest.mark.parametrize("prefix", ["tiny_rank_0_1", "renamed_rank_0"])
def test_legacy_follows_last_run(cli: Cli, tmp_path: Path, prefix: str) -> None:
    folder = copy_sample("ckpt", tmp_path) / "checkpoint/rank_0"
    shutil.copyfile(folder / "tiny_rank_0-2_1.ckpt", folder / f"{prefix}-2_1.ckpt")
    (folder / "meta.json").write_text(json.dumps({"last_ckpt_file": f"{prefix}-2_1.ckpt"}))
    document = run_import(cli, folder.parent)
    assert document["step"] == 4
    assert ("belongs to an earlier run" in document["notes"]) == prefix.startswith("tiny")


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        ("unconfirmed", "names step 4"),
        ("no tracker", "no optimizer files"),
        ("no common", "common.json is missing"),
        ("bad common", "malformed"),
        ("no model", "no model files"),
        ("truncated", "truncated"),
        ("abnormal", "abnormal"),
    ],
)
def test_iteration_skips_incomplete_step(cli: Cli, tmp_path: Path, damage: str, reason: str) -> None:
    checkpoint = copy_sample("iteration", tmp_path) / "checkpoint"
    common, model, optimizer = sorted((checkpoint / "iteration_00000006").iterdir())
    if damage == "unconfirmed":
        (checkpoint / TRACKER).write_text("4")
    elif damage == "no tracker":
        (checkpoint / TRACKER).write_text("")
        optimizer.unlink()
    elif damage in ("no common", "no model"):
        (common if damage == "no common" else model).unlink()
    elif damage == "truncated":
        optimizer.write_bytes(optimizer.read_bytes()[:-4])
    else:
        common.write_text('{"step_num": 6, "ckpt_status": 1}' if damage == "abnormal" else '{"step_num": "six"}')
    document = run_import(cli, checkpoint)
    assert document["step"] == 4
    assert f"Skipped {checkpoint}/iteration_00000006" in document["notes"]
    assert reason in document["notes"]


def test_pynative_step_num_is_the_step_limit(cli: Cli, tmp_path: Path) -> None:
    directory = copy_sample("iteration", tmp_path) / "checkpoint/iteration_00000004"
    (directory / "common.json").write_text(json.dumps({"step_num": 1000, "global_step": 4, "consumed_samples": 8}))
    assert run_import(cli, directory)["step"] == 4


def test_both_formats_need_name(cli: Cli, tmp_path: Path) -> None:
    output = copy_sample("iteration", tmp_path)
    shutil.copytree(SAMPLES / "ckpt/checkpoint/rank_0", output / "checkpoint/rank_0")
    assert "has both" in refusal(cli, output)
    assert run_import(cli, output, "--name", "*.ckpt")["step"] == 6


@pytest.mark.parametrize("name", ["sharded", "sharded_balanced", "sharded-1.8", "sharded_balanced-1.8"])
def test_sharded_iteration(cli: Cli, name: str) -> None:
    document = run_import(cli, SAMPLES / name)
    assert (document["step"], document["world"]) == (8, 4)
    full = np.arange(16, dtype=np.float32).reshape(4, 4)
    for rank in range(4):
        dp, tp = ((2 * index, 2 * index + 2) for index in divmod(rank, 2))
        data = shard_path(document, rank).read_bytes()
        placements = {placement.entry.name: placement for placement in parse_shard_header(data).placements}
        assert placements.keys() == {"w", "both", "adam_m.w", "global_step"}
        for tensor, box in {"w": ((0, 4), tp), "both": (tp, dp), "adam_m.w": (dp, tp)}.items():
            placement = placements[tensor]
            assert (placement.entry.global_shape, placement.entry.ranges) == ((4, 4), box)
            expected = full[slice(*box[0]), slice(*box[1])].tobytes()
            assert data[placement.offset : placement.offset + placement.nbytes] == expected


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"rank_list": [0, 1]}, "has 4 devices, but lists 2 ranks"),
        ({"tensor_map": [-1, 5]}, "is invalid"),
        ({"tensor_map": [0, -1]}, "does not split it into (1, 2) blocks"),
        ({"device_matrix": None}, "is malformed"),
    ],
)
def test_damaged_layout_of_release_1_8(cli: Cli, tmp_path: Path, change: dict[str, Any], reason: str) -> None:
    path = copy_sample("sharded_balanced-1.8", tmp_path) / "iteration_00000008/metadata.json"
    metadata = json.loads(path.read_text())
    metadata["state_dict_metadata"]["w"]["layout"].update(change)
    path.write_text(json.dumps(metadata))
    assert reason in " ".join(refusal(cli, path.parent).split())


@pytest.mark.parametrize("pattern", ["metadata.json", "*-opt-0000002-*", "*-opt-*"])
def test_sharded_iteration_with_missing_files(cli: Cli, tmp_path: Path, pattern: str) -> None:
    directory = copy_sample("sharded", tmp_path) / "iteration_00000008"
    for path in directory.glob(pattern):
        path.unlink()
    assert any(reason in refusal(cli, directory) for reason in ("is missing", "has 3 opt files"))


@pytest.mark.parametrize(("absent", "accepted"), [("l0.router.expert_load", True), ("l0.router.weight", False)])
def test_binary_strategy_names_unsaved_parameter(cli: Cli, tmp_path: Path, absent: str, accepted: bool) -> None:

    job = sample("dp2mp2")
    (cuts,) = cuts_from_strategy_files(job.files, job.world, job.stages, job.shapes).stages
    strategies = JobCuts(4, ({**cuts, absent: Cut((4,), ((),))},)).files()
    (tmp_path / "strategy").mkdir()
    for rank in range(4):
        (tmp_path / f"strategy/ckpt_strategy_rank_{rank}.ckpt").write_bytes(strategies[rank])
        path = tmp_path / f"checkpoint/rank_{rank}/net_rank_{rank}-1_8.safetensors"
        path.parent.mkdir(parents=True)
        shards = local_shards(job, global_tensors(job), rank)
        save_file({name: np.ascontiguousarray(shard) for name, shard in shards.items()}, path)
    if accepted:
        assert f"does not save these parameters: {absent}" in run_import(cli, tmp_path / "checkpoint")["notes"]
    else:
        assert absent in refusal(cli, tmp_path)
