"""Read the shard headers of a durable checkpoint, which list its tensors."""

from __future__ import annotations

from baftd.checkpoint.serialization.header import ShardHeader, header_length, parse_shard_header
from baftd.checkpoint.serialization.shard import MAX_BYTES
from baftd.errors import FormatError
from baftd.storage.base.interface import ChunkTable, DurableCheckpoint, Tier
from baftd.storage.filesystem.shard_data import stored_shards
from baftd.storage.io.file_ops import ReadOnlyFiles

__all__ = ["fetch_headers", "read_headers"]


def read_headers(directory: str) -> list[ShardHeader]:
    """Read the headers of the shards in a checkpoint's directory, even if the checkpoint is incomplete."""
    try:
        return [parse_shard_header(shard.read_header()) for shard in stored_shards(ReadOnlyFiles(), directory)]
    except OSError as error:
        raise FormatError(f"{error.filename or directory} cannot be read: {error.strerror}.") from error


def fetch_headers(tier: Tier, found: DurableCheckpoint) -> list[ShardHeader]:
    """Fetch the headers of a committed checkpoint's shards, without their tensor data."""
    headers = []
    for part in found.parts:
        data = _fetch_start(tier, found, part.rank, 8)
        length = header_length(data[:8])
        if length > len(data):
            data = _fetch_start(tier, found, part.rank, length)
        headers.append(parse_shard_header(data[:length]))
    return headers


class _PieceSink:
    """A sink that keeps what is written to it by offset."""

    capacity = MAX_BYTES

    def __init__(self) -> None:
        self.pieces: dict[int, bytes] = {}

    def write(self, offset: int, data: memoryview) -> None:
        self.pieces[offset] = bytes(data)


def _fetch_start(tier: Tier, found: DurableCheckpoint, rank: int, length: int) -> bytes:
    """Fetch the chunks that cover the first `length` bytes of a shard."""

    def select(table: ChunkTable) -> set[int]:
        return {number for number, (offset, _) in enumerate(table) if offset < length}

    sink = _PieceSink()
    tier.fetch(found.job, found.checkpoint, rank, sink, select=select)
    return b"".join(data for _, data in sorted(sink.pieces.items()))
