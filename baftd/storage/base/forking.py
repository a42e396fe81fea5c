"""Copy a durable shard to another job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, islice

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.header import header_length, parse_shard_header, plan_shard
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, digest
from baftd.storage.base.interface import Cancel, ShardRecord, ShardWrite, Tier
from baftd.storage.base.stream import verified_chunks

__all__ = ["copy_shard"]


def copy_shard(
    tier: Tier,
    job: str,
    checkpoint: CheckpointId,
    rank: int,
    *,
    new_job: str,
    token: FencingToken,
    saved_as: str = "",
    cancel: Cancel | None = None,
    progress: Callable[[int], None] = lambda done: None,
) -> ShardRecord:
    """Write a shard as the same step of `new_job`, under `token`. The caller commits the new checkpoint.

    Only the header, which names the job, changes. All other bytes are verified against the source's digests.

    Args:
        saved_as: As in `Tier.fetch`.
        progress: Called with the bytes copied so far.
    """
    with tier.open_reader(job, checkpoint, rank, saved_as=saved_as) as source:
        chunks = verified_chunks(source)
        old_header = bytes(next(chunks))
        while len(old_header) < min(header_length(old_header[:8]), source.record.nbytes):
            old_header += next(chunks)
        old = parse_shard_header(old_header)
        new = plan_shard(
            old.entries, old.aux_length, job=new_job, rank=rank, world=old.world, plan=old.plan, held=old.held
        )
        header = new.render_header(
            token, step=old.step, updates=old.updates, aux_length=old.aux_length, saved_at=old.saved_at
        )
        header_chunks = [memoryview(header)[start : start + CHUNK] for start in range(0, len(header), CHUNK)]
        unread = [chunks]

        def stream() -> Iterator[memoryview]:
            rest = unread.pop() if unread else islice(verified_chunks(source), old.header_chunks, None)
            return chain(header_chunks, rest)

        shard = ShardWrite(
            job=new_job,
            checkpoint=CheckpointId(token.epoch, old.step),
            rank=rank,
            world=old.world,
            stream=stream,
            length=new.total_length(old.aux_length),
            chunks=new.chunks(old.aux_length),
            digests=b"".join(map(digest, header_chunks)) + source.digests[DIGEST_BYTES * old.header_chunks :],
            token=token,
            tree_digest=new.tree_digest,
            updates=old.updates,
            plan=old.plan,
        )
        return tier.write_shard(shard, cancel=cancel, progress=progress)
