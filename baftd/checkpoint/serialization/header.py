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
    baft.plan         only with deduplication: the plan ID, 32 hexadecimal digits. Only together do the shards with one
                      ID contain their ranks' state (see `baftd.checkpoint.model.dedup_groups`)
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

from baftd.checkpoint.model.ids import MAX_WORLD, FencingToken, check_incarnation, check_job_name
from baftd.checkpoint.serialization.shard import (
    AUX_STATE_KEY,
    MAX_BYTES,
    NATIVE_DTYPES,
    PAD_PREFIX,
    PAGE,
    BytesLike,
    Pad,
    ShardChunk,
    ShardMap,
    TensorEntry,
    TensorKind,
    TensorPlacement,
    check_entries,
    map_shard,
)
from baftd.errors import FormatError, UsageError
from baftd.system.collector import collector_paused

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = [
    "FORMAT",
    "MAX_HEADER",
    "PREFIX_BYTES",
    "ShardHeader",
    "ShardLayout",
    "header_length",
    "parse_shard_header",
    "plan_shard",
    "read_saved_at",
]

FORMAT = "1"
MAX_HEADER = 100_000_000
"""Bytes of JSON that safetensors accepts."""
PREFIX_BYTES = 1024
"""Bytes at the start of a shard that contain all fields that change with the step."""

_NUMBER_WIDTH = 22  # The width of a quoted 64-bit number.
_SIZE_WIDTH = 16  # The width of a size up to MAX_BYTES.
_RANK_WIDTH = 9  # The width of a quoted rank or world size.
_TENSOR_KEYS = frozenset({"dtype", "shape", "data_offsets"})
_LIMIT = 10 ** (_NUMBER_WIDTH - 2) - 1
_STEP_FIELDS = b'"baft.epoch":%%%ds,"baft.incarnation":"%%32s","baft.step":%%%ds,"baft.updates":%%%ds,' % (
    (_NUMBER_WIDTH,) * 3
)


@dataclass(frozen=True)
class ShardLayout(ShardMap):
    """The byte layout of a rank's shard, planned once per registration.

    `aux_capacity` is the number of bytes reserved for auxiliary state. `header_tail` is the end of the header, which is
    the same at every step.
    """

    job: str
    rank: int
    world: int
    aux_capacity: int
    _head: bytes = field(repr=False)
    header_tail: bytes = field(repr=False)

    @property
    def capacity(self) -> int:
        """The maximum size of a shard with this layout."""
        return self.aux_offset + self.aux_capacity

    def render_header(
        self, token: FencingToken, *, step: int, updates: int, aux_length: int, saved_at: int | None = None
    ) -> bytes:
        """Render the first `data_offset` bytes of the shard of `step`. See `render_prefix`."""
        prefix = self.render_prefix(token, step=step, updates=updates, aux_length=aux_length, saved_at=saved_at)
        return prefix + self.header_tail

    def render_prefix(
        self, token: FencingToken, *, step: int, updates: int, aux_length: int, saved_at: int | None = None
    ) -> bytes:
        """Render the bytes before `header_tail`. `saved_at` is in seconds since 1970.

        Raises:
            UsageError: A number is out of range, typically because the auxiliary state has outgrown its capacity.
        """
        if not 0 <= aux_length <= self.aux_capacity:
            raise UsageError(
                f"the auxiliary state has {aux_length} bytes, but only {self.aux_capacity} bytes are reserved for it."
            )
        if not (0 <= step <= _LIMIT and 0 <= updates <= _LIMIT and token.epoch <= _LIMIT):
            raise UsageError(f"step {step}, updates {updates} or fencing epoch {token.epoch} is out of range.")
        fields = _STEP_FIELDS % (b'"%d"' % token.epoch, token.incarnation.encode(), b'"%d"' % step, b'"%d"' % updates)
        if saved_at is not None:
            timed = fields.replace(b" ", b"") + b'"baft.time":"%d",' % max(0, saved_at)
            if len(timed) <= len(fields):  # true while epoch, step and updates have at most 35 digits together
                fields = timed.ljust(len(fields))
        return self._head % (aux_length, self.aux_offset - self.data_offset + aux_length, fields)


@dataclass(frozen=True)
class ShardHeader(ShardMap):
    """The parsed header of a shard. Its offsets, entries and numbers have been checked for consistency."""

    job: str
    rank: int
    world: int
    token: FencingToken
    step: int
    updates: int
    aux_length: int
    saved_at: int | None = None
    """Seconds since 1970; None if the header has no time."""

    @property
    def length(self) -> int:
        """The size of the shard in bytes, including its auxiliary state."""
        return self.aux_offset + self.aux_length

    @property
    def entries(self) -> tuple[TensorEntry, ...]:
        """The tensors in file order."""
        return tuple(placement.entry for placement in self.placements)

    def all_chunks(self) -> tuple[ShardChunk, ...]:
        """Return all chunks of this shard."""
        return self.chunks(self.aux_length)


@collector_paused()
def plan_shard(
    entries: Sequence[TensorEntry],
    aux_capacity: int,
    *,
    job: str,
    rank: int,
    world: int,
    plan: bytes = b"",
    held: Sequence[TensorEntry] = (),
) -> ShardLayout:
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
    if not 0 <= aux_capacity <= MAX_BYTES:
        raise UsageError(f"the auxiliary state capacity of {aux_capacity} bytes is out of range.")
    stored = check_entries(entries)
    # Header offsets are relative to the end of the header, so first lay everything out after an empty header.
    flat = map_shard(entries, stored, 0)
    if flat.aux_offset + aux_capacity > MAX_BYTES:
        raise UsageError(f"the total tensor size of {flat.aux_offset} bytes is out of range.")
    dedup_metadata = {}
    if plan:
        check_entries(held)
        dedup_metadata = {"baft.plan": plan.hex(), "baft.held": _json([_all_attributes(entry) for entry in held])}
    head = _render_head(flat.aux_offset, rank, world)
    tail = _render_metadata(job, flat.placements, dedup_metadata) + _render_tensors(flat)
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
    real = map_shard(entries, stored, data_offset)
    return ShardLayout(
        placements=real.placements,
        pads=real.pads,
        data_offset=data_offset,
        aux_offset=real.aux_offset,
        job=job,
        rank=rank,
        world=world,
        aux_capacity=aux_capacity,
        plan=plan,
        held=tuple(held) if plan else (),
        _head=head,
        header_tail=tail,
    )


def _render_head(begin: int, rank: int, world: int) -> bytes:
    """Return a `%` template for the header's 8-byte length, its auxiliary state entry and the start of its metadata.

    The placeholders are the auxiliary state's length and end offset, and `_STEP_FIELDS`. The rank and world size also
    have a fixed width. Shards with the same tree digest then have headers of equal length and can share one `ShardMap`.
    """
    return b"".join(
        (
            bytes(8),
            b'{"%s":{"dtype":"U8","shape":[%%%dd],' % (AUX_STATE_KEY.encode(), _SIZE_WIDTH),
            b'"data_offsets":[%d,%%%dd]},"__metadata__":{' % (begin, _SIZE_WIDTH),
            b"%s",
            b'"baft.rank":%*s,' % (_RANK_WIDTH, b'"%d"' % rank),
            b'"baft.world":%*s,' % (_RANK_WIDTH, b'"%d"' % world),
        )
    )


def _render_metadata(job: str, placements: Sequence[TensorPlacement], dedup_metadata: dict[str, str]) -> bytes:
    table = {p.stored_name: extra for p in placements if (extra := _extra_attributes(p))}
    return _json({"baft.format": FORMAT, "baft.job": job, "baft.entries": _json(table), **dedup_metadata})[1:].encode()


def _render_tensors(plan: ShardMap) -> bytes:
    """Return the members of the header's object that describe tensors, each preceded by a comma."""
    spans = [(p.stored_name, p.entry.stored_dtype, p.entry.stored_shape, p.offset, p.nbytes) for p in plan.placements]
    spans += [(pad.name, "U8", (pad.nbytes,), pad.offset, pad.nbytes) for pad in plan.pads]
    described = {
        name: {"dtype": dtype, "shape": shape, "data_offsets": (offset, offset + nbytes)}
        for name, dtype, shape, offset, nbytes in spans
    }
    return f",{_json(described)[1:-1]}".encode() if described else b""


def _extra_attributes(placement: TensorPlacement) -> dict[str, object]:
    """Return the attributes that this tensor's safetensors entry does not express."""
    entry = placement.entry
    extra: dict[str, object] = {}
    if placement.stored_name != entry.name:
        extra["name"] = entry.name
    if entry.dtype != entry.stored_dtype:
        extra["dtype"] = entry.dtype
    if entry.shape != entry.stored_shape:
        extra["shape"] = entry.shape
    return {**extra, **_sharding_attributes(entry)}


def _sharding_attributes(entry: TensorEntry) -> dict[str, object]:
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


def _all_attributes(entry: TensorEntry) -> dict[str, object]:
    """Return all attributes of an entry."""
    named = {"name": entry.name, "dtype": entry.dtype, "shape": entry.shape, "nbytes": entry.nbytes}
    return {**named, **_sharding_attributes(entry)}


def _json(value: object) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=True)


# ---------------------------------------------------------------------------------------------- reading


def header_length(first8: bytes) -> int:
    """Return the header length including its 8-byte prefix, which is the offset of the first tensor.

    Raises:
        FormatError: The prefix is not that of a baftd shard.
    """
    if len(first8) < 8:
        _fail("length", f"the shard is truncated after {len(first8)} bytes")
    length = int.from_bytes(first8[:8], "little")
    if not 2 <= length <= MAX_HEADER:
        _fail("length", f"{length} is not between 2 and {MAX_HEADER}")
    if (length + 8) % PAGE:
        _fail("length", f"tensors would begin at byte {length + 8}, which is not a multiple of {PAGE}")
    return length + 8


def read_saved_at(prefix: bytes) -> int | None:
    """Return the snapshot time from a shard's first `PREFIX_BYTES` without parsing its header, or None if absent."""
    found = re.search(rb'"baft\.time":"([0-9]{1,20})"', prefix)
    return int(found[1]) if found else None


def read_aux_length(prefix: bytes) -> int:
    """Return the size of a shard's auxiliary state from its first `PREFIX_BYTES`. Raises `FormatError`."""
    found = re.match(rb'\{"baft\.small_state":\{"dtype":"U8","shape":\[ *([0-9]{1,20})\]', prefix[8:])
    if found is None:
        _fail(AUX_STATE_KEY, "is not at the start of the header")
    return int(found[1])


@collector_paused()
def parse_shard_header(data: BytesLike) -> ShardHeader:
    """Parse the header at the start of `data`, which may continue after it.

    An accepted header is self-consistent: tensors cover the data without holes or overlaps, and sizes match shapes.

    Raises:
        FormatError: The header is invalid. The error names the field.
    """
    data_offset = header_length(bytes(data[:8]))
    if len(data) < data_offset:
        _fail("length", f"the header has {data_offset} bytes, but only {len(data)} are available")
    root = _parse_json(bytes(memoryview(data)[8:data_offset]), "header")
    metadata = root.pop("__metadata__", None)
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        _fail("__metadata__", "missing, or not an object of strings: the file was not written by baftd")
    version = metadata.get("baft.format")
    if version != FORMAT:
        _fail("baft.format", f"unsupported version {version!r}; this version of baftd reads format {FORMAT}")
    table = _parse_json(_text(metadata, "baft.entries").encode("utf-8", "surrogatepass"), "baft.entries")
    job, rank, world = _text(metadata, "baft.job"), _number(metadata, "baft.rank"), _number(metadata, "baft.world")
    try:
        check_job_name(job)
        token = FencingToken(_number(metadata, "baft.epoch"), check_incarnation(_text(metadata, "baft.incarnation")))
    except UsageError as error:
        raise FormatError(f"shard header: {error}") from error
    if not 0 <= rank < world <= MAX_WORLD:
        _fail("baft.rank", f"{rank} of {world} is out of range")
    plan, held = _read_dedup_plan(metadata)
    placements, pads, small_offset, small_length = _read_tensors(root, table, data_offset)
    if table:
        _fail("baft.entries", f"{next(iter(table))!r} is not in the file")
    return ShardHeader(
        placements=placements,
        pads=pads,
        data_offset=data_offset,
        aux_offset=small_offset,
        job=job,
        rank=rank,
        world=world,
        token=token,
        step=_number(metadata, "baft.step"),
        updates=_number(metadata, "baft.updates"),
        aux_length=small_length,
        saved_at=_number(metadata, "baft.time") if "baft.time" in metadata else None,
        plan=plan,
        held=held,
    )


def _read_dedup_plan(metadata: dict[str, Any]) -> tuple[bytes, tuple[TensorEntry, ...]]:
    """Return the deduplication plan ID and the tensors that the rank held. Both are empty without deduplication."""
    text = metadata.get("baft.plan", "")
    if not re.fullmatch("([0-9a-f]{32})?", text):
        _fail("baft.plan", f"{text[:40]!r} is not 32 hexadecimal digits")
    if not text:
        return b"", ()
    text_held = _text(metadata, "baft.held").encode("utf-8", "surrogatepass")
    listed = _parse_json(b'{"held":' + text_held + b"}", "baft.held")
    if set(listed) != {"held"} or not isinstance(listed["held"], list):
        _fail("baft.held", "is not a list")
    held: list[TensorEntry] = []
    for described in listed["held"]:
        if not isinstance(described, dict) or not {"name", "dtype", "shape", "nbytes"} <= set(described):
            _fail("baft.held", "a tensor has no name, dtype, shape or nbytes")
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
) -> tuple[tuple[TensorPlacement, ...], tuple[Pad, ...], int, int]:
    """Validate the file's tensors, and remove their entries from `table`."""
    spans: list[tuple[int, int, str]] = []
    for name, described in root.items():
        if not isinstance(described, dict) or described.keys() != _TENSOR_KEYS:
            _fail(name, "is not an object of dtype, shape and data_offsets")
        begin_end = _sizes(described["data_offsets"], f"{name}: data_offsets")
        if len(begin_end) != 2 or begin_end[0] > begin_end[1]:
            _fail(name, f"data_offsets {list(begin_end)} are not a begin and an end")
        spans.append((begin_end[0], begin_end[1], name))
    spans.sort(key=lambda span: (span[0], span[1], span[2] == AUX_STATE_KEY))
    if not spans or spans[-1][2] != AUX_STATE_KEY:
        _fail(AUX_STATE_KEY, "is not the last tensor")

    reached = 0
    entries: list[TensorEntry] = []
    stored: list[str] = []
    pads: dict[str, int] = {}
    for begin, end, name in spans:
        if begin != reached:
            _fail(name, f"begins at {begin}, but the tensor before it ends at {reached}")
        reached = end
        dtype, shape = root[name]["dtype"], _sizes(root[name]["shape"], f"{name}: shape")
        if dtype not in NATIVE_DTYPES:
            _fail(name, f"dtype {dtype!r} is not one that baftd writes")
        if prod(shape) * NATIVE_DTYPES[dtype] != end - begin:
            _fail(name, f"{dtype} of shape {list(shape)} does not have {end - begin} bytes")
        if name == AUX_STATE_KEY or name.startswith(PAD_PREFIX):
            if dtype != "U8" or len(shape) != 1:
                _fail(name, "must be a one-dimensional U8 tensor")
            pads[name] = begin
            continue
        if name in table:
            entry = _read_entry(name, dtype, shape, end - begin, table.pop(name))
            if entry.stored_dtype != dtype or entry.stored_shape != shape:
                _fail(name, f"is stored as {dtype} {list(shape)}, but baft.entries says {entry.dtype} {entry.shape}")
        else:
            entry = TensorEntry(name, dtype, shape, end - begin)
        entries.append(entry)
        stored.append(name)
    try:
        if check_entries(entries) != stored:
            _fail("baft.entries", "the stored names do not match the tensor names")
    except UsageError as error:
        raise FormatError(f"shard header: {error}") from error

    # Compare with the layout planned from the same entries, which validates order, pads and chunks at once.
    plan = map_shard(entries, stored, data_offset)
    for placement in plan.placements:
        begin = root[placement.stored_name]["data_offsets"][0] + data_offset
        if begin != placement.offset:
            _fail(placement.stored_name, f"is at offset {begin}, expected {placement.offset}")
    expected = {pad.name: pad.offset - data_offset for pad in plan.pads}
    small_begin = pads.pop(AUX_STATE_KEY)
    if pads != expected or small_begin + data_offset != plan.aux_offset:
        _fail(PAD_PREFIX, "the pads are not at the expected offsets")
    return plan.placements, plan.pads, plan.aux_offset, reached - small_begin


def _read_entry(name: str, dtype: str, shape: tuple[int, ...], nbytes: int, extra: object) -> TensorEntry:
    where = f"baft.entries: {name}"
    known = {"name", "dtype", "shape", "kind", "global_shape", "ranges", "aliases", "strides"}
    if not isinstance(extra, dict) or not known.issuperset(extra):
        _fail(where, f"is not an object with keys among {', '.join(sorted(known))}")
    for key in ("name", "dtype", "kind"):
        if not isinstance(extra.get(key, ""), str):
            _fail(where, f"{key} is not a string")
    aliases, ranges = extra.get("aliases", []), extra.get("ranges")
    if not isinstance(aliases, list) or not all(isinstance(alias, str) for alias in aliases):
        _fail(where, "aliases is not a list of strings")
    if ranges is not None and not isinstance(ranges, list):
        _fail(where, "ranges is not a list")
    pairs = None if ranges is None else tuple(_sizes(pair, f"{where}: ranges") for pair in ranges)
    if pairs is not None and any(len(pair) != 2 for pair in pairs):
        _fail(where, "ranges is not a list of (begin, end) pairs")
    return TensorEntry(
        name=extra.get("name", name),
        dtype=extra.get("dtype", dtype),
        shape=_sizes(extra["shape"], f"{where}: shape") if "shape" in extra else shape,
        nbytes=nbytes,
        kind=cast("TensorKind", extra.get("kind", "stable")),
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
            _fail(what, f"duplicate key {twice!r}")
        return found

    try:
        value = json.loads(data, object_pairs_hook=unique)
    except (ValueError, RecursionError) as error:
        raise FormatError(f"shard header: {what} is not JSON: {error}") from error
    if not isinstance(value, dict):
        _fail(what, "is not a JSON object")
    return cast("dict[str, Any]", value)


def _text(metadata: dict[str, Any], key: str) -> str:
    if key not in metadata:
        _fail(key, "is missing")
    return cast("str", metadata[key])


def _number(metadata: dict[str, Any], key: str) -> int:
    text = _text(metadata, key)
    if not (text.isascii() and text.isdigit() and len(text) <= _NUMBER_WIDTH):
        _fail(key, f"{text[:40]!r} is not a number")
    return int(text)


def _sizes(value: object, where: str) -> tuple[int, ...]:
    if not isinstance(value, list):
        _fail(where, "is not a list of sizes")
    for size in value:
        if type(size) is not int or not 0 <= size <= MAX_BYTES:
            _fail(where, "is not a list of sizes")
    return tuple(value)


def _fail(field_name: str, problem: str) -> NoReturn:
    raise FormatError(f"shard header: {field_name}: {problem}.")
