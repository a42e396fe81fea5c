"""Test `baftd export` and its lossy `--dtype`. PyTorch's own conversion is the reference."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.formats.pretrained import PretrainedModel, SavedDirectory, encode_models
from baftd.formats.tensor_subclasses import encode_subclasses
from tests.support.cli import Cli
from tests.support.torch_saved import WEIGHT, Part, local, save_ranks, save_sharded_job

DTYPES = pytest.mark.parametrize(("name", "dtype"), [("bf16", torch.bfloat16), ("fp16", torch.float16)])
TAGS = {torch.float64: "F64", torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16", torch.int64: "I64"}


def export(cli: Cli, *arguments: str, verb: str = "export", to: str = "out") -> tuple[int, dict[str, Any]]:
    return cli.json(verb, "--job", "gpt", "--durable-dir", str(cli.dirs.durable), "--to", to, *arguments)


def refusal(cli: Cli, *arguments: str) -> str:
    code, document = export(cli, *arguments, to="exports/out")
    assert code != 0
    assert not list(Path().glob("exports/*")), "a failed export must leave nothing behind"
    return str(document["error"])


def part(name: str, tensor: torch.Tensor) -> Part:
    data = tensor.reshape(-1).view(torch.uint8).numpy().tobytes()
    return TensorEntry(f"model.{name}", TAGS[tensor.dtype], tuple(tensor.shape), len(data)), data


def metadata(path: str) -> dict[str, str]:
    with safe_open(path, "pt") as file:
        return dict(file.metadata())


def test_export_writes_the_same_files_as_restore_to(cli: Cli) -> None:
    save_sharded_job(cli.dirs)
    code, document = export(cli)
    assert (code, document["kind"], document["lossy"], document["tensors"]) == (0, "export", False, 4)
    assert export(cli, verb="restore", to="old")[0] == 0
    assert Path("out/model.safetensors").read_bytes() == Path("old/model.safetensors").read_bytes()
    assert "baft.lossy" not in metadata("out/model.safetensors")


@DTYPES
def test_weights_are_rounded_as_pytorch_rounds_them(cli: Cli, name: str, dtype: torch.dtype) -> None:
    # Every upper half of a float32, with lower halves at and around the ties of both types. It spans several blocks.
    lower = np.array([0, 1, 0x0FFF, 0x1000, 0x1001, 0x3000, 0x7FFF, 0x8000, 0x8001, 0xFFFF], np.uint32)
    values = torch.from_numpy(((np.arange(1 << 16, dtype=np.uint32)[:, None] << 16) | lower).view(np.float32))
    values = values[~values.isfinite() | (values.abs() <= 65000) | (values.abs() <= torch.finfo(dtype).max)]
    small = values[values.abs() < 65000][::97]
    tensors = {"single": values, "double": small.double(), "half": small.half(), "brain": small.bfloat16()}
    tensors |= {"scalar": torch.tensor(0.1), "empty": torch.empty(0, 3), "count": torch.tensor([2**40 + 1])}
    save_ranks(cli.dirs, [[part(key, tensor) for key, tensor in tensors.items()]])
    assert export(cli, "--dtype", name)[0] == 0
    expected = {f"model.{key}": each.to(dtype) if each.is_floating_point() else each for key, each in tensors.items()}
    torch.testing.assert_close(load_file("out/model.safetensors"), expected, rtol=0, atol=0, equal_nan=True)


@DTYPES
def test_a_sharded_job_exports_only_its_weights_and_is_marked(cli: Cli, name: str, dtype: torch.dtype) -> None:
    save_sharded_job(cli.dirs)
    _, document = export(cli, "--dtype", name)
    assert (document["lossy"], document["bytes"]) == (True, WEIGHT.nbytes // 2)
    assert "No job can resume from it" in document["notes"][-1]
    expected = {"model.net.embed.weight": torch.from_numpy(WEIGHT).to(dtype)}
    torch.testing.assert_close(load_file("out/model.safetensors"), expected, rtol=0, atol=0)
    marker = json.loads(metadata("out/model.safetensors")["baft.lossy"])
    assert marker == {"version": 1, "dtype": TAGS[dtype], "job": "gpt", "step": 8}


def test_every_file_of_a_hugging_face_model_is_marked_and_its_config_names_the_dtype(cli: Cli) -> None:
    directory = SavedDirectory({"a": "model.a", "b": "model.b"}, {"config.json": '{"dtype": "float32", "n": 1}'})
    models = encode_models([PretrainedModel("", "model.", [directory])])
    save_ranks(cli.dirs, [[local("model.a", WEIGHT), local("model.b", -WEIGHT)]], {"pretrained": models})
    _, document = export(cli, "--format", "huggingface", "--dtype", "bfloat16", "--max-shard-size", "50 B")
    assert ["baft.lossy" in metadata(file) for file in document["files"] if file.endswith("tensors")] == [True, True]
    assert json.loads(Path("out/config.json").read_text()) == {"dtype": "bfloat16", "n": 1}


def test_a_finite_value_never_becomes_infinite(cli: Cli) -> None:
    save_ranks(cli.dirs, [[part("mask", torch.tensor([torch.finfo(torch.float32).min]))]])
    assert "model.mask has values that are too large for float16" in refusal(cli, "--dtype", "fp16")
    assert export(cli, "--dtype", "bf16")[0] == 0
    assert load_file("out/model.safetensors")["model.mask"].item() == torch.finfo(torch.bfloat16).min


@pytest.mark.parametrize("kind", ["subclass", "packed"])
def test_quantized_weights_are_refused(cli: Cli, kind: str) -> None:
    if kind == "subclass":
        leaf = {"dtype": "F32", "shape": [6, 4], "host": False}
        wrapper = {**leaf, "class": ["a", "Scaled"], "stride": [4, 1], "context": None, "others": None}
        aux_state = encode_subclasses({"model.weight": {**wrapper, "inner": {"codes": leaf}}})
        save_ranks(cli.dirs, [[local("model.weight.codes", WEIGHT)]], aux_state)
    else:
        aux_state = {"custom": {"model": {"entries": {"layer.weight.absmax": 1}}}}
        save_ranks(cli.dirs, [[local("model.layer.weight", WEIGHT.reshape(-1, 1))]], aux_state)
    assert "cannot round quantized weights" in refusal(cli, "--dtype", "bf16")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--dtype", "int8"), "expected bf16 or fp16"),
        (("--dtype", "bf16", "--format", "dcp"), "--format safetensors or huggingface"),
        (("--dtype", "bf16", "--format", "mindspore"), "--format safetensors or huggingface"),
    ],
)
def test_other_dtypes_and_importable_formats_are_refused(cli: Cli, arguments: tuple[str, ...], message: str) -> None:
    assert message in refusal(cli, *arguments)
