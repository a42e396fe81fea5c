"""The safetensors header of a serialized shard, which is rendered at every step and parsed when a shard is loaded.

safetensors (0.8) rejects zero-padded numbers, padding other than spaces, bytes after the last tensor, holes, overlaps,
non-string metadata and headers over 100 MB. Fields that change with the step are therefore in the first kilobyte and
padded with spaces to a fixed width. The rest of the header is rendered once per layout.

Keys of `__metadata__`, whose values are all strings:

    baft.format       the file format version: "1"
    baft.job          the job name
    baft.rank         the rank that saved the shard, decimal
    baft.world        the world size, decimal
    baft.epoch        the fencing epoch of the attempt, decimal
    baft.incarnation  the attempt ID: 128 random bits, hexadecimal
    baft.step         the step boundary at which the state was captured, decimal
    baft.updates      the number of optimizer updates by then, decimal
    baft.time         optional: the snapshot time in seconds since 1970, decimal. It replaces padding of the four
                      fields above, so offsets are the same with and without it
    baft.entries      a JSON object: stored name -> attributes that safetensors cannot express (keys below)
    baft.plan         only with deduplication: the plan ID, 32 hexadecimal digits. All shards of a step have the same
                      ID, and only together do they contain its state
    baft.held         with baft.plan: a JSON list of the tensors that the rank held, in registration order. Each has
                      `dtype`, `name`, `nbytes` and `shape`, and optionally the keys below

Keys of an object in `baft.entries`, each omitted if redundant: `name` (if several ranges of the tensor are stored),
`dtype` and `shape` (if it is stored flat), `kind` ("volatile"), `global_shape`, `ranges`, `aliases`, `strides`. A
tensor that needs none of them has no object.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from math import prod
from typing import TYPE_CHECKING, Any, NoReturn, cast

from baftd.checkpoint.model.ids import MAX_WORLD, Token, check_incarnation, check_job_name
from baftd.checkpoint.serialization.shard import (
    MAX_BYTES,
    NATIVE_DTYPES,
    PAD_PREFIX,
    PAGE,
    SMALL_STATE,
    BytesLike,
    Chunk,
    ImageMap,
    Kind,
    Pad,
    Placement,
    TensorEntry,
    check_entries,
    map_image,
)
from baftd.errors import FormatError, UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["FORMAT", "MAX_HEADER", "ImageLayout", "ParsedImage", "header_length", "parse_image_header", "plan_image"]

FORMAT = "1"
MAX_HEADER = 100_000_000
"""Bytes of JSON that safetensors accepts."""

_NUMBER = 22  # The width of a quoted 64-bit number.
_BYTES = 16  # The width of a size up to MAX_BYTES.
_RANK = 9  # The width of a quoted rank or world size.
_LIMIT = 10 ** (_NUMBER - 2) - 1
_STEP_FIELDS = b'"baft.epoch":%%%ds,"baft.incarnation":"%%32s","baft.step":%%%ds,"baft.updates":%%%ds,' % (
    (_NUMBER,) * 3
)


@dataclass(frozen=True)
class ImageLayout(ImageMap):
    """The byte layout of a rank's shard, planned once per registration.

    `aux_capacity` is the number of bytes reserved for auxiliary state.
    """

    job: str
    rank: int
    world: int
    small_room: int
    _head: bytes = field(repr=False)
    _tail: bytes = field(repr=False)

    @property
    def capacity(self) -> int:
        """The maximum size of a shard with this layout."""
        return self.small_offset + self.small_room

    def render_header(
        self, token: Token, *, step: int, updates: int, small_length: int, saved_at: int | None = None
    ) -> bytes:
        """Render the first `data_offset` bytes of the shard of `step`. `saved_at` is in seconds since 1970.

        Raises:
            UsageError: A number is out of range, typically because the auxiliary state has outgrown its capacity.
        """
        if not 0 <= small_length <= self.small_room:
            raise UsageError(
                f"the auxiliary state has {small_length} bytes, but only {self.small_room} bytes are reserved for it."
            )
        if not (0 <= step <= _LIMIT and 0 <= updates <= _LIMIT and token.epoch <= _LIMIT):
            raise UsageError(f"step {step}, updates {updates} or epoch {token.epoch} is out of range.")
        fields = _STEP_FIELDS % (b'"%d"' % token.epoch, token.incarnation.encode(), b'"%d"' % step, b'"%d"' % updates)
        if saved_at is not None:
            timed = fields.replace(b" ", b"") + b'"baft.time":"%d",' % max(0, saved_at)
            if len(timed) <= len(fields):  # true while epoch, step and updates have at most 35 digits together
                fields = timed.ljust(len(fields))
        return self._head % (small_length, self.small_offset - self.data_offset + small_length, fields) + self._tail


@dataclass(frozen=True)
class ParsedImage(ImageMap):
    """The parsed header of a shard. Its offsets, entries and numbers have been checked for consistency."""

    job: str
    rank: int
    world: int
    token: Token
    step: int
    updates: int
    small_length: int
    saved_at: int | None = None
    """Seconds since 1970; None if the header has no time."""

    @property
    def length(self) -> int:
        """The size of the shard in bytes, including its auxiliary state."""
        return self.small_offset + self.small_length

    @property
    def entries(self) -> tuple[TensorEntry, ...]:
        """The tensors in file order."""
        return tuple(placement.entry for placement in self.placements)

    def all_chunks(self) -> tuple[Chunk, ...]:
        """Return all chunks of this shard."""
        return self.chunks(self.small_length)


def plan_image(
    entries: Sequence[TensorEntry],
    small_room: int,
    *,
    job: str,
    rank: int,
    world: int,
    plan: bytes = b"",
    held: Sequence[TensorEntry] = (),
) -> ImageLayout:
    """Plan the byte layout of a rank's shard. The client and the daemon get the same result from the same arguments.

    Args:
        entries: The tensors to store.
        plan: The deduplication plan ID, or empty if `entries` is everything that the rank holds.
        held: With `plan`, everything that the rank holds.

    Raises:
        UsageError: An entry is invalid, or safetensors would reject the header.
    """
    check_job_name(job)
    if not 0 <= rank < world <= MAX_WORLD:
        raise UsageError(f"rank {rank} of {world} is out of range.")
    if not 0 <= small_room <= MAX_BYTES:
        raise UsageError(f"the auxiliary state capacity of {small_room} bytes is out of range.")
    stored = check_entries(entries)
    # Header offsets are relative to the end of the header, so first lay everything out after an empty header.
    flat = map_image(entries, stored, 0)
    if flat.small_offset + small_room > MAX_BYTES:
        raise UsageError(f"the total tensor size of {flat.small_offset} bytes is out of range.")
    dedup_metadata = {}
    if plan:
        check_entries(held)
        dedup_metadata = {"baft.plan": plan.hex(), "baft.held": _json([_described(entry) for entry in held])}
    head = _render_head(flat.small_offset, job, rank, world, flat.placements, dedup_metadata)
    tail = _render_tensors(flat)
    filled = len(head % (0, 0, _STEP_FIELDS % (b"", b"", b"", b"")))
    length = filled + len(tail) + 1
    data_offset = -(-length // PAGE) * PAGE
    if data_offset - 8 > MAX_HEADER:
        raise UsageError(
            f"{len(entries)} tensors of rank {rank} need a header of {data_offset / 1e6:.0f} MB; "
            f"safetensors opens at most {MAX_HEADER / 1e6:.0f} MB.",
            hint="Save fewer, larger tensors (a fused or flattened optimizer) or shorten their names.",
        )
    head = (data_offset - 8).to_bytes(8, "little").replace(b"%", b"%%") + head[8:]
    tail += b"}" + b" " * (data_offset - length)
    real = map_image(entries, stored, data_offset)
    return ImageLayout(
        placements=real.placements,
        pads=real.pads,
        data_offset=data_offset,
        small_offset=real.small_offset,
        job=job,
        rank=rank,
        world=world,
        small_room=small_room,
        plan=plan,
        held=tuple(held) if plan else (),
        _head=head,
        _tail=tail,
    )


def _render_head(
    begin: int,
    job: str,
    rank: int,
    world: int,
    placements: Sequence[Placement],
    more: dict[str, str],
) -> bytes:
    """Return a `%` template for the header's 8-byte length, its auxiliary state entry and its metadata.

    The placeholders are the auxiliary state's length and end offset, and `_STEP_FIELDS`. The rank and world size also
    have
    a fixed width. Shards with the same tree digest then have headers of equal length and can share one `ShardMap`.
    """
    table = {p.stored_name: extra for p in placements if (extra := _extra(p))}
    fixed = {
        "baft.format": FORMAT,
        "baft.job": job,
        "baft.entries": _json(table),
        **more,
    }
    return b"".join(
        (
            bytes(8),
            b'{"%s":{"dtype":"U8","shape":[%%%dd],' % (SMALL_STATE.encode(), _BYTES),
            b'"data_offsets":[%d,%%%dd]},"__metadata__":{' % (begin, _BYTES),
            b"%s",
            b'"baft.rank":%*s,' % (_RANK, b'"%d"' % rank),
            b'"baft.world":%*s,' % (_RANK, b'"%d"' % world),
            _json(fixed)[1:].encode().replace(b"%", b"%%"),
        )
    )


def _render_tensors(plan: ImageMap) -> bytes:
    parts: list[str] = []
    for p in plan.placements:
        described = {
            "dtype": p.entry.stored_dtype,
            "shape": p.entry.stored_shape,
            "data_offsets": (p.offset, p.offset + p.nbytes),
        }
        parts.append(f",{_json(p.stored_name)}:{_json(described)}")
    for pad in plan.pads:
        described = {"dtype": "U8", "shape": (pad.nbytes,), "data_offsets": (pad.offset, pad.offset + pad.nbytes)}
        parts.append(f",{_json(pad.name)}:{_json(described)}")
    return "".join(parts).encode()


def _extra(placement: Placement) -> dict[str, object]:
    """Return the attributes that this tensor's safetensors entry does not express."""
    entry = placement.entry
    extra: dict[str, object] = {}
    if placement.stored_name != entry.name:
        extra["name"] = entry.name
    if entry.dtype != entry.stored_dtype:
        extra["dtype"] = entry.dtype
    if entry.shape != entry.stored_shape:
        extra["shape"] = entry.shape
    return {**extra, **_beyond(entry)}


def _beyond(entry: TensorEntry) -> dict[str, object]:
    """Return the attributes that safetensors has no field for."""
    extra: dict[str, object] = {}
    if entry.kind != "stable":
        extra["kind"] = entry.kind
    if entry.ranges is not None:
        extra["global_shape"] = entry.global_shape
        extra["ranges"] = entry.ranges
    if entry.aliases:
        extra["aliases"] = entry.aliases
    if entry.strides is not None:
        extra["strides"] = entry.strides
    return extra


def _described(entry: TensorEntry) -> dict[str, object]:
    """Return all attributes of an entry."""
    named = {"name": entry.name, "dtype": entry.dtype, "shape": entry.shape, "nbytes": entry.nbytes}
    return {**named, **_beyond(entry)}


def _json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=True)


# ---------------------------------------------------------------------------------------------- reading


def header_length(first8: bytes) -> int:
    """Return the header length including its 8-byte prefix, which is the offset of the first tensor.

    Raises:
        FormatError: The prefix is not that of a baftd shard.
    """
    if len(first8) < 8:
        _bad("length", f"the shard is truncated after {len(first8)} bytes")
    length = int.from_bytes(first8[:8], "little")
    if not 2 <= length <= MAX_HEADER:
        _bad("length", f"{length} is not between 2 and {MAX_HEADER}")
    if (length + 8) % PAGE:
        _bad("length", f"tensors would begin at byte {length + 8}, which is not a multiple of {PAGE}")
    return length + 8


def parse_image_header(data: BytesLike) -> ParsedImage:
    """Parse the header at the start of `data`, which may continue after it.

    An accepted header is self-consistent: tensors cover the data without holes or overlaps, and sizes match shapes.

    Raises:
        FormatError: The header is invalid. The error names the field.
    """
    data_offset = header_length(bytes(data[:8]))
    if len(data) < data_offset:
        _bad("length", f"the header has {data_offset} bytes, but only {len(data)} are available")
    root = _parse_json(bytes(memoryview(data)[8:data_offset]), "header")
    metadata = root.pop("__metadata__", None)
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        _bad("__metadata__", "missing, or not an object of strings: the file was not written by baftd")
    version = metadata.get("baft.format")
    if version != FORMAT:
        _bad("baft.format", f"unsupported version {version!r}; this version of baftd reads format {FORMAT}")
    table = _parse_json(_text(metadata, "baft.entries").encode("utf-8", "surrogatepass"), "baft.entries")
    job, rank, world = _text(metadata, "baft.job"), _number(metadata, "baft.rank"), _number(metadata, "baft.world")
    try:
        check_job_name(job)
        token = Token(_number(metadata, "baft.epoch"), check_incarnation(_text(metadata, "baft.incarnation")))
    except UsageError as error:
        raise FormatError(f"shard header: {error}") from error
    if not 0 <= rank < world <= MAX_WORLD:
        _bad("baft.rank", f"{rank} of {world} is out of range")
    plan, held = _read_division(metadata)
    placements, pads, small_offset, small_length = _read_tensors(root, table, data_offset)
    if table:
        _bad("baft.entries", f"{next(iter(table))!r} is not in the file")
    return ParsedImage(
        placements=placements,
        pads=pads,
        data_offset=data_offset,
        small_offset=small_offset,
        job=job,
        rank=rank,
        world=world,
        token=token,
        step=_number(metadata, "baft.step"),
        updates=_number(metadata, "baft.updates"),
        small_length=small_length,
        saved_at=_number(metadata, "baft.time") if "baft.time" in metadata else None,
        plan=plan,
        held=held,
    )


def _read_division(metadata: dict[str, Any]) -> tuple[bytes, tuple[TensorEntry, ...]]:
    """Return the deduplication plan ID and the tensors that the rank held. Both are empty without deduplication."""
    text = metadata.get("baft.plan", "")
    if not re.fullmatch("([0-9a-f]{32})?", text):
        _bad("baft.plan", f"{text[:40]!r} is not 32 hexadecimal digits")
    if not text:
        return b"", ()
    text_held = _text(metadata, "baft.held").encode("utf-8", "surrogatepass")
    listed = _parse_json(b'{"held":' + text_held + b"}", "baft.held")
    if set(listed) != {"held"} or not isinstance(listed["held"], list):
        _bad("baft.held", "is not a list")
    held: list[TensorEntry] = []
    for described in listed["held"]:
        if not isinstance(described, dict) or not {"name", "dtype", "shape", "nbytes"} <= set(described):
            _bad("baft.held", "a tensor has no name, dtype, shape or nbytes")
        name = str(described["name"])
        (nbytes,) = _sizes([described.pop("nbytes")], f"baft.held: {name}: nbytes")
        held.append(_read_entry(name, "", (), nbytes, described))
    try:
        check_entries(held)
    except UsageError as error:
        raise FormatError(f"shard header: baft.held: {error}") from error
    return bytes.fromhex(text), tuple(held)


def _read_tensors(
    root: dict[str, Any], table: dict[str, Any], data_offset: int
) -> tuple[tuple[Placement, ...], tuple[Pad, ...], int, int]:
    """Validate the file's tensors, and remove their entries from `table`."""
    spans: list[tuple[int, int, str]] = []
    for name, described in root.items():
        if not isinstance(described, dict) or set(described) != {"dtype", "shape", "data_offsets"}:
            _bad(name, "is not an object of dtype, shape and data_offsets")
        begin_end = _sizes(described["data_offsets"], f"{name}: data_offsets")
        if len(begin_end) != 2 or begin_end[0] > begin_end[1]:
            _bad(name, f"data_offsets {list(begin_end)} are not a begin and an end")
        spans.append((begin_end[0], begin_end[1], name))
    spans.sort(key=lambda span: (span[0], span[1], span[2] == SMALL_STATE))
    if not spans or spans[-1][2] != SMALL_STATE:
        _bad(SMALL_STATE, "is not the last tensor")

    reached = 0
    entries: list[TensorEntry] = []
    stored: list[str] = []
    pads: dict[str, int] = {}
    for begin, end, name in spans:
        if begin != reached:
            _bad(name, f"begins at {begin}, but the tensor before it ends at {reached}")
        reached = end
        dtype, shape = root[name]["dtype"], _sizes(root[name]["shape"], f"{name}: shape")
        if dtype not in NATIVE_DTYPES:
            _bad(name, f"dtype {dtype!r} is not one that baftd writes")
        if prod(shape) * NATIVE_DTYPES[dtype] != end - begin:
            _bad(name, f"{dtype} of shape {list(shape)} does not have {end - begin} bytes")
        if name == SMALL_STATE or name.startswith(PAD_PREFIX):
            if dtype != "U8" or len(shape) != 1:
                _bad(name, "must be a one-dimensional U8 tensor")
            pads[name] = begin
            continue
        entry = _read_entry(name, dtype, shape, end - begin, table.pop(name, {}))
        if entry.stored_dtype != dtype or entry.stored_shape != shape:
            _bad(name, f"is stored as {dtype} {list(shape)}, but baft.entries says {entry.dtype} {entry.shape}")
        entries.append(entry)
        stored.append(name)
    try:
        if check_entries(entries) != stored:
            _bad("baft.entries", "the stored names do not match the tensor names")
    except UsageError as error:
        raise FormatError(f"shard header: {error}") from error

    # Compare with the layout planned from the same entries, which validates order, pads and chunks at once.
    plan = map_image(entries, stored, data_offset)
    for placement in plan.placements:
        begin = root[placement.stored_name]["data_offsets"][0] + data_offset
        if begin != placement.offset:
            _bad(placement.stored_name, f"is at offset {begin}, expected {placement.offset}")
    expected = {pad.name: pad.offset - data_offset for pad in plan.pads}
    small_begin = pads.pop(SMALL_STATE)
    if pads != expected or small_begin + data_offset != plan.small_offset:
        _bad(PAD_PREFIX, "the pads are not at the expected offsets")
    return plan.placements, plan.pads, plan.small_offset, reached - small_begin


def _read_entry(name: str, dtype: str, shape: tuple[int, ...], nbytes: int, extra: object) -> TensorEntry:
    where = f"baft.entries: {name}"
    known = {"name", "dtype", "shape", "kind", "global_shape", "ranges", "aliases", "strides"}
    if not isinstance(extra, dict) or not known.issuperset(extra):
        _bad(where, f"is not an object with keys among {', '.join(sorted(known))}")
    for key in ("name", "dtype", "kind"):
        if not isinstance(extra.get(key, ""), str):
            _bad(where, f"{key} is not a string")
    aliases, ranges = extra.get("aliases", []), extra.get("ranges")
    if not isinstance(aliases, list) or not all(isinstance(alias, str) for alias in aliases):
        _bad(where, "aliases is not a list of strings")
    if ranges is not None and not isinstance(ranges, list):
        _bad(where, "ranges is not a list")
    pairs = None if ranges is None else tuple(_sizes(pair, f"{where}: ranges") for pair in ranges)
    if pairs is not None and any(len(pair) != 2 for pair in pairs):
        _bad(where, "ranges is not a list of (begin, end) pairs")
    return TensorEntry(
        name=extra.get("name", name),
        dtype=extra.get("dtype", dtype),
        shape=_sizes(extra["shape"], f"{where}: shape") if "shape" in extra else shape,
        nbytes=nbytes,
        kind=cast("Kind", extra.get("kind", "stable")),
        global_shape=_sizes(extra["global_shape"], f"{where}: global_shape") if "global_shape" in extra else None,
        ranges=cast("tuple[tuple[int, int], ...] | None", pairs),
        aliases=tuple(aliases),
        strides=_sizes(extra["strides"], f"{where}: strides") if "strides" in extra else None,
    )


def _parse_json(data: bytes, what: str) -> dict[str, Any]:
    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = dict(pairs)
        if len(found) != len(pairs):
            names = [name for name, _ in pairs]
            twice = next(name for name in names if names.count(name) > 1)
            _bad(what, f"duplicate key {twice!r}")
        return found

    try:
        value = json.loads(data, object_pairs_hook=unique)
    except (ValueError, RecursionError) as error:
        raise FormatError(f"shard header: {what} is not JSON: {error}") from error
    if not isinstance(value, dict):
        _bad(what, "is not a JSON object")
    return cast("dict[str, Any]", value)


def _text(metadata: dict[str, Any], key: str) -> str:
    if key not in metadata:
        _bad(key, "is missing")
    return cast("str", metadata[key])


def _number(metadata: dict[str, Any], key: str) -> int:
    text = _text(metadata, key)
    if not (text.isascii() and text.isdigit() and len(text) <= _NUMBER):
        _bad(key, f"{text[:40]!r} is not a number")
    return int(text)


def _sizes(value: object, where: str) -> tuple[int, ...]:
    if not isinstance(value, list) or not all(type(size) is int and 0 <= size <= MAX_BYTES for size in value):
        _bad(where, "is not a list of sizes")
    return tuple(value)


def _bad(field_name: str, problem: str) -> NoReturn:
    raise FormatError(f"shard header: {field_name}: {problem}.")
