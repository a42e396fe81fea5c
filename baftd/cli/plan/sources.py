"""Where `baftd plan` gets its layout from: a running job, a file, MindSpore's strategy files, or numbers of a model."""

from __future__ import annotations

import argparse
import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.capacity.sources import Source, layout_file, source_from_job, source_from_mindspore, source_from_model
from baftd.capacity.sources import read_shapes as _shapes
from baftd.cli.common.options import ask, connect, job_name, settings_of
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baftd.checkpoint.sharding.mesh import ParallelDescription
    from baftd.formats.transformer import TransformerShape

__all__ = ["_shapes", "add_source_arguments", "count", "layout_file", "read_source", "whole_numbers"]

_MODEL = {
    "layers": "layers",
    "hidden": "width of the model",
    "heads": "attention heads",
    "kv_heads": "key-value heads [as many as heads]",
    "ffn": "width of the feed-forward layer [4 x hidden]",
    "vocab": "size of the vocabulary",
    "seq": "positions, where they are learned",
    "experts": "experts of each layer [none]",
}
_FIELDS = {"seq": "sequence"}
"""Flags whose field of `TransformerShape` has another name."""
_PARALLEL = {
    "tp": "tensor parallel",
    "pp": "pipeline stages [--mindspore: as the files say]",
    "dp": "data parallel",
    "cp": "context parallel",
    "ep": "expert parallel, within dp x cp",
    "etp": "tensor parallel of expert layers [tp]",
    "vpp": "model chunks of each pipeline rank (interleaved schedule)",
    "zero": "0: optimizer states whole on every data-parallel rank, 1: divided, 3: parameters too [0]",
}
_OTHERS = ("order", "stage_layers", "dtype", "optimizer", "style")
_STYLES: dict[str, dict[str, Any]] = {
    "gpt": {},
    "llama": {"gated": True, "bias": False, "norm_bias": False, "learned_positions": False, "tied": False},
}
_OPTIMIZERS = {"adam": ("exp_avg", "exp_avg_sq"), "momentum": ("momentum",), "none": ()}
_MOST_COUNT = 10**9 - 1


def add_source_arguments(parser: argparse.ArgumentParser) -> None:
    """The flags that say what is planned for."""
    group = parser.add_argument_group("what is planned for (one of these)")
    one = group.add_mutually_exclusive_group()
    one.add_argument("--job", type=job_name, help="a job that runs on this node")
    one.add_argument("--layout", type=Path, metavar="FILE", help="a declaration (.toml, .json), or a saved layout")
    one.add_argument("--mindspore", type=Path, metavar="DIR", help="directory of MindSpore's strategy and group files")
    one.add_argument("--preset", metavar="NAME", help="a published model, such as gpt-175b; `--preset list` names them")
    group.add_argument(
        "--shapes", type=Path, metavar="FILE", help="with --mindspore: JSON of whole shapes by parameter"
    )
    model = parser.add_argument_group("a model by its numbers (or changes of the preset)")
    for name, text in _MODEL.items():
        model.add_argument(f"--{name.replace('_', '-')}", type=count, metavar="N", help=text)
    model.add_argument(
        "--style", type=str.lower, choices=list(_STYLES), help="gpt: biases, learned positions, tied embedding [gpt]"
    )
    model.add_argument("--dtype", metavar="TYPE", help="of parameters: BF16, F16, F32 ... [BF16]")
    model.add_argument(
        "--optimizer", type=str.lower, choices=list(_OPTIMIZERS), help="its states are F32, with a master weight [adam]"
    )
    parallel = parser.add_argument_group("how it is cut (Megatron's words)")
    for name, text in _PARALLEL.items():
        parallel.add_argument(f"--{name}", type=count, metavar="N", help=text)
    parallel.add_argument("--order", metavar="WORDS", help="axes, the fastest first [tp-cp-ep-dp-pp]")
    parallel.add_argument(
        "--world", type=count, metavar="N", help="ranks (of --mindspore too); dp follows where it is not given"
    )
    parallel.add_argument("--stage-layers", metavar="LIST", help="layers of each stage, such as 7,8x14,7 [equal]")


def count(text: str) -> int:
    """Argument type: a whole number, 0 or greater."""
    if not (text.isascii() and text.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number, 0 or greater")
    if len(text.lstrip("0")) > len(str(_MOST_COUNT)):
        raise argparse.ArgumentTypeError(f"{text!r} is more than {_MOST_COUNT:,}, the most that is taken")
    return int(text)


def whole_numbers(text: str) -> tuple[int, ...]:
    """Numbers from "7,8x14,7": a number, or NUMBERxTIMES. Raises UsageError."""
    found: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*([0-9]{1,6})(?:x([0-9]{1,4}))?\s*", part)
        if match is None:
            raise UsageError(f"--stage-layers {text}: {part!r} is no number and no NUMBERxTIMES, such as 8x14.")
        found += [int(match[1])] * int(match[2] or 1)
    return tuple(found)


def read_source(arguments: argparse.Namespace) -> Source:
    """The layout that the arguments ask for. Raises UsageError for flags that contradict each other."""
    model = [name for name in _MODEL if getattr(arguments, name) is not None]
    cut = [name for name in (*_PARALLEL, *_OTHERS, "world") if getattr(arguments, name) is not None]
    given = [f"--{name}" for name in ("job", "layout", "mindspore") if getattr(arguments, name) is not None]
    if arguments.shapes is not None and given != ["--mindspore"]:
        raise UsageError("--shapes is only read with --mindspore.")
    if given:
        allowed = {"pp", "world", "dtype"} if given == ["--mindspore"] else set()
        wrong = [name for name in (*model, *cut) if name not in allowed]
        if wrong:
            flag = f"--{wrong[0].replace('_', '-')}"
            raise UsageError(f"{flag} describes a model by numbers, but {given[0]} says all of that itself.")
        if arguments.job is not None:
            return _from_job(arguments)
        if arguments.layout is not None:
            return layout_file(arguments.layout)
        return source_from_mindspore(
            arguments.mindspore,
            shapes_file=arguments.shapes,
            world=arguments.world,
            stages=arguments.pp,
            dtype=arguments.dtype,
        )
    if arguments.preset is None and not model:
        raise UsageError(
            "nothing to plan for.", hint="Give --job, --layout, --mindspore, --preset, or --layers and its like."
        )
    return _from_numbers(arguments)


def _from_job(arguments: argparse.Namespace) -> Source:
    from baftd.wire.messages import LayoutReply, LayoutRequest

    with connect(settings_of(arguments)) as connection:
        reply = ask(connection, LayoutRequest(job=arguments.job), LayoutReply)
    return source_from_job(reply)


def _from_numbers(arguments: argparse.Namespace) -> Source:
    shape, name = _shape_of(arguments)
    return source_from_model(
        shape,
        name,
        _parallel_of(arguments),
        dtype=_dtype(arguments.dtype or "BF16"),
        optimizer_states=_OPTIMIZERS[arguments.optimizer or "adam"],
        stage_layers=() if arguments.stage_layers is None else whole_numbers(arguments.stage_layers),
    )


def _dtype(text: str) -> str:
    """The type of safetensors that this names. Raises UsageError."""
    from baftd.checkpoint.serialization.shard import NATIVE_DTYPES
    from baftd.formats.strict_table import nearest

    name = text.upper().replace("BFLOAT", "BF").replace("FLOAT", "F").replace("FP", "F")
    if name not in NATIVE_DTYPES:
        raise UsageError(f"--dtype {text}: there is no such type{nearest(name, NATIVE_DTYPES)}.")
    return name


def _shape_of(arguments: argparse.Namespace) -> tuple[TransformerShape, str]:
    from baftd.formats.presets import preset
    from baftd.formats.transformer import TransformerShape

    numbers = {
        _FIELDS.get(name, name): getattr(arguments, name) for name in _MODEL if getattr(arguments, name) is not None
    }
    style = _STYLES[arguments.style] if arguments.style else {}
    if arguments.preset is not None:
        if arguments.style:
            raise UsageError(
                f"--style says how a model by numbers is built, but preset {arguments.preset} says so itself."
            )
        changed = " with other " + ", ".join(numbers) if numbers else ""
        found = preset(arguments.preset)
        if "sequence" in numbers and not found.learned_positions:
            raise UsageError(f"--seq counts positions that are learned, but {arguments.preset} learns none.")
        return replace(found, **numbers), arguments.preset + changed
    missing = [name for name in ("layers", "hidden", "heads", "vocab") if name not in numbers]
    if missing:
        raise UsageError(f"a model by numbers needs --{', --'.join(missing)} too.", hint="Or take a --preset.")
    if not style.get("learned_positions", True):
        if "sequence" in numbers:
            raise UsageError(f"--seq counts positions that are learned, but --style {arguments.style} learns none.")
        numbers["sequence"] = 1
    if "sequence" not in numbers:
        raise UsageError("a model by numbers needs --seq too.", hint="Or --style llama, which learns no positions.")
    return TransformerShape(**numbers, **style), f"{arguments.style or 'gpt'} model"


def _parallel_of(arguments: argparse.Namespace) -> ParallelDescription:
    from baftd.checkpoint.sharding.mesh import ParallelDescription

    words = [
        f"{name}={getattr(arguments, name)}" for name in (*_PARALLEL, "order") if getattr(arguments, name) is not None
    ]
    return ParallelDescription.parse(",".join(words), arguments.world)
