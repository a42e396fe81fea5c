"""Verify a shard file against its digests and report which tensors any damage affects."""

from __future__ import annotations

import os

from baftd.checkpoint.serialization.header import header_length
from baftd.errors import BaftError, Degraded, FormatError
from baftd.storage.base.interface import ShardRecord, VerifyResult
from baftd.storage.base.paths import shard_name
from baftd.storage.base.verify import format_affected_tensors, shard_result
from baftd.storage.filesystem.inventory import Inventory
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.reader import BulkReader
from baftd.storage.io.writer import TransferControl

__all__ = ["verify_shard"]


def verify_shard(
    ops: FileOps, inventory: Inventory, record: ShardRecord, bounds: TransferControl, threads: int
) -> VerifyResult:
    """Verify one shard. Damage and read errors are returned in the result, and cancellation raises `Degraded`."""
    path = f"{inventory.path}/{shard_name(record.rank)}"
    what = f"rank {record.rank}: {path}"
    try:
        manifest, _ = inventory.shard(record.rank, record.manifest_digest)
        reader = BulkReader(
            ops, manifest.chunks(), manifest.digests, bounds, what, stop_at_first=False, threads=threads
        )
        bad = reader.read(path)
        tensors = format_affected_tensors(lambda: _header(ops, path), manifest, bad)
    except Degraded:
        raise
    except BaftError as error:
        return VerifyResult(False, f"{what}: {error.message}", record.rank, nbytes=record.nbytes)
    except OSError as error:
        return VerifyResult(False, f"{what}: {error.strerror}", record.rank, nbytes=record.nbytes)
    return shard_result(what, record.rank, manifest.nbytes, bad, reader.describe, tensors)


def _header(ops: FileOps, path: str) -> bytes:
    fd = ops.open(path, os.O_RDONLY)
    try:
        first = bytearray(8)
        if ops.pread_into(fd, memoryview(first), 0) != 8:
            raise FormatError(f"{path} is truncated inside its header")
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
