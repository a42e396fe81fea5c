"""Read and write the header of MindSpore `.safetensors` files.

`__metadata__` contains "format": "ms"; the name of each Int4 parameter, which is stored as I8; "crc_num", the CRC-32
of each parameter's name and data in name order; and "remove_redundancy", which is "True" if each parameter is saved by
only one of the ranks that hold it.

Sources: https://github.com/huggingface/safetensors#format, `save_checkpoint` and `load_checkpoint` of MindSpore 2.10.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NoReturn

from baftd.errors import FormatError
from baftd.formats.lossy import LOSSY_KEY
from baftd.formats.mindspore_checkpoint import CheckpointFile, Parameter, Reading, check_parameter
from baftd.formats.mindspore_types import tag_of, type_of
from baftd.limits import LARGEST, MAX_DIMENSIONS
from baftd.text.parsing import parse_json

__all__ = ["read_header", "render_header"]

MAX_HEADER = 100_000_000
"""Largest JSON header that safetensors accepts, in bytes."""
_ALIGNMENT = 64


def render_header(parameters: Sequence[tuple[str, str, tuple[int, ...], int]]) -> bytes:
    """Return the header for consecutive parameters, given as (name, MindSpore type, shape, bytes)."""
    metadata = {"format": "ms"} | {name: dtype for name, dtype, _, _ in parameters if dtype == "Int4"}
    header: dict[str, Any] = {"__metadata__": metadata}
    offset = 0
    for name, dtype, shape, nbytes in parameters:
        tag = "I8" if dtype == "Int4" else tag_of(dtype)
        header[name] = {"dtype": tag, "shape": shape, "data_offsets": (offset, offset + nbytes)}
        offset += nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % _ALIGNMENT)
    return len(text).to_bytes(8, "little") + text


def read_header(read: Reading, size: int, source: str) -> CheckpointFile:
    """Locate all parameters in the file `source` of `size` bytes, without reading their data.

    Raises:
        FormatError: The file is truncated or is not a safetensors file. The message names the file and parameter.
    """

    def fail(why: str) -> NoReturn:
        raise FormatError(f"{source}: {why}.")

    length = int.from_bytes(read(0, 8), "little")
    if size < 8 or not 2 <= length <= size - 8:
        fail("it is not a safetensors file, or its header is truncated")
    if length > MAX_HEADER:
        fail(f"it is not a safetensors file: its header has {length:,} bytes, but the limit is {MAX_HEADER:,}")
    try:
        header = parse_json(read(8, length).decode("utf-8-sig"), source, FormatError)
    except ValueError as error:
        fail(f"its header is not valid JSON ({error})")
    if not isinstance(header, dict):
        fail("its header is not a JSON object")
    metadata = header.pop("__metadata__", {})
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        fail("its metadata is not an object of strings")
    if LOSSY_KEY in metadata:
        fail("it is a lossy export (`baftd export --dtype`), which training cannot resume from. Use the checkpoint")
    begin = 8 + length
    parameters: list[Parameter] = []
    for name, entry in sorted(header.items()):
        if name.encode(errors="replace").decode() != name:
            fail(f"parameter name {name!r} is not valid Unicode")
        fields = entry if isinstance(entry, dict) else {}
        tag, shape, offsets = fields.get("dtype"), _sizes(fields.get("shape")), _sizes(fields.get("data_offsets"))
        if not isinstance(tag, str) or shape is None or offsets is None or len(offsets) != 2:
            fail(f"parameter {name!r} has an invalid header entry: {str(entry)[:80]}")
        start, stop = offsets
        if not start <= stop <= size - begin:
            fail(f"parameter {name!r} ends at byte {begin + stop}, but the file has {size} bytes: it is truncated")
        dtype = metadata[name] if name in metadata and tag == "I8" else type_of(tag)
        parameters.append(Parameter(name, dtype, shape, ((begin + start, stop - start),)))
        check_parameter(parameters[-1], source)
    if not parameters:
        fail("it has no parameters")
    if size != max(span[0] + span[1] for entry in parameters for span in entry.spans):
        fail("unexpected data after its last parameter")
    if sum(entry.nbytes for entry in parameters) > size - begin:
        fail("its parameters overlap")
    crc = metadata.get("crc_num")
    if crc is not None and not (crc.isascii() and crc.isdecimal() and len(crc) <= 10):
        fail(f"its crc_num {crc[:40]!r} is not a number")
    covered: list[bytes | tuple[int, int]] = []
    for entry in parameters:
        covered += [entry.name.encode(), *entry.spans]
    shared = metadata.get("remove_redundancy") == "True"
    is_marked = metadata.get("format") == "ms" or crc is not None
    return CheckpointFile(
        tuple(parameters), None if crc is None else int(crc), tuple(covered), shared=shared, is_marked=is_marked
    )


def _sizes(value: object) -> tuple[int, ...] | None:
    if not isinstance(value, list) or len(value) > MAX_DIMENSIONS:
        return None
    return tuple(value) if all(type(size) is int and 0 <= size <= LARGEST for size in value) else None
