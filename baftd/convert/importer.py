"""Import state that another program saved as a durable checkpoint.

Each rank's shard is serialized into an unnamed temporary file in the durable directory and then persisted like a slot:
it is verified while it is written, synced and renamed, and followed by its manifest. The checkpoint manifest comes
last.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from baftd.checkpoint.commit.events import plan_digest
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.header import ShardLayout, plan_shard
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorEntry, digest
from baftd.errors import BaftError
from baftd.storage.base.interface import CommitRequest, DurableCheckpoint, FileSink, ShardRecord, ShardWrite, Tier
from baftd.storage.base.os_errors import translating_os_errors

__all__ = ["ForeignShard", "ImportPlan", "import_checkpoint"]


@dataclass(frozen=True)
class ForeignShard:
    """The state to import for one rank.

    Attributes:
        fill: `fill(index, offset, buffer)` fills `buffer` with the bytes of `entries[index]`, starting at `offset`.
        aux_state: The serialized auxiliary state.
    """

    entries: Sequence[TensorEntry]
    fill: Callable[[int, int, memoryview], None]
    aux_state: bytes


@dataclass(frozen=True)
class ImportPlan:
    """The shards to import, which read their tensors on demand, and remarks for the user."""

    shards: list[ForeignShard]
    step: int
    updates: int
    notes: list[str]


def import_checkpoint(
    tier: Tier,
    root: str | os.PathLike[str],
    job: str,
    checkpoint: CheckpointId,
    shards: Sequence[ForeignShard],
    *,
    token: FencingToken,
    parent: CheckpointId | None,
    progress: Callable[[int], None],
    updates: int | None = None,
) -> DurableCheckpoint:
    """Write one shard per rank as `checkpoint` of `job` and commit it. On error, delete what was written.

    Errors from `fill`, `Tier.write_shard` and `Tier.commit` propagate.

    Args:
        root: Directory of the tier. It needs free space for a temporary copy of the largest shard.
        parent: The checkpoint to record as the predecessor.
        progress: Called with the number of bytes written so far.
        updates: Number of optimizer updates. Defaults to the step.
    """
    directory = os.fspath(root)
    step, world = checkpoint.step, len(shards)
    updates = step if updates is None else updates
    done = 0
    records: list[ShardRecord] = []
    try:
        for rank, shard in enumerate(shards):
            layout = plan_shard(shard.entries, len(shard.aux_state), job=job, rank=rank, world=world)
            length = layout.total_length(len(shard.aux_state))
            with translating_os_errors(f"importing rank {rank}", directory):
                os.makedirs(directory, exist_ok=True)
                with tempfile.TemporaryFile(dir=directory) as file:
                    digests = _serialize_shard(file.fileno(), layout, shard, token, step, updates)
                    request = ShardWrite(
                        job=job,
                        checkpoint=checkpoint,
                        rank=rank,
                        world=world,
                        fd=file.fileno(),
                        offset=0,
                        length=length,
                        chunks=layout.chunks(len(shard.aux_state)),
                        digests=digests,
                        token=token,
                        tree_digest=layout.tree_digest,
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
            CommitRequest(
                job, checkpoint, records, plan_digest=plan, token=token, updates=updates, world=world, parent=parent
            )
        )
    except BaseException as error:
        try:
            tier.delete(job, checkpoint, token=token)
        except BaftError as cleanup_error:
            if isinstance(error, BaftError):
                error.message += f" The partial checkpoint could not be removed: {cleanup_error.message}"
        raise


def _serialize_shard(
    fd: int, image: ShardLayout, shard: ForeignShard, token: FencingToken, step: int, updates: int
) -> bytes:
    """Serialize a shard into an empty file and return its chunk digests."""
    aux_length = len(shard.aux_state)
    length = image.total_length(aux_length)
    os.ftruncate(fd, length)  # padding stays zero
    sink = FileSink(fd, 0, length)
    digests = image.digest_table(aux_length)

    def put(number: int, offset: int, chunk: memoryview) -> None:
        digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)] = digest(chunk)
        sink.write(offset, chunk)

    buffer = memoryview(bytearray(CHUNK))
    for placement in image.placements:
        for number, start in enumerate(range(0, placement.nbytes, CHUNK), placement.first_chunk):
            chunk = buffer[: min(CHUNK, placement.nbytes - start)]
            shard.fill(placement.index, start, chunk)
            put(number, placement.offset + start, chunk)
    header = image.render_header(token, step=step, updates=updates, aux_length=aux_length, saved_at=int(time.time()))
    for first, offset, data in ((0, 0, header), (image.aux_first_chunk, image.aux_offset, shard.aux_state)):
        for number, start in enumerate(range(0, len(data), CHUNK), first):
            put(number, offset + start, memoryview(data)[start : start + CHUNK])
    return bytes(digests)
