"""Verify a shard against its digests, and report which tensors and which other checkpoints any damage affects."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace

from baftd.errors import BaftError, Degraded, FormatError
from baftd.storage.base.interface import ShardRecord, VerifyResult
from baftd.storage.base.paths import checkpoint_of
from baftd.storage.base.verify_checkpoint import failed_result, shard_result
from baftd.storage.filesystem.inventory import Inventory
from baftd.storage.filesystem.shard_data import ShardData
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.reader import ShardRead
from baftd.storage.io.writer import TransferControl

__all__ = ["verify_shard"]


def verify_shard(
    ops: FileOps, inventory: Inventory, record: ShardRecord, bounds: TransferControl, threads: int
) -> VerifyResult:
    """Verify one shard. Damage and read errors are returned in the result, and cancellation raises `Degraded`."""
    what = f"rank {record.rank}: {record.path}"
    try:
        manifest, _ = inventory.shard(record.rank, record.manifest_digest)
        data = ShardData(ops, inventory.path, manifest)
        read = ShardRead(manifest, bounds, what, stop_at_first=False)
        data.read(read, threads)
        bad = read.damaged
        result = shard_result(what, manifest, bad, data.read_header)
        if bad and manifest.incremental is not None and (others := list(_also_damaged(inventory, data, bad))):
            return replace(result, text=f"{result.text}; the damaged data is shared with {', '.join(others)}")
    except Degraded:
        raise
    except (BaftError, OSError) as error:
        return failed_result(what, record, error)
    return result


def _also_damaged(inventory: Inventory, data: ShardData, bad: Sequence[int]) -> Iterator[str]:
    """Yield the job's other checkpoints that the damage in the `bad` chunks of `data` affects."""
    job_path = os.path.dirname(inventory.path)
    for checkpoint in sorted(filter(None, map(checkpoint_of, data.ops.listdir(job_path)))):
        if checkpoint == inventory.checkpoint:
            continue
        other = replace(inventory, checkpoint=checkpoint, path=f"{job_path}/{checkpoint}")
        try:
            manifest, _ = other.shard(data.manifest.rank)
            if ShardData(data.ops, other.path, manifest).shares_damage(data, bad):
                yield str(checkpoint)
        except (FormatError, OSError):
            continue  # it has no such shard here, or its own verification reports the problem
