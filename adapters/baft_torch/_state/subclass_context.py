"""Convert the non-tensor context of `__tensor_flatten__` to and from JSON values, without importing or running code.

Numbers, strings, containers, dtypes, sizes and devices are saved. Any other object, such as a configuration dataclass,
is only described. When it is loaded, the live tensor must have a matching object in the same place.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

import torch

from baft_torch._util.dtypes import dtype_of, tag_of
from baftd.errors import FormatError

__all__ = ["ContextError", "decode_context", "encode_context"]

_ATOMS = frozenset({type(None), bool, int, str})
_SEQUENCES: dict[str, type[Any]] = {"list": list, "tuple": tuple, "size": torch.Size}
_SEQUENCE_TAGS = {kind: tag for tag, kind in _SEQUENCES.items()}


class ContextError(ValueError):
    """A context cannot be saved or restored. The message is a clause."""


def encode_context(value: Any) -> Any:
    """Return an atom, or a list that begins with a tag. Raise ContextError if `value` contains a tensor."""
    kind = type(value)
    if kind in _ATOMS:
        return value
    if kind in _SEQUENCE_TAGS:
        return [_SEQUENCE_TAGS[kind], *map(encode_context, value)]
    if kind is torch.dtype:
        return ["dtype", tag_of(value) or str(value)]
    if kind is float:
        return ["float", value.hex()]
    if kind is bytes:
        return ["bytes", value.hex()]
    if kind is dict:
        return ["dict", *([encode_context(key), encode_context(item)] for key, item in value.items())]
    if kind is torch.device:
        return ["device", value.type]  # the rank may resume on another device of this type
    if isinstance(value, torch.Tensor):
        raise ContextError("its __tensor_flatten__() returns a tensor as part of the context")
    if isinstance(value, Enum):
        return ["enum", kind.__qualname__, value.name]
    names = [each.name for each in fields(value)] if is_dataclass(kind) else getattr(kind, "_fields", ())
    label = str(getattr(value, "__qualname__", kind.__qualname__))
    return ["object", label, {name: encode_context(getattr(value, name)) for name in names}]


def decode_context(saved: Any, live: Any) -> Any:
    """Invert `encode_context`, taking objects that are not data from `live`, which may be None.

    Raises:
        ContextError: `live` has no matching object.
        FormatError: `saved` is malformed.
    """
    if type(saved) in _ATOMS:
        return saved
    match saved:
        case [str(tag), *items] if tag in _SEQUENCES:
            others = live if isinstance(live, list | tuple) and len(live) == len(items) else [None] * len(items)
            return _SEQUENCES[tag](list(map(decode_context, items, others)))
        case ["dict", *pairs]:
            found = dict(live) if isinstance(live, dict) else {}  # a newer library may have further keys
            for saved_key, item in pairs:
                key = decode_context(saved_key, None)
                found[key] = decode_context(item, found.get(key))
            return found
        case ["float", str(text)]:
            return float.fromhex(text)
        case ["bytes", str(text)]:
            return bytes.fromhex(text)
        case ["device", str(kind)]:
            return live if isinstance(live, torch.device) else torch.device(kind)
        case ["dtype", str(tag)] if dtype_of(tag) is not None:
            return dtype_of(tag)
        case ["dtype" | "enum" | "object", str(label), *_]:
            if not _matches(saved, encode_context(live)):
                raise ContextError(f"its context had {_format(saved)}, but now has {live!r} in place of that {label}")
            return live
    raise FormatError(f"invalid context of a tensor subclass in the auxiliary state: {str(saved)[:100]}.")


def _matches(saved: Any, live: Any) -> bool:
    """Compare two encodings. Fields that only one version of a class has are ignored."""
    if isinstance(saved, dict) and isinstance(live, dict):
        return all(_matches(saved[name], live[name]) for name in saved.keys() & live.keys())
    if isinstance(saved, list) and isinstance(live, list):
        return len(saved) == len(live) and all(map(_matches, saved, live))
    return bool(saved == live)


def _format(saved: Any) -> str:
    match saved:
        case ["object", label, dict(values)]:
            return f"{label}({', '.join(f'{name}={_format(value)}' for name, value in values.items())})"
        case ["enum", label, name]:
            return f"{label}.{name}"
        case ["float", text]:
            return repr(float.fromhex(text))
        case [_, *items]:
            return f"[{', '.join(map(_format, items))}]"
    return repr(saved)
