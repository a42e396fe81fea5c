"""How the tensors inside the values of `attach(extra=)` are named and stored.

A small one is part of the auxiliary state. A large one is a tensor of the shard, and the auxiliary state has a
reference in its place. See docs/developers/formats.md.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection
from typing import Any

__all__ = [
    "ATOMS",
    "FORMAT_SUFFIX",
    "KIND",
    "NAMES_KEY",
    "OBJECT",
    "REFERENCE",
    "dtype_tag",
    "map_leaves",
    "stored_names",
]

ATOMS = frozenset({type(None), bool, int, float, str, bytes, complex})
KIND = "baft.kind"
"""The key that marks a dict as the stored form of another value, whose contents are under "value"."""
REFERENCE = "tensor.v1"
OBJECT = "object.v1"
NAMES_KEY = "extra_tensors"
"""The item of the auxiliary state that lists the tensors that references name."""
FORMAT_SUFFIX = "+tensors.1"
"""Follows the adapter's format number if there are references, so that older releases refuse the checkpoint."""

_DTYPE_TAGS = {
    "bool": "BOOL", "uint8": "U8", "int8": "I8", "uint16": "U16", "int16": "I16", "uint32": "U32", "int32": "I32",
    "uint64": "U64", "int64": "I64", "float16": "F16", "float32": "F32", "float64": "F64",
    "complex64": "C64", "complex128": "C128", "bfloat16": "BF16", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2",
}  # fmt: skip


def dtype_tag(name: str) -> str:
    """Return the safetensors tag for the name of a dtype in NumPy or MindSpore. Other names stay as they are."""
    return _DTYPE_TAGS.get(name.lower(), name)


def stored_names(aux_state: object) -> Collection[str]:
    """Return the names of the shard's tensors that belong to values of `extra`."""
    if isinstance(aux_state, dict) and str(aux_state.get("format")).endswith(FORMAT_SUFFIX):
        return frozenset(aux_state[NAMES_KEY])
    return ()


def map_leaves(tree: Any, name: str, change: Callable[[str, Any], object]) -> Any:
    """Copy a state tree, with `change(name, leaf)` in place of each reference, tensor or other uncommon value.

    A leaf's name is `name` followed by the keys and indices that lead to it in the user's value, separated by dots.
    """
    kind = type(tree)
    if kind in ATOMS:
        return tree
    if kind in (list, tuple):
        if ATOMS.issuperset(map(type, tree)):
            return tree
        return kind(map_leaves(item, f"{name}.{index}", change) for index, item in enumerate(tree))
    if not isinstance(tree, dict) or tree.get(KIND) == REFERENCE:
        return change(name, tree)
    mapped = copy.copy(tree)
    if KIND not in tree:
        mapped.update({key: map_leaves(item, f"{name}.{key}", change) for key, item in tree.items()})
    elif tree[KIND] in ("ordered", "counter"):
        mapped["value"] = [[key, map_leaves(item, f"{name}.{key}", change)] for key, item in tree["value"]]
    else:
        mapped["value"] = map_leaves(tree["value"], name, change)
    return mapped
