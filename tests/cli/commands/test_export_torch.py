"""Test the naming, notes and refusals of `--format huggingface`, `--format dcp` and `--weights-only`, without torch."""

from __future__ import annotations

import errno
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from baftd.convert.dcp.reader import DcpDirectory
from baftd.formats.dcp_state import store_aux_state
from baftd.formats.pretrained import PretrainedModel, SavedDirectory, encode_models
from baftd.formats.tensor_subclasses import encode_subclasses
from tests.support.cli import Cli
from tests.support.torch_saved import ADAMW, WEIGHT, half, local, save_ranks, save_sharded_job

FORMATS = pytest.mark.parametrize("format_name", ["huggingface", "dcp"])


def export(cli: Cli, format_name: str, *arguments: str) -> tuple[int, dict[str, Any]]:
    where = ("--durable-dir", str(cli.dirs.durable), "--to", "exports/out")
    return cli.json("restore", "--job", "gpt", *where, "--format", format_name, *arguments)


def refusal(cli: Cli, format_name: str, *arguments: str) -> str:
    code, document = export(cli, format_name, *arguments)
    assert code != 0
    assert not list(Path().glob("exports/*")), "a failed export must leave nothing behind"
    return str(document["error"])


def weights() -> dict[str, Any]:
    return {name: array.tolist() for name, array in load_file("exports/out/model.safetensors").items()}


def dcp_keys() -> set[str]:
    return {item.key for item in DcpDirectory(Path("exports/out")).items}


def test_an_older_checkpoint_exports_its_weights_and_reports_the_missing_config(cli: Cli) -> None:
    save_sharded_job(cli.dirs)
    code, document = export(cli, "huggingface", "--module", "net")
    assert (code, document["notes"][0][:21]) == (0, "The config is missing")
    assert weights() == {"embed.weight": WEIGHT.tolist(), "head.weight": WEIGHT.tolist()}


def test_an_unknown_module_is_refused(cli: Cli) -> None:
    save_sharded_job(cli.dirs)
    assert "The top-level names are: net." in refusal(cli, "huggingface", "--module", "nets")


@pytest.mark.parametrize("arguments", [("huggingface",), ("safetensors",), ("safetensors", "--weights-only")])
def test_a_model_key_that_would_be_ignored_is_refused(cli: Cli, arguments: tuple[str, ...]) -> None:
    save_sharded_job(cli.dirs)
    assert "--model-key" in refusal(cli, *arguments, "--model-key", "net")


def test_a_config_that_could_not_be_recorded_is_reported(cli: Cli) -> None:
    save_sharded_job(cli.dirs, pretrained=encode_models([PretrainedModel("net", "model.net.", [], "TypeError: no")]))
    assert "recording it failed (TypeError: no)" in export(cli, "huggingface")[1]["notes"][0]
    assert weights().keys() == {"embed.weight", "head.weight"}


@pytest.mark.parametrize(
    ("directory", "message"),
    [
        (SavedDirectory({"bias": "model.net.bias"}, {}), "model.net.bias: it is not in the checkpoint"),
        (SavedDirectory({}, {"../config.json": "{}"}), "unexpected configuration files"),
        (SavedDirectory({}, {}, adapter=".."), "cannot be used as a directory name"),
    ],
)
def test_an_invalid_description_is_refused(cli: Cli, directory: SavedDirectory, message: str) -> None:
    save_sharded_job(cli.dirs, pretrained=encode_models([PretrainedModel("net", "model.net.", [directory])]))
    assert message in refusal(cli, "huggingface")


def test_engine_and_stage_prefixes_are_removed(cli: Cli) -> None:
    ranks = [[local(f"model.stage{rank}.module.layers.{rank}.weight", WEIGHT + rank)] for rank in range(2)]
    save_ranks(cli.dirs, ranks, {"stages": [0]}, {"stages": [1]})
    assert export(cli, "huggingface")[0] == 0
    assert weights() == {f"layers.{rank}.weight": (WEIGHT + rank).tolist() for rank in range(2)}


@FORMATS
def test_stages_that_reuse_a_name_are_refused(cli: Cli, format_name: str) -> None:
    ranks = [[local(f"model.stage{rank}.layers.0.weight", WEIGHT + rank)] for rank in range(2)]
    save_ranks(cli.dirs, ranks, {"stages": [0]}, {"stages": [1]})
    assert "both would be exported as" in refusal(cli, format_name)


@FORMATS
def test_rank_local_shards_are_refused(cli: Cli, format_name: str) -> None:
    save_ranks(cli.dirs, [[local("model.weight", WEIGHT + rank)] for rank in range(2)], {"data_parallel": 2})
    assert "model.weight: it was saved as rank-local, and differs between ranks" in refusal(cli, format_name)


def test_tensor_subclasses_are_exported_only_as_their_inner_tensors(cli: Cli) -> None:
    leaf = {"dtype": "F32", "shape": [6, 4], "host": False}
    wrapper = {**leaf, "class": ["a", "Scaled"], "stride": [4, 1], "context": None, "others": None}
    aux_state = encode_subclasses({"model.weight": {**wrapper, "inner": {"codes": leaf}}})
    save_ranks(cli.dirs, [[local("model.weight.codes", WEIGHT)]], aux_state)
    for format_name in ("huggingface", "dcp"):
        assert "tensor subclasses: model.weight (Scaled)" in refusal(cli, format_name)
    assert export(cli, "safetensors")[0] == 0
    assert weights() == {"model.weight.codes": WEIGHT.tolist()}


def test_a_known_shard_is_refused_even_if_the_ranks_hold_equal_values(cli: Cli) -> None:
    save_ranks(cli.dirs, [[local("model.bias", 0 * WEIGHT)]] * 2, {"not_transferable": {"model.bias": "of its mesh"}})
    assert "rank-local shard, because of its mesh" in refusal(cli, "huggingface")


def test_a_missing_range_is_refused(cli: Cli) -> None:
    save_ranks(cli.dirs, [[half("model.weight", WEIGHT, 0)]] * 2)
    assert "is missing" in refusal(cli, "huggingface")


@pytest.mark.parametrize(
    "aux_state", [{"broadcast_buffers": ["model.mean"]}, {"data_parallel": 2}, {"deepspeed": {}}, {}]
)
def test_differing_buffers_come_from_the_first_replica(cli: Cli, aux_state: dict[str, Any]) -> None:
    save_ranks(cli.dirs, [[local("model.mean", WEIGHT + rank, kind="volatile")] for rank in range(2)], aux_state)
    if not aux_state:  # the ranks are not known to be replicas
        assert "rank-local" in refusal(cli, "huggingface")
        return
    assert "the first rank's were exported: model.mean" in export(cli, "huggingface")[1]["notes"][1]
    assert weights() == {"mean": WEIGHT.tolist()}


def test_weights_only_keeps_the_names_of_safetensors(cli: Cli) -> None:
    save_sharded_job(cli.dirs)
    assert export(cli, "safetensors", "--weights-only")[0] == 0
    assert weights() == {"model.net.embed.weight": WEIGHT.tolist()}


def test_the_keys_of_a_dcp_export_can_be_chosen(cli: Cli) -> None:
    save_sharded_job(cli.dirs, extra={"lr": {"last_epoch": 8}, "odd": {"array": np.zeros(2)}})
    _, document = export(cli, "dcp", "--model-key", "app.model", "--optimizer-key", "app.optim")
    assert document["notes"][0].startswith("extra.odd is not exported")
    assert dcp_keys() == {
        "app.model.net.embed.weight",
        "app.model.net.head.weight",
        "app.optim.state.net.embed.weight.exp_avg",
        "app.optim.state.net.embed.weight.step",
        *(f"app.optim.param_groups.0.{key}" for key in (*ADAMW, "params")),
        "extra.lr.last_epoch",
        "step",
    }


def test_master_weights_next_to_the_optimizer_state_are_reported(cli: Cli) -> None:
    optimizer = {"class": "AdamW", "params": [["weight"]], "groups": [ADAMW]}
    save_ranks(
        cli.dirs, [[local("model.weight", WEIGHT), local("optim.main.weight", WEIGHT)]], {"optimizers": [optimizer]}
    )
    assert export(cli, "dcp")[1]["notes"][0].endswith("are not exported: optim.main.weight.")


def test_optimizer_attributes_stay_out_of_the_exported_state(cli: Cli) -> None:
    name = "optim.0.weight.@masters/#number"
    optimizer = {"class": "AdamW", "params": [["weight"]], "groups": [ADAMW], "other": {"weight": {"@n/#param": 1}}}
    save_ranks(cli.dirs, [[local("model.weight", WEIGHT), local(name, WEIGHT)]], {"optimizers": [optimizer]})
    assert export(cli, "dcp")[1]["notes"][0].endswith(f"are not exported: {name}.")
    assert not any("@" in key for key in dcp_keys())


def test_flat_master_weights_need_weights_only(cli: Cli) -> None:
    save_sharded_job(cli.dirs, optimizers=[{"class": "AdamW", "params": [["group0.0"]], "groups": [ADAMW]}])
    assert "Pass --weights-only" in refusal(cli, "dcp")
    assert export(cli, "dcp", "--weights-only")[0] == 0
    assert dcp_keys() == {"model.net.embed.weight", "model.net.head.weight"}


@pytest.mark.parametrize("format_name", ["safetensors", "huggingface"])
def test_a_model_at_the_top_level_of_a_dcp_state_dict_is_complete(cli: Cli, format_name: str) -> None:
    paths = [
        ("model.embed.weight",),
        ("lm_head.weight",),
        ("optimizer", "state.lm_head.weight.exp_avg"),
        ("data", "rng"),
    ]
    names = [".".join(path) for path in paths]
    aux_state = store_aux_state(paths, dict.fromkeys(names, ("F32", WEIGHT.shape)), {})
    save_ranks(cli.dirs, [[half(name, WEIGHT, rank) for name in names] for rank in range(2)], aux_state)
    assert export(cli, format_name, "--weights-only")[0] == 0
    assert weights().keys() == {"model.embed.weight", "lm_head.weight"}


@FORMATS
def test_a_write_error_leaves_no_directory(cli: Cli, monkeypatch: pytest.MonkeyPatch, format_name: str) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    save_sharded_job(cli.dirs)
    module = "dcp.exporter" if format_name == "dcp" else "to_huggingface"
    monkeypatch.setattr(f"baftd.convert.{module}.write_files", fail)  # after all tensors are written
    assert "no_room" in refusal(cli, format_name)


@FORMATS
def test_tensors_are_streamed(cli: Cli, monkeypatch: pytest.MonkeyPatch, format_name: str) -> None:
    large = np.ones((8192, 1024), np.float32)
    save_ranks(cli.dirs, [[half("model.weight", large, rank)] for rank in range(2)])
    monkeypatch.setattr("baftd.convert.tensor_reader._BLOCK", 1 << 20)
    tracemalloc.start()
    try:
        assert export(cli, format_name)[0] == 0
        assert tracemalloc.get_traced_memory()[1] < large.nbytes / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "arguments",
    [
        ("--weights-only",),
        ("--to", "out", "--format", "mindspore", "--weights-only"),
        ("--to", "out", "--module", "net"),
        ("--to", "out", "--format", "huggingface", "--optimizer-key", "optim"),
    ],
)
def test_options_of_another_format_are_refused(cli: Cli, arguments: tuple[str, ...]) -> None:
    code, _, error = cli("restore", "--job", "gpt", *arguments)
    assert (code, "requires --to DIR --format" in error) == (2, True)
