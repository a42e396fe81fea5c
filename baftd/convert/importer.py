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
from dataclasses import dataclass, field

from baftd.checkpoint.commit.events import plan_digest
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.header import ShardLayout, plan_shard
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorEntry, digest
from baftd.errors import BaftError
from baftd.storage.base.interface import (
    Cancel,
    CommitRequest,
    DurableCheckpoint,
    FileSink,
    ShardRecord,
    ShardWrite,
    Tier,
)
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.tags import inexact_tag

__all__ = ["ForeignShard", "ImportPlan", "import_checkpoint"]


@dataclass(frozen=True)
class ForeignShard:
    """The state to import for one rank.

    Attributes:
        fill: `fill(index, offset, buffer)` fills `buffer` with the bytes of `entries[index]`, starting at `offset`.
        aux_state: The serialized auxiliary state.
        plan: With `held`, the deduplication of a shard that baftd saved. See `plan_shard`.
    """

    entries: Sequence[TensorEntry]
    fill: Callable[[int, int, memoryview], None]
    aux_state: bytes
    plan: bytes = b""
    held: Sequence[TensorEntry] = ()


@dataclass(frozen=True)
class ImportPlan:
    """The shards to import, which read their tensors on demand, and remarks for the user."""

    shards: list[ForeignShard]
    step: int
    updates: int
    notes: list[str]
    inexact: str = field(default="", kw_only=True)
    """How the values differ from those that were trained, if they do."""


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
    inexact: str = "",
) -> DurableCheckpoint:
    """Write one shard per rank as `checkpoint` of `job` and commit it. On error, delete what was written.

    Errors from `fill`, `Tier.write_shard` and `Tier.commit` propagate.

    Args:
        root: Directory of the tier. It needs free space for a temporary copy of the largest shard.
        parent: The checkpoint to record as the predecessor.
        progress: Called with the number of bytes written so far.
        updates: Number of optimizer updates. Defaults to the step.
        inexact: The reason to mark the job as inexact, if there is one.
    """
    directory = os.fspath(root)
    step, world = checkpoint.step, len(shards)
    updates = step if updates is None else updates
    done = 0
    records: list[ShardRecord] = []
    mark = inexact_tag(inexact)
    try:
        for rank, shard in enumerate(shards):
            record = write_shard(
                tier, directory, job, shard, token=token, step=step, updates=updates, rank=rank, world=world,
                parent=parent, progress=lambda written, before=done: progress(before + written),  # type: ignore[misc]
            )  # fmt: skip
            records.append(record)
            done += record.nbytes
        if inexact:
            tier.put_tag(job, mark)
        plan = plan_digest([record.tree_digest for record in records])
        return tier.commit(
            CommitRequest(
                job, checkpoint, records, plan_digest=plan, token=token, updates=updates, world=world, parent=parent
            )
        )
    except BaseException as error:
        try:
            tier.delete(job, checkpoint, token=token)
            if inexact:
                tier.delete_tag(job, mark.kind, mark.name)
        except BaftError as cleanup_error:
            if isinstance(error, BaftError):
                error.message += f" The partial checkpoint could not be removed: {cleanup_error.message}"
        raise


def write_shard(
    tier: Tier, directory: str, job: str, shard: ForeignShard, *, token: FencingToken, step: int, updates: int,
    rank: int, world: int, progress: Callable[[int], None], parent: CheckpointId | None = None,
    cancel: Cancel | None = None,
) -> ShardRecord:  # fmt: skip
    """Serialize one shard in `directory` and write it to the tier. The caller commits the checkpoint."""
    aux_length = len(shard.aux_state)
    layout = plan_shard(shard.entries, aux_length, job=job, rank=rank, world=world, plan=shard.plan, held=shard.held)
    with translating_os_errors(f"importing rank {rank}", directory):
        os.makedirs(directory, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            request = ShardWrite(
                job=job,
                checkpoint=CheckpointId(token.epoch, step),
                rank=rank,
                world=world,
                fd=file.fileno(),
                offset=0,
                length=layout.total_length(aux_length),
                chunks=layout.chunks(aux_length),
                digests=_serialize_shard(file.fileno(), layout, shard, token, step, updates),
                token=token,
                tree_digest=layout.tree_digest,
                updates=updates,
                plan=shard.plan,
                parent=parent,
            )
            return tier.write_shard(request, cancel=cancel, progress=progress)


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
