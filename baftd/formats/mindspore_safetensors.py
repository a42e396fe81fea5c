"""MindSpore's `.safetensors` files: the header of one, written and read.

`__metadata__` has "format": "ms"; the name of each parameter of type Int4, which is stored as I8; "crc_num", the CRC-32
of name and bytes of all parameters by their names; and "remove_redundancy", "True" where each parameter is in the file
of one of the ranks that hold it.

Sources: https://github.com/huggingface/safetensors#format, `save_checkpoint` and `load_checkpoint` of MindSpore 2.10.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NoReturn

from baftd.errors import FormatError
from baftd.formats.mindspore_checkpoint import CheckpointFile, Parameter, Reading, check_parameter
from baftd.formats.mindspore_types import tag_of, type_of

__all__ = ["read_header", "render_header"]

MAX_HEADER = 100_000_000
"""Bytes of JSON that safetensors accepts."""
_ALIGNMENT = 64


def render_header(parameters: Sequence[tuple[str, str, tuple[int, ...], int]]) -> bytes:
    """The header of a file that has these parameters, one behind the other: (name, MindSpore's type, shape, bytes)."""
    metadata = {"format": "ms"} | {name: dtype for name, dtype, _, _ in parameters if dtype == "Int4"}
    described: dict[str, Any] = {"__metadata__": metadata}
    at = 0
    for name, dtype, shape, nbytes in parameters:
        tag = "I8" if dtype == "Int4" else tag_of(dtype)
        described[name] = {"dtype": tag, "shape": shape, "data_offsets": (at, at + nbytes)}
        at += nbytes
    text = json.dumps(described, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % _ALIGNMENT)
    return len(text).to_bytes(8, "little") + text


def read_header(read: Reading, size: int, source: str) -> CheckpointFile:
    """Find all parameters of a file of `size` bytes named `source`. Their content is not read.

    Raises FormatError naming file and parameter for a file that is cut off, or no such file.
    """

    def refuse(why: str) -> NoReturn:
        raise FormatError(f"{source}: {why}.")

    length = int.from_bytes(read(0, 8), "little")
    if size < 8 or not 2 <= length <= min(MAX_HEADER, size - 8):
        refuse("it is no safetensors file, or cut off in its header")
    try:
        described = json.loads(read(8, length))
    except (ValueError, RecursionError) as error:
        refuse(f"its header is not JSON ({error})")
    if not isinstance(described, dict):
        refuse("its header is no JSON object")
    metadata = described.pop("__metadata__", {})
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        refuse("its metadata is no object of texts")
    begin = 8 + length
    found: list[Parameter] = []
    for name, one in sorted(described.items()):
        if name.encode(errors="replace").decode() != name:
            refuse(f"parameter name {name!r} is not valid Unicode")
        known = one if isinstance(one, dict) else {}
        tag, shape, offsets = known.get("dtype"), _sizes(known.get("shape")), _sizes(known.get("data_offsets"))
        if not isinstance(tag, str) or shape is None or offsets is None or len(offsets) != 2:
            refuse(f"parameter {name!r} is described by {str(one)[:80]}")
        start, stop = offsets
        if not start <= stop <= size - begin:
            refuse(f"parameter {name!r} ends at byte {begin + stop}, and the file has {size}: it is cut off")
        dtype = metadata[name] if name in metadata and tag == "I8" else type_of(tag)
        found.append(Parameter(name, dtype, shape, ((begin + start, stop - start),)))
        check_parameter(found[-1], source)
    if not found:
        refuse("it has no parameters")
    if size != max(span[0] + span[1] for one in found for span in one.spans):
        refuse("something stands behind its last parameter")
    crc = metadata.get("crc_num")
    if crc is not None and not (crc.isascii() and crc.isdecimal() and len(crc) <= 10):
        refuse(f"its crc_num {crc[:40]!r} is no number")
    covered: list[bytes | tuple[int, int]] = []
    for one in found:
        covered += [one.name.encode(), *one.spans]
    shared = metadata.get("remove_redundancy") == "True"
    return CheckpointFile(tuple(found), None if crc is None else int(crc), tuple(covered), shared=shared)


def _sizes(value: object) -> tuple[int, ...] | None:
    return tuple(value) if isinstance(value, list) and all(type(one) is int and one >= 0 for one in value) else None
