"""Map between MindSpore type names and safetensors dtype tags."""

from __future__ import annotations

from baftd.checkpoint.serialization.shard import NATIVE_DTYPES

__all__ = ["element_bytes", "tag_of", "type_of"]

_TAGS = {
    "Bool": "BOOL", "Int8": "I8", "UInt8": "U8", "Int16": "I16", "UInt16": "U16", "Int32": "I32", "UInt32": "U32",
    "Int64": "I64", "UInt64": "U64", "Float16": "F16", "BFloat16": "BF16", "Float32": "F32", "Float64": "F64",
    "Float8E4M3FN": "F8_E4M3", "Float8E5M2": "F8_E5M2",
}  # fmt: skip
_TYPES = {tag: name for name, tag in _TAGS.items()}
_NOT_LOADED = frozenset({"Float8E4M3FN", "Float8E5M2"})


def tag_of(dtype: str) -> str:
    """Convert a MindSpore type name to its tag ("Float32" -> "F32"). Tags and unknown names are unchanged."""
    return _TAGS.get(dtype, dtype)


def type_of(tag: str) -> str:
    """Convert a safetensors tag to its MindSpore type name. Unknown tags are unchanged."""
    return _TYPES.get(tag, tag)


def element_bytes(dtype: str) -> int | None:
    """Return the stored bytes per element of a MindSpore type, or None if `load_checkpoint` cannot load it."""
    if dtype == "Int4":
        return 1
    return None if dtype in _NOT_LOADED or dtype not in _TAGS else NATIVE_DTYPES[_TAGS[dtype]]
