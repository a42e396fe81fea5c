"""Copy a durable shard to another job."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.header import header_length, parse_shard_header, plan_shard
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, MAX_BYTES, PAGE, digest
from baftd.storage.base.interface import Cancel, FileSink, ShardRecord, ShardWrite, Tier
from baftd.storage.base.os_errors import translating_os_errors

__all__ = ["copy_shard"]


def copy_shard(
    tier: Tier,
    job: str,
    checkpoint: CheckpointId,
    rank: int,
    *,
    new_job: str,
    token: FencingToken,
    scratch_dir: str | Path,
    saved_as: str = "",
    cancel: Cancel | None = None,
    progress: Callable[[int], None] = lambda done: None,
) -> ShardRecord:
    """Write a shard as the same step of `new_job`, under `token`. The caller commits the new checkpoint.

    Only the header, which names the job, changes. All other bytes are verified against the source's digests.

    Args:
        scratch_dir: Holds an unnamed temporary file of the shard's size.
        saved_as: As in `Tier.fetch`.
        progress: Called with the bytes copied so far. Reading and writing each count half.
    """
    with (
        translating_os_errors(f"staging the shard of rank {rank}", str(scratch_dir)),
        tempfile.TemporaryFile(dir=scratch_dir) as file,
    ):
        fd = file.fileno()
        # Leave one page in front: a longer job name can grow the page-aligned header by that much.
        sink = FileSink(fd, PAGE, MAX_BYTES)
        fetched = tier.fetch(
            job, checkpoint, rank, sink, saved_as=saved_as, cancel=cancel, progress=lambda read: progress(read // 2)
        )
        old = parse_shard_header(os.pread(fd, header_length(os.pread(fd, 8, PAGE)), PAGE))
        new = plan_shard(
            old.entries, old.aux_length, job=new_job, rank=rank, world=old.world, plan=old.plan, held=old.held
        )
        header = new.render_header(
            token, step=old.step, updates=old.updates, aux_length=old.aux_length, saved_at=old.saved_at
        )
        offset = PAGE + old.data_offset - new.data_offset
        FileSink(fd, offset, len(header)).write(0, memoryview(header))
        header_digests = b"".join(digest(header[start : start + CHUNK]) for start in range(0, len(header), CHUNK))
        shard = ShardWrite(
            job=new_job,
            checkpoint=CheckpointId(token.epoch, old.step),
            rank=rank,
            world=old.world,
            fd=fd,
            offset=offset,
            length=new.total_length(old.aux_length),
            chunks=new.chunks(old.aux_length),
            digests=header_digests + fetched.digests[DIGEST_BYTES * old.header_chunks :],
            token=token,
            tree_digest=new.tree_digest,
            updates=old.updates,
            plan=old.plan,
        )
        return tier.write_shard(shard, cancel=cancel, progress=lambda written: progress((shard.length + written) // 2))
