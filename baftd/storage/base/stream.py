"""Pass a shard on as a stream of verified chunks, in bounded memory."""

from __future__ import annotations

from collections.abc import Iterator

from baftd.checkpoint.serialization.shard import DIGEST_BYTES, digest
from baftd.errors import VerificationFailed
from baftd.storage.base.interface import ShardReader
from baftd.storage.base.verify_checkpoint import describe_damage

READ_AHEAD = 32 << 20
"""Bytes read at once. An object store transfers them in concurrent requests."""


class BlockReader:
    """Reads consecutive blocks of bytes into buffers of other sizes."""

    def __init__(self, blocks: Iterator[memoryview]) -> None:
        self._blocks = blocks
        self._rest = memoryview(b"")

    def fill(self, buffer: memoryview) -> None:
        """Fill `buffer` with the next bytes. Raise `VerificationFailed` if there are too few."""
        while buffer:
            rest = self._rest if self._rest else next(self._blocks, None)
            if rest is None:
                raise VerificationFailed("the data of a shard is truncated.")
            size = min(len(buffer), len(rest))
            buffer[:size] = rest[:size]
            buffer = buffer[size:]
            self._rest = rest[size:]


def verified_chunks(reader: ShardReader) -> Iterator[memoryview]:
    """Yield the chunks in order, each valid until the next. Raise `VerificationFailed` at the first damaged one."""
    record, chunks = reader.record, reader.chunks
    window = memoryview(bytearray(min(READ_AHEAD, record.nbytes)))
    first = 0
    while first < len(chunks):
        start = chunks[first][0]
        end = first + 1
        while end < len(chunks) and sum(chunks[end]) - start <= len(window):
            end += 1
        reader.read_into(window[: sum(chunks[end - 1]) - start], start)
        for number in range(first, end):
            offset, length = chunks[number]
            chunk = window[offset - start :][:length]
            if digest(chunk) != reader.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]:
                label = f"rank {record.rank}: {record.path}"
                raise VerificationFailed(f"{describe_damage(label, chunks, number)}.")
            yield chunk
        first = end
