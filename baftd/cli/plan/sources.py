"""The flags that select the layout for `baftd plan`: a running job, a file, strategy files or model dimensions."""

from __future__ import annotations

import argparse
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.cli.common.options import ask_daemon, integer_argument, job_name, resolve_settings, size_argument
from baftd.errors import UsageError
from baftd.tools.plan.sources import (
    LayoutSource,
    layout_file,
    source_from_job,
    source_from_mindspore,
    source_from_model,
    source_from_size,
)

if TYPE_CHECKING:
    from baftd.checkpoint.sharding.mesh import ParallelDescription
    from baftd.tools.plan.transformer import TransformerShape

__all__ = ["add_source_arguments", "count_argument", "parse_stage_layers", "read_source"]

_MODEL_FLAGS = {
    "layers": "number of layers",
    "hidden": "hidden size",
    "heads": "attention heads",
    "kv_heads": "key-value heads [same as --heads]",
    "ffn": "hidden size of the feed-forward layer [4 x hidden]",
    "vocab": "vocabulary size",
    "seq": "sequence length, for learned position embeddings",
    "experts": "experts per layer [none]",
}
_FIELDS = {"seq": "sequence"}
"""Flags whose `TransformerShape` field has a different name."""
_PARALLEL_FLAGS = {
    "tp": "tensor parallel size",
    "pp": "pipeline parallel size [with --mindspore: from the files]",
    "dp": "data parallel size",
    "cp": "context parallel size",
    "ep": "expert parallel size, within dp x cp",
    "etp": "tensor parallel size of expert layers [tp]",
    "vpp": "model chunks per pipeline rank (interleaved schedule)",
    "zero": "ZeRO stage: 0 replicates optimizer state, 1 shards it, 3 also shards parameters [0]",
}
_OTHER_MODEL_FLAGS = ("order", "stage_layers", "dtype", "optimizer", "style")
_STYLES: dict[str, dict[str, Any]] = {
    "gpt": {},
    "llama": {"gated": True, "bias": False, "norm_bias": False, "learned_positions": False, "tied": False},
}
_OPTIMIZERS = {"adam": ("exp_avg", "exp_avg_sq"), "momentum": ("momentum",), "none": ()}
count_argument = partial(integer_argument, maximum=10**9 - 1)


def add_source_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that select or describe the layout."""
    group = parser.add_argument_group("layout source (choose one)")
    choice = group.add_mutually_exclusive_group()
    choice.add_argument("--job", type=job_name, help="a job that is running on this node")
    choice.add_argument(
        "--layout", type=Path, metavar="FILE", help="a layout declaration (.toml, .json) or saved layout"
    )
    choice.add_argument("--mindspore", type=Path, metavar="DIR", help="directory of MindSpore strategy and group files")
    choice.add_argument(
        "--preset", metavar="NAME", help="a published model, such as gpt-175b; `--preset list` lists them"
    )
    choice.add_argument(
        "--rank-bytes", type=size_argument, metavar="SIZE", help="state of each of --world ranks that share no tensors"
    )
    group.add_argument(
        "--shapes", type=Path, metavar="FILE", help="with --mindspore: JSON file with each weight's global shape"
    )
    model = parser.add_argument_group("model dimensions (also override a preset)")
    for name, text in _MODEL_FLAGS.items():
        model.add_argument(f"--{name.replace('_', '-')}", type=count_argument, metavar="N", help=text)
    model.add_argument(
        "--style", type=str.lower, choices=list(_STYLES), help="gpt: biases, learned positions, tied embedding [gpt]"
    )
    model.add_argument("--dtype", metavar="TYPE", help="parameter dtype: BF16, F16, F32 ... [BF16]")
    model.add_argument(
        "--optimizer",
        type=str.lower,
        choices=list(_OPTIMIZERS),
        help="optimizer, with F32 state and master weights [adam]",
    )
    parallel = parser.add_argument_group("parallelism (Megatron-LM terms)")
    for name, text in _PARALLEL_FLAGS.items():
        parallel.add_argument(f"--{name}", type=count_argument, metavar="N", help=text)
    parallel.add_argument("--order", metavar="AXES", help="rank order, fastest-varying axis first [tp-cp-ep-dp-pp]")
    parallel.add_argument(
        "--world",
        type=count_argument,
        metavar="N",
        help="world size; determines dp if that is not given [with --mindspore: from the files]",
    )
    parallel.add_argument("--stage-layers", metavar="LIST", help="layers per stage, such as 7,8x14,7 [equal]")


def parse_stage_layers(text: str) -> tuple[int, ...]:
    """Parse a list such as "7,8x14,7", in which 8x14 repeats 8 fourteen times. Raise `UsageError` if it is invalid."""
    found: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*([0-9]{1,6})(?:x([0-9]{1,4}))?\s*", part)
        if match is None:
            raise UsageError(f"--stage-layers {text}: {part!r} is neither a number nor NUMBERxTIMES, such as 8x14.")
        found += [int(match[1])] * int(match[2] or 1)
    return tuple(found)


def read_source(arguments: argparse.Namespace) -> LayoutSource:
    """Load the layout that the arguments select. Raise `UsageError` for conflicting flags."""
    model = [name for name in _MODEL_FLAGS if getattr(arguments, name) is not None]
    parallel = [
        name for name in (*_PARALLEL_FLAGS, *_OTHER_MODEL_FLAGS, "world") if getattr(arguments, name) is not None
    ]
    sources = ("job", "layout", "mindspore", "rank_bytes")
    given = [f"--{name.replace('_', '-')}" for name in sources if getattr(arguments, name) is not None]
    if arguments.shapes is not None and given != ["--mindspore"]:
        raise UsageError("--shapes requires --mindspore.")
    if given:
        allowed = {"--mindspore": ["pp", "world", "dtype"], "--rank-bytes": ["world"]}.get(given[0], [])
        conflicting = [name for name in (*model, *parallel) if name not in allowed]
        if conflicting:
            flag = f"--{conflicting[0].replace('_', '-')}"
            raise UsageError(f"{flag} cannot be used with {given[0]}, which already defines the layout.")
        if arguments.job is not None:
            return _from_job(arguments)
        if arguments.layout is not None:
            return layout_file(arguments.layout)
        if arguments.rank_bytes is not None:
            if not (arguments.rank_bytes and arguments.world):
                raise UsageError("--rank-bytes requires --world, and both must be greater than 0.")
            return source_from_size(arguments.rank_bytes, arguments.world)
        return source_from_mindspore(
            arguments.mindspore,
            shapes_file=arguments.shapes,
            world=arguments.world,
            stages=arguments.pp,
            dtype=arguments.dtype,
        )
    if arguments.preset is None and not model:
        raise UsageError(
            "nothing to plan for.",
            hint="Pass --job, --layout, --mindspore, --preset, --rank-bytes, or model dimensions such as --layers.",
        )
    return _from_dimensions(arguments)


def _from_job(arguments: argparse.Namespace) -> LayoutSource:
    from baftd.wire.messages import LayoutReply, LayoutRequest

    reply = ask_daemon(resolve_settings(arguments), LayoutRequest(job=arguments.job), LayoutReply)
    return source_from_job(reply)


def _from_dimensions(arguments: argparse.Namespace) -> LayoutSource:
    shape, name = _model_shape(arguments)
    return source_from_model(
        shape,
        name,
        _parallel_description(arguments),
        dtype=_parse_dtype(arguments.dtype or "BF16"),
        optimizer_states=_OPTIMIZERS[arguments.optimizer or "adam"],
        stage_layers=() if arguments.stage_layers is None else parse_stage_layers(arguments.stage_layers),
    )


def _parse_dtype(text: str) -> str:
    """Return the safetensors name of a dtype. Raise `UsageError` if it is unknown."""
    from baftd.checkpoint.serialization.shard import NATIVE_DTYPES
    from baftd.tools.plan.strict_table import nearest

    name = text.upper().replace("BFLOAT", "BF").replace("FLOAT", "F").replace("FP", "F")
    if name not in NATIVE_DTYPES:
        raise UsageError(f"--dtype {text}: unknown dtype{nearest(name, NATIVE_DTYPES)}.")
    return name


def _model_shape(arguments: argparse.Namespace) -> tuple[TransformerShape, str]:
    from baftd.tools.plan.presets import preset
    from baftd.tools.plan.transformer import TransformerShape

    dimensions = {
        _FIELDS.get(name, name): getattr(arguments, name)
        for name in _MODEL_FLAGS
        if getattr(arguments, name) is not None
    }
    style = _STYLES[arguments.style] if arguments.style else {}
    if arguments.preset is not None:
        if arguments.style:
            raise UsageError(
                f"--style cannot be used with preset {arguments.preset}, which defines its own architecture."
            )
        changed = " with modified " + ", ".join(dimensions) if dimensions else ""
        found = preset(arguments.preset)
        if "sequence" in dimensions and not found.learned_positions:
            raise UsageError(f"--seq applies to learned position embeddings, but {arguments.preset} has none.")
        return replace(found, **dimensions), arguments.preset + changed
    missing = [name for name in ("layers", "hidden", "heads", "vocab") if name not in dimensions]
    if missing:
        raise UsageError(f"missing model dimensions: --{', --'.join(missing)}.", hint="Or use --preset.")
    if not style.get("learned_positions", True):
        if "sequence" in dimensions:
            raise UsageError(f"--seq applies to learned position embeddings, but --style {arguments.style} has none.")
        dimensions["sequence"] = 1
    if "sequence" not in dimensions:
        raise UsageError(
            "missing model dimensions: --seq.", hint="Or use --style llama, which has no learned positions."
        )
    return TransformerShape(**dimensions, **style), f"{arguments.style or 'gpt'} model"


def _parallel_description(arguments: argparse.Namespace) -> ParallelDescription:
    from baftd.checkpoint.sharding.mesh import ParallelDescription

    words = [
        f"{name}={getattr(arguments, name)}"
        for name in (*_PARALLEL_FLAGS, "order")
        if getattr(arguments, name) is not None
    ]
    return ParallelDescription.parse(",".join(words), arguments.world)
