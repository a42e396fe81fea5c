"""The descriptions of PyTorch wrapper subclasses in a rank's auxiliary state.

The key "subclasses" holds one JSON string, which is cheap to encode at every step boundary:

    {"descriptions": [...], "tensors": {tensor name: index into "descriptions"}}

A description has these keys:

    class                   [module, qualified name]. It is compared with live classes, and never imported.
    dtype, shape, stride    Those of the wrapper. Of a DTensor, those of its local tensor.
    context, others         What `__tensor_flatten__` returns besides tensors.
    inner                   By attribute, a further description, or {"dtype", "shape", "host"} for a saved entry.
    shard                   The global shape and this rank's ranges. Only for a sharded tensor, at the top level.

An auxiliary state with this key has format 2, so that older releases refuse it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from baftd.errors import FormatError

__all__ = ["AUX_FORMAT", "Description", "decode_subclasses", "encode_subclasses", "inner_names"]

AUX_FORMAT = 2
_AUX_KEY = "subclasses"
_MAX_DEPTH = 16

Description = Mapping[str, Any]


def encode_subclasses(tensors: Mapping[str, Description]) -> dict[str, object]:
    """Return the additions to the auxiliary state for these descriptions, by tensor name. There may be none."""
    if not tensors:
        return {}
    distinct: dict[str, int] = {}
    indices = {name: distinct.setdefault(json.dumps(each), len(distinct)) for name, each in tensors.items()}
    return {
        "format": AUX_FORMAT,
        _AUX_KEY: f'{{"descriptions": [{", ".join(distinct)}], "tensors": {json.dumps(indices)}}}',
    }


def decode_subclasses(aux_state: Mapping[str, Any]) -> dict[str, Description]:
    """Return the descriptions in an auxiliary state, by tensor name. Raise FormatError if they are malformed."""
    if _AUX_KEY not in aux_state:
        return {}
    try:
        found = json.loads(aux_state[_AUX_KEY])
        descriptions = found["descriptions"]
        if not all(_is_valid(each, _MAX_DEPTH) for each in descriptions):
            raise ValueError("a description lacks a field or is nested too deeply")
        return {name: descriptions[index] for name, index in found["tensors"].items()}
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise FormatError(f"invalid tensor subclasses in the auxiliary state: {error}.") from error


def _is_valid(value: Any, depth: int) -> bool:
    match value:
        case {"class": [str(), str()], "dtype": _, "shape": list(), "stride": list(), "context": _, "others": _}:
            return depth > 0 and all(
                _is_valid(each, depth - 1) if "class" in each else {"dtype", "shape", "host"} <= each.keys()
                for each in value["inner"].values()
            )
    return False


def inner_names(name: str, description: Description) -> Iterator[str]:
    """Yield the names of the entries that store the tensor `name`."""
    for key, inner in description["inner"].items():
        yield from inner_names(f"{name}.{key}", inner) if "class" in inner else (f"{name}.{key}",)
