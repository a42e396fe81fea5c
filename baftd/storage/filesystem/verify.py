"""Re-reading a shard: is every byte what it was when the shard was written, and which tensors are hit if not."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence

from baftd.checkpoint.serialization.header import header_length, parse_image_header
from baftd.errors import BaftError, Degraded, FormatError
from baftd.storage.base.interface import ShardRecord, VerifyLine
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.base.paths import shard_name
from baftd.storage.filesystem.inventory import Inventory
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.reader import BulkReader
from baftd.storage.io.writer import Bounds

__all__ = ["outcome", "tensors_hit", "verify_shard"]


def verify_shard(ops: FileOps, inventory: Inventory, record: ShardRecord, bounds: Bounds, threads: int) -> VerifyLine:
    """Read one shard whole. Damage and read errors are the answer; `Degraded` (cancelled) is raised."""
    path = f"{inventory.path}/{shard_name(record.rank)}"
    what = f"rank {record.rank}: {path}"
    try:
        manifest, _ = inventory.shard(record.rank, record.manifest_digest)
        reader = BulkReader(
            ops, manifest.chunks(), manifest.digests, bounds, what, stop_at_first=False, threads=threads
        )
        bad = reader.read(path)
        tensors = tensors_hit(lambda: _header(ops, path), manifest, bad)
    except Degraded:
        raise
    except BaftError as error:
        return VerifyLine(False, f"{what}: {error.message}", record.rank, nbytes=record.nbytes)
    except OSError as error:
        return VerifyLine(False, f"{what}: {error.strerror}", record.rank, nbytes=record.nbytes)
    return outcome(what, record.rank, manifest.nbytes, bad, reader.describe, tensors)


def outcome(
    what: str, rank: int, nbytes: int, bad: Sequence[int], describe: Callable[[int], str], tensors: str
) -> VerifyLine:
    """What has come of reading a shard whole. `bad`: numbers of damaged chunks, each of which `describe` puts in words;
    `tensors`: those that lie there (`tensors_hit`)."""
    if not bad:
        return VerifyLine(True, f"{what}: {nbytes} bytes are whole", rank, nbytes=nbytes)
    more = f" and {len(bad) - 1} more chunks" if len(bad) > 1 else ""
    return VerifyLine(False, f"{describe(bad[0])}{more}; {tensors}", rank, chunk=bad[0], nbytes=nbytes)


def tensors_hit(header: Callable[[], bytes], manifest: ShardManifest, bad: Sequence[int]) -> str:
    """Which tensors lie in the damaged chunks, in words. `header` reads that of the shard."""
    if not bad:
        return ""
    try:
        image = parse_image_header(header())
    except FormatError as error:
        return f"its header cannot be read either ({error.message})"
    chunks = manifest.chunks()
    spans = [(place.offset, place.offset + place.nbytes, place.stored_name) for place in image.placements]
    spans += [(0, image.data_offset, "the header"), (image.small_offset, image.length, "the small state")]
    hit = [
        name
        for start, end, name in sorted(spans)
        if any(chunks[number][0] < end and sum(chunks[number]) > start for number in bad)
    ]
    return "hit: " + ", ".join(hit[:5]) + (f" and {len(hit) - 5} more" if len(hit) > 5 else "")


def _header(ops: FileOps, path: str) -> bytes:
    fd = ops.open(path, os.O_RDONLY)
    try:
        first = bytearray(8)
        if ops.pread_into(fd, memoryview(first), 0) != 8:
            raise FormatError(f"{path} ends inside its header")
        header = bytearray(min(header_length(bytes(first)), ops.size(fd)))
        view = memoryview(header)
        done = 0
        while done < len(view):
            got = ops.pread_into(fd, view[done:], done)
            if got == 0:
                break
            done += got
        return bytes(header)
    finally:
        ops.close(fd)
