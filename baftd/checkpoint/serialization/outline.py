"""Read a shard's header several times faster than `parse_shard_header`, to index thousands of them.

Only the types are checked. The caller compares the header with its digests first, and reads tensor data only through a
header that `parse_shard_header` has accepted.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, NamedTuple, TypeAlias

import msgspec
from msgspec import Meta, Struct, field

from baftd.checkpoint.serialization.header import FORMAT, header_length
from baftd.checkpoint.serialization.shard import AUX_STATE_KEY, CHUNK, MAX_BYTES, PAD_PREFIX, TensorKind
from baftd.errors import FormatError

_Size = Annotated[int, Meta(ge=0, le=MAX_BYTES)]
_Sizes: TypeAlias = tuple[_Size, ...]


class TensorType(NamedTuple):
    """What the entries of a tensor have in common, whichever ranges they hold."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    """The global shape, or the shape of a rank-local tensor."""
    range_count: int | None
    """None for a rank-local tensor."""
    kind: TensorKind
    aliases: tuple[str, ...]
    strides: tuple[int, ...] | None
    has_suffix: bool
    """Whether the stored name includes the ranges."""


TensorRow: TypeAlias = tuple[tuple[object, ...], int, int, tuple[tuple[int, int], ...]]
"""The fields of a `TensorType`, the first chunk, the size in bytes and the ranges. Plain tuples are built fastest."""


@dataclass(frozen=True)
class ShardOutline:
    """The fields of a `ShardHeader` apart from its tensors."""

    job: str
    rank: int
    world: int
    step: int
    updates: int
    saved_at: int | None
    plan: bytes
    aux_offset: int
    aux_first_chunk: int
    length: int
    chunk_count: int


class _Item(Struct, gc=False):
    """A tensor of the safetensors header, or its `__metadata__`."""

    dtype: str = ""
    shape: _Sizes = ()
    data_offsets: tuple[_Size, _Size] = (0, 0)
    format: str | None = field(name="baft.format", default=None)
    job: str = field(name="baft.job", default="")
    rank: str = field(name="baft.rank", default="")
    world: str = field(name="baft.world", default="")
    step: str = field(name="baft.step", default="")
    updates: str = field(name="baft.updates", default="")
    time: str = field(name="baft.time", default="")
    plan: str = field(name="baft.plan", default="")
    entries: str = field(name="baft.entries", default="")


class _Attributes(Struct, gc=False, forbid_unknown_fields=True):
    """An object of `baft.entries`."""

    name: str = ""
    dtype: str = ""
    shape: _Sizes | None = None
    kind: TensorKind = "stable"
    global_shape: _Sizes | None = None
    ranges: tuple[tuple[_Size, _Size], ...] | None = None
    aliases: tuple[str, ...] = ()
    strides: _Sizes | None = None


_NO_ATTRIBUTES = _Attributes()
_items = msgspec.json.Decoder(dict[str, _Item])
_attributes = msgspec.json.Decoder(dict[str, _Attributes])


def read_outline(header: bytes) -> tuple[ShardOutline, list[TensorRow]]:
    """Return the outline of a shard, and its tensors in file order. Raises `FormatError`."""
    data_offset = header_length(header[:8])
    try:
        items = _items.decode(memoryview(header)[8:data_offset])
        metadata = items.pop("__metadata__")
        if metadata.format != FORMAT:
            raise FormatError(
                f"shard header: baft.format: unsupported version {metadata.format!r}; this version of baftd reads "
                f"format {FORMAT}."
            )
        aux_begin, aux_end = items.pop(AUX_STATE_KEY).data_offsets
        rows, next_chunk = _read_rows(items, _attributes.decode(metadata.entries), -(-data_offset // CHUNK))
        outline = ShardOutline(
            job=metadata.job,
            rank=int(metadata.rank),
            world=int(metadata.world),
            step=int(metadata.step),
            updates=int(metadata.updates),
            saved_at=int(metadata.time) if metadata.time else None,
            plan=bytes.fromhex(metadata.plan),
            aux_offset=data_offset + aux_begin,
            aux_first_chunk=next_chunk,
            length=data_offset + aux_end,
            chunk_count=next_chunk + -(-(aux_end - aux_begin) // CHUNK),
        )
    except KeyError as error:
        raise FormatError(f"shard header: {error.args[0]}: is missing.") from error
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise FormatError(f"shard header: {error}.") from error
    return outline, rows


def _read_rows(items: dict[str, _Item], attributes: dict[str, _Attributes], chunk: int) -> tuple[list[TensorRow], int]:
    """Return the tensors, whose first chunk is `chunk`, and the number of the chunk that follows them."""
    rows: list[TensorRow] = []
    for stored_name, item in sorted(items.items(), key=lambda pair: pair[1].data_offsets):
        begin, end = item.data_offsets
        if not stored_name.startswith(PAD_PREFIX):
            extra = attributes.get(stored_name, _NO_ATTRIBUTES)
            ranges = extra.ranges
            if ranges is None:
                shape = item.shape if extra.shape is None else extra.shape
            else:
                shape = extra.global_shape or ()
            tensor_type = (
                extra.name or stored_name,
                extra.dtype or item.dtype,
                shape,
                None if ranges is None else len(ranges),
                extra.kind,
                extra.aliases,
                extra.strides,
                bool(extra.name),
            )
            rows.append((tensor_type, chunk, end - begin, ranges or ()))
        chunk += -(-(end - begin) // CHUNK)
    return rows, chunk
