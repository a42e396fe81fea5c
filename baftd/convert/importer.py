"""State that another program has saved, as a checkpoint of the durable tier.

The image of each rank is put together in a file without a name beside the checkpoint, then made durable as a slot would
be: digested again on its way, synced, named, its manifest after it, and the checkpoint's manifest last.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from baftd.checkpoint.commit.events import plan_digest
from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.serialization.header import ImageLayout, plan_image
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorEntry, digest
from baftd.errors import BaftError
from baftd.storage.base.interface import DurableCheckpoint, FileSink, ShardRecord, ShardWrite, Tier
from baftd.storage.base.os_errors import explained

__all__ = ["ForeignShard", "import_checkpoint"]


@dataclass(frozen=True)
class ForeignShard:
    """What a rank shall have. fill(number, offset, buffer): writes the bytes of `entries[number]` from `offset` on into
    all of `buffer`. small: the small state."""

    entries: Sequence[TensorEntry]
    fill: Callable[[int, int, memoryview], None]
    small: bytes


def import_checkpoint(
    tier: Tier,
    root: str | os.PathLike[str],
    job: str,
    checkpoint: CheckpointId,
    shards: Sequence[ForeignShard],
    *,
    token: Token,
    parent: CheckpointId | None,
    progress: Callable[[int], None],
    updates: int | None = None,
) -> DurableCheckpoint:
    """Write the shards of ranks 0 to n - 1 as `checkpoint` of `job`, and commit it. After an error nothing of it stays.

    root: directory of the tier; it must have room for the largest shard once more while that is written. parent: the
    checkpoint that counts as the one before. progress: told the bytes of shards that are durable.
    updates: number of optimizer updates; defaults to the step.

    Raises what `fill` raises, and as `Tier.write_shard` and `Tier.commit` do.
    """
    where = os.fspath(root)
    step, world = checkpoint.step, len(shards)
    updates = step if updates is None else updates
    done = 0
    records: list[ShardRecord] = []
    try:
        for rank, shard in enumerate(shards):
            image = plan_image(shard.entries, len(shard.small), job=job, rank=rank, world=world)
            length = image.image_length(len(shard.small))
            with explained(f"importing rank {rank}", where):
                os.makedirs(where, exist_ok=True)
                with tempfile.TemporaryFile(dir=where) as file:
                    digests = _build(file.fileno(), image, shard, token, step, updates)
                    request = ShardWrite(
                        job=job,
                        checkpoint=checkpoint,
                        rank=rank,
                        world=world,
                        fd=file.fileno(),
                        offset=0,
                        length=length,
                        chunks=image.chunks(len(shard.small)),
                        digests=digests,
                        token=token,
                        tree_digest=image.tree_digest,
                        updates=updates,
                        parent=parent,
                    )
                    record = tier.write_shard(
                        request,
                        progress=lambda written, before=done: progress(before + written),  # type: ignore[misc]
                    )
            records.append(record)
            done += length
        plan = plan_digest([record.tree_digest for record in records])
        return tier.commit(
            job, checkpoint, records, plan_digest=plan, token=token, updates=updates, world=world, parent=parent
        )
    except BaseException as error:
        try:
            tier.delete(job, checkpoint, token=token)
        except BaftError as second:
            if isinstance(error, BaftError):
                error.message += f" What was written of it could not be removed: {second.message}"
        raise


def _build(fd: int, image: ImageLayout, shard: ForeignShard, token: Token, step: int, updates: int) -> bytes:
    """Write the image of a shard into an empty file. Returns the digests of its chunks."""
    small = len(shard.small)
    length = image.image_length(small)
    os.ftruncate(fd, length)  # pads are zeros
    sink = FileSink(fd, 0, length)
    digests = image.digest_table(small)

    def put(number: int, offset: int, chunk: memoryview) -> None:
        digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)] = digest(chunk)
        sink.write(offset, chunk)

    buffer = memoryview(bytearray(CHUNK))
    for place in image.placements:
        for number, start in enumerate(range(0, place.nbytes, CHUNK), place.first_chunk):
            chunk = buffer[: min(CHUNK, place.nbytes - start)]
            shard.fill(place.index, start, chunk)
            put(number, place.offset + start, chunk)
    header = image.render_header(token, step=step, updates=updates, small_length=small, saved_at=int(time.time()))
    for first, offset, data in ((0, 0, header), (image.small_first_chunk, image.small_offset, shard.small)):
        for number, start in enumerate(range(0, len(data), CHUNK), first):
            put(number, offset + start, memoryview(data)[start : start + CHUNK])
    return bytes(digests)
