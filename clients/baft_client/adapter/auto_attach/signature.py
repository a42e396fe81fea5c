"""Summarize a training in digests that stay the same when its script restarts."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile, tee
from types import SimpleNamespace
from typing import Any

import msgspec

from baftd.telemetry import get_logger

__all__ = ["Signature", "digest_arguments", "digest_contents", "digest_values", "make_signature", "public_scalars"]

_OPERATIONAL_NAME = re.compile(
    r"(^|_)(resume|ckpt|checkpoint(s|ing)?|(local|node|global)_rank|master|port|world_size|devices?|gpus?|nodes|cpu|"
    r"workers?|num_proc|threads|pin_memory|prefetch|timeout|logs?|logging|logger|verbose|tqdm|report|run_(name|id)|"
    r"wandb|trackio|hub|token$|debug|cache|overwrite|save|eval|do|ddp|compile|accumulation|accumulate|ignore_data_skip)"
    r"(_|$)"
)
"""Options that an operator or a wrapper script changes between the runs of one training."""

_LIMIT_NAME = re.compile(r"((max|num|n|total)_)?(train(ing)?_)?(steps|epochs?|iters|time)")

_OUTPUT_NAME = re.compile(r"(out|output|default_root|run|exp|experiment|work|results?)_?(dir|path)")
"""Output directories, which scripts often name after a run ID that changes at each start."""

_SWITCH = re.compile(r"--(do|no|overwrite|verbose|debug)([-_]|$)")

_GENERATED_TEXT = re.compile(
    r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"  # UUID
    r"|tmp\.?\w{8,10}"
    r"|(\d{4}([-_/.]\d\d){2}|[A-Z][a-z]{2}\d\d(?=_\d\d)|\d\d([-_:]\d\d){2})([-_:.T/ ]\d{2,}(?![^\W_]))*"  # date, time
    r"|(?<![\d.])(\d{6,}([-_.T]\d{4,})*(?![0-9a-f])|[0-9a-f]{8,})"  # compact time, scheduler job ID, hash or address
)

_DEVICE_QUEUE = "__transfer_dataset__"
"""The attribute in which MindSpore's data sinking leaves a queue with a random name."""
_DTYPE = "\0dtype"

_MAX_SAMPLES = 64
_MAX_DEPTH = 8
_MAX_ITEMS = 50_000
_SCALARS = (bool, int, float, str, bytes, os.PathLike, enum.Enum, type(None))


class Signature(msgspec.Struct, frozen=True):
    """What distinguishes one training from another. It holds digests only, because values may be secret.

    Attributes:
        config: The model and each hyperparameter, by name. Trainings that differ in one are never the same.
        arguments: The script's name and its other command-line arguments.
        limit: The number of steps or epochs to train.
        data: A sample of the data, other inputs and the output directory. Some scripts change it at each start.
        weights: A sample of the initial weights. It only breaks ties, because many scripts do not seed them.
        command: The whole command line. It only breaks ties.
        contents: The whole sample of the data, or "" in a record of 0.3.0. As there, `data` ends at a NumPy dtype.
    """

    config: dict[str, str]
    arguments: str
    limit: str
    data: str
    weights: str
    command: str
    contents: str = ""

    def config_differences(self, other: Signature) -> list[str]:
        """Return the names in `config` that differ. Names that only one side has come from a framework upgrade."""
        return [name for name, value in self.config.items() if other.config.get(name, value) != value]

    def differences(self, other: Signature) -> list[str]:
        """Return the names of everything that differs, except for the tie-breakers."""
        fields = [name for name in ("arguments", "limit") if getattr(self, name) != getattr(other, name)]
        if self.data != other.data or (self.contents and other.contents and self.contents != other.contents):
            fields.append("data")
        return self.config_differences(other) + fields


def make_signature(
    *,
    model: object,
    hyperparameters: Mapping[str, Any],
    limit: object,
    data: object,
    weights: object,
    argv: Sequence[str],
) -> Signature:
    """Build a signature. Operational options and limits among the `hyperparameters` are left out."""
    config = {str(name): digest_values(value) for name, value in hyperparameters.items() if _is_relevant(str(name))}
    outputs = [config.pop(name) for name in sorted(config) if _OUTPUT_NAME.fullmatch(name)]
    config["model"] = digest_values(model)
    sample, legacy_sample = tee(islice(_sample(data, _MAX_DEPTH), _MAX_ITEMS))
    return Signature(
        config=config,
        arguments=digest_arguments(argv),
        limit=digest_values(limit),
        data=digest_contents([_digest(takewhile(_DTYPE.__ne__, legacy_sample)), outputs]),
        weights=digest_contents(weights),
        command=digest_values(list(argv)),
        contents=_digest(sample),
    )


def digest_arguments(argv: Sequence[str]) -> str:
    """Digest a command line without its operational options and limits."""
    kept, is_relevant = [os.path.basename(argv[0])] if argv else [], True
    for argument in argv[1:]:
        if option := re.match(r"--?([A-Za-z][\w.-]*)(=|$)|\+*([A-Za-z][\w.]*)=", argument):
            is_relevant = _is_relevant(option[1] or option[3])
        if is_relevant:
            kept.append(argument)
        if option and ("=" in argument or _SWITCH.match(argument)):
            is_relevant = True  # what follows is not its value
    return digest_values(kept)


def digest_values(value: object) -> str:
    """Digest nested configuration values, ignoring timestamps and generated names. Other objects count by type."""
    return _digest(_format_values(value, _MAX_DEPTH))


def digest_contents(value: object) -> str:
    """Digest a bounded sample of the arrays and containers in a dataset, loader or sampler.

    This reads attributes and never calls `__getitem__` of a dataset, which could draw random numbers or open files
    that data loader workers would then share.
    """
    return _digest(islice(_sample(value, _MAX_DEPTH), _MAX_ITEMS))


def public_scalars(owner: object) -> dict[str, Any]:
    """Return the public attributes of `owner` that are plain values."""
    return {name: value for name, value in _attributes(owner) if isinstance(value, _SCALARS)}


def _is_relevant(name: str) -> bool:
    name = name.lower().replace("-", "_")
    return not _OPERATIONAL_NAME.search(name.replace(".", "_")) and not _LIMIT_NAME.fullmatch(name.rpartition(".")[2])


def _digest(parts: Iterable[str]) -> str:
    total = hashlib.sha256()
    try:
        for part in parts:
            total.update(part.encode("utf-8", "replace") + b"\0")
    except Exception as error:  # noqa: BLE001  the script's objects, such as a config with an unresolved value
        note = f"auto-attach compares only part of this training's configuration or data: {error!r}"
        get_logger("client").warning("signature_incomplete", note=note)
    return total.hexdigest()[:12]


def _format_values(value: Any, depth: int) -> Iterator[str]:
    if isinstance(value, _SCALARS) or (type(value).__module__ == "numpy" and getattr(value, "ndim", None) == 0):
        text = str(value)
        if number := re.fullmatch(r"(.*=)?(-?[\d.]+(e[-+]?\d+)?)", text):
            is_unix_time = re.fullmatch(r"[12]\d{9}\.\d*[1-9]\d*", number[2])
            yield "*" if is_unix_time else text
        else:
            yield _GENERATED_TEXT.sub("*", text)
    elif depth and isinstance(value, Mapping):
        for name in sorted((name for name in value if _is_relevant(str(name))), key=str):
            yield str(name)
            yield from _format_values(value[name], depth - 1)
    elif depth and (isinstance(value, argparse.Namespace | SimpleNamespace) or dataclasses.is_dataclass(type(value))):
        yield from _format_values(getattr(value, "__dict__", {}), depth - 1)
    elif depth and isinstance(value, list | tuple):
        for item in value:
            yield from _format_values(item, depth - 1)
    else:
        yield type(value).__qualname__


def _attributes(owner: object) -> list[tuple[str, Any]]:
    """Return the instance attributes that can describe data: the public ones, and private containers."""
    return [
        (name, value)
        for name, value in sorted(getattr(owner, "__dict__", {}).items())
        if _is_relevant(name) and name != _DEVICE_QUEUE and not (name.startswith("_") and isinstance(value, _SCALARS))
    ]


def _sample(value: Any, depth: int) -> Iterator[str]:
    kind = type(value)
    library = kind.__module__.partition(".")[0]
    if isinstance(value, _SCALARS) or kind is range:
        yield str(value[:256] if isinstance(value, str | bytes) else value)
    elif library == "numpy" and hasattr(value, "shape"):
        yield from _sample_array(value, depth) if hasattr(value, "reshape") else (str(value.shape), _DTYPE)
    elif library == "torch" and kind.__name__ in ("Tensor", "Parameter"):  # reading a DTensor would communicate
        if not (value.is_meta or value.is_nested or value.is_quantized) and str(value.layout) == "torch.strided":
            yield from _sample_array(value.detach(), depth)
    elif not depth:
        return
    elif library == "pandas" and hasattr(kind, "iloc"):
        yield from _sample_array(value.iloc[:: _stride(len(value))].to_numpy(), depth)
    elif library in ("datasets", "pyarrow") and hasattr(kind, "to_pydict"):
        rows = range(0, value.num_rows, _stride(value.num_rows))
        yield from _sample([value.num_rows, *(value.slice(row, 1).to_pydict() for row in rows)], depth - 1)
    elif kind in (list, tuple):
        yield str(len(value))
        for item in value[:: _stride(len(value))]:
            yield from _sample(item, depth - 1)
    elif isinstance(value, dict):
        for item in islice(dict.values(value), _MAX_SAMPLES):
            yield from _sample(item, depth - 1)
    elif _holds_data(kind):
        yield kind.__qualname__
        for _, item in _attributes(value):
            yield from _sample(item, depth - 1)


def _holds_data(kind: type) -> bool:
    is_model = hasattr(kind, "named_parameters") or hasattr(kind, "parameters_and_names")
    is_collection = any(hasattr(kind, name) for name in ("__getitem__", "__iter__", "train_dataloader"))
    return is_collection and not is_model and not hasattr(kind, "__next__")


def _sample_array(array: Any, depth: int) -> Iterator[str]:
    shape = tuple(array.shape)
    index = tuple(slice(None, None, _stride(size, 4 if axis else _MAX_SAMPLES)) for axis, size in enumerate(shape))
    yield str(shape)
    values = (array[index] if shape else array).reshape(-1).tolist()
    if str(array.dtype) != "object":
        yield str(values)
    elif depth:
        yield from _sample(values, depth - 1)


def _stride(length: int, samples: int = _MAX_SAMPLES) -> int:
    return max(1, -(-length // samples))
