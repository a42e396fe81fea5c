"""Write and read quantized archives: checkpoints whose embedding tables have 8 or 4 bits per value.

A rank's file has the header of its shard, its tensors in the shard's order without padding, and its auxiliary state.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import xxhash

from baftd.checkpoint.serialization.header import ShardHeader, header_length, parse_shard_header
from baftd.checkpoint.serialization.shard import BytesLike
from baftd.convert.importer import ForeignShard, ImportPlan
from baftd.convert.quantize import RowCodec, can_quantize
from baftd.convert.shard_files import Progress, ShardFile, ShardLocation, open_export
from baftd.convert.tables import fused_tables
from baftd.convert.to_safetensors import ExportResult
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.limits import LAYOUT_FILE
from baftd.system.input_files import read_input
from baftd.text.display import join_limited, pluralize
from baftd.text.parsing import decode_lossy, parse_json

VERSION = 1
INDEX = "baftd-archive.json"
_FILE = "rank-{:05d}.archive"
_BLOCK_BYTES = 1 << 20
_DAMAGED_HINT = "Copy the archive again, or import another one."


class _Index(msgspec.Struct):
    version: int
    bits: Literal[4, 8]
    tables: list[str]
    digests: Annotated[list[str], msgspec.Meta(min_length=1)]
    """The xxh3-128 of each rank's file."""


class _FileLayout:
    """The codec, if any, and the offset of each tensor in a rank's file."""

    def __init__(self, header: ShardHeader, index: _Index) -> None:
        tables = set(index.tables)
        self.codecs = [
            RowCodec(entry, index.bits) if entry.name in tables and can_quantize(entry) else None
            for entry in header.entries
        ]
        sizes = [
            codec.rows * codec.record_bytes if codec else entry.nbytes
            for entry, codec in zip(header.entries, self.codecs, strict=True)
        ]
        *self.offsets, self.aux_offset = accumulate(sizes, initial=header.data_offset)
        self.length = self.aux_offset + header.aux_length


def export_archive(
    images: Sequence[ShardLocation],
    out_dir: str | Path,
    *,
    bits: Literal[4, 8],
    patterns: Sequence[str] = (),
    progress: Progress | None = None,
) -> ExportResult:
    """Write an archive. `patterns` select the weights to quantize, by default the fused tables. See `open_export`."""
    with open_export(images, out_dir, progress=progress) as export:
        index = _Index(VERSION, bits, _select_tables(export.shards, patterns), [])
        layouts = [_FileLayout(shard.image, index) for shard in export.shards]
        nbytes = sum(layout.length for layout in layouts)
        export.count.total += nbytes
        for shard, layout in zip(export.shards, layouts, strict=True):
            digest = xxhash.xxh3_128()
            with export.directory.file(_FILE.format(shard.image.rank), layout.length) as file:
                for block in _encode(shard, layout):
                    digest.update(block)
                    file.write(memoryview(block))
                    export.count.add(len(block))
            index.digests.append(digest.hexdigest())
        text = msgspec.json.format(msgspec.json.encode(index)) + b"\n"
        with export.directory.file(INDEX, len(text)) as file:
            file.write(memoryview(text))
    codecs = [codec for layout in layouts for codec in layout.codecs if codec]
    ratios = {
        "table_ratio": sum(c.rows * c.row_bytes for c in codecs) / sum(c.rows * c.record_bytes for c in codecs),
        "archive_ratio": sum(image.length for image in images) / (nbytes + len(text)),
    }
    notes = (
        f"Quantized to {bits} bits: {join_limited(index.tables)}.",
        "They are {table_ratio:.2f} times smaller, and the whole archive {archive_ratio:.2f} times.".format(**ratios),
    )
    files = tuple(Path(out_dir, name).absolute() for name in (*map(_FILE.format, range(len(images))), INDEX))
    return ExportResult(files, len(export.consolidator.saved), nbytes, notes, ratios)


def _select_tables(shards: Sequence[ShardFile], patterns: Sequence[str]) -> list[str]:
    entries = (entry for shard in shards for entry in shard.image.entries)
    matrices = sorted({entry.name for entry in entries if can_quantize(entry) and entry.name.startswith("model.")})
    hint = f"Select among these with --tables: {join_limited(matrices)}." if matrices else "Use another --format."
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in matrices):
            raise UsageError(f"--tables {pattern!r} matches no floating-point matrix of a PyTorch model.", hint=hint)
    if patterns:
        return [name for name in matrices if any(fnmatchcase(name, pattern) for pattern in patterns)]
    tables = {name for shard in shards for name in fused_tables(shard.aux_state())}.intersection(matrices)
    if not tables:
        raise UsageError("the checkpoint has no TorchRec table with a fused optimizer.", hint=hint)
    return sorted(tables)


def _encode(shard: ShardFile, layout: _FileLayout) -> Iterator[BytesLike]:
    header = shard.image
    yield shard.read(0, header.data_offset)
    for placement, codec in zip(header.placements, layout.codecs, strict=True):
        unit = codec.row_bytes if codec else 1
        size = max(1, _BLOCK_BYTES // unit) * unit
        for start in range(0, placement.nbytes, size):
            block = shard.read(placement.offset + start, min(size, placement.nbytes - start))
            yield codec.encode(block, start // unit) if codec else block
    yield shard.read(header.aux_offset, header.aux_length)


def is_archive(directory: Path) -> bool:
    """Return True if `directory` holds an archive, even an incomplete one."""
    return any(os.path.lexists(directory / name) for name in (INDEX, _FILE.format(0)))


def plan_import(directory: Path, progress: Progress) -> ImportPlan:
    """Verify an archive and return its shards. `progress` counts files."""
    index = _read_index(directory / INDEX)
    files = []
    for rank in range(len(index.digests)):
        progress(rank, len(index.digests))
        files.append(_RankFile(directory, index, rank))
    first = files[0].header
    inexact = f"{pluralize(len(index.tables), 'table')} had {index.bits} bits at step {first.step} of job {first.job}"
    shards = [file.shard() for file in files]
    return ImportPlan(shards, first.step, first.updates, [f"The job is inexact: {inexact}."], inexact=inexact)


def _read_index(path: Path) -> _Index:
    try:
        fields = parse_json(decode_lossy(read_input(path, LAYOUT_FILE)), str(path), FormatError)
        if isinstance(fields, dict) and fields.get("version", VERSION) != VERSION:
            raise FormatError(
                f"{path} has version {fields['version']!r:.20}, but this baftd reads version {VERSION}.",
                hint="Import it with the release that wrote it, or a newer one.",
            )
        return msgspec.convert(fields, _Index)
    except (ValueError, msgspec.ValidationError) as error:
        raise FormatError(f"{path} is damaged: {error}.", hint=_DAMAGED_HINT) from error


class _RankFile:
    """A verified file of an archive. It is opened for each read, because a job may have thousands of ranks."""

    def __init__(self, directory: Path, index: _Index, rank: int) -> None:
        self._path = directory / _FILE.format(rank)
        digest, length = xxhash.xxh3_128(), 0
        while block := self._read(length, _BLOCK_BYTES):
            digest.update(block)
            length += len(block)
        if digest.hexdigest() != index.digests[rank]:
            raise self._damaged(f"does not match its digest in {INDEX}")
        self.header = parse_shard_header(self._read(0, header_length(self._read(0, 8))))
        self._layout = _FileLayout(self.header, index)
        if (self.header.rank, self.header.world, self._layout.length) != (rank, len(index.digests), length):
            raise self._damaged(f"does not have the ranks, tables or bits that {INDEX} lists")

    def shard(self) -> ForeignShard:
        header = self.header
        aux_state = self._read(self._layout.aux_offset, header.aux_length)
        return ForeignShard(header.entries, self._fill, aux_state, header.plan, header.held)

    def _fill(self, index: int, offset: int, buffer: memoryview) -> None:
        start, codec = self._layout.offsets[index], self._layout.codecs[index]
        if codec is None:
            buffer[:] = self._read(start + offset, len(buffer))
            return
        first, skipped = divmod(offset, codec.row_bytes)
        rows = -(-(skipped + len(buffer)) // codec.row_bytes)
        records = self._read(start + first * codec.record_bytes, rows * codec.record_bytes)
        buffer[:] = codec.decode(records)[skipped : skipped + len(buffer)]

    def _read(self, offset: int, length: int) -> bytes:
        try:
            if not self._path.is_file():
                raise self._damaged("is missing")
            with self._path.open("rb") as file:
                file.seek(offset)
                return file.read(length)
        except OSError as error:
            raise UsageError(f"{self._path} cannot be read: {error.strerror}.") from error

    def _damaged(self, problem: str) -> VerificationFailed:
        return VerificationFailed(f"the archive is damaged: {self._path} {problem}.", hint=_DAMAGED_HINT)
