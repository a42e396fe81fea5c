"""Import state that another program saved as a durable checkpoint.

The source is read twice, and never staged. The first pass computes the digests, and so finds any damage before the
durable tier changes. The second streams each shard into the tier, which checks it against those digests. The checkpoint
manifest comes last.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from baftd.checkpoint.commit.events import plan_digest
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.header import ShardLayout, plan_shard
from baftd.checkpoint.serialization.shard import CHUNK, TensorEntry, digest
from baftd.convert.shard_files import ProgressCounter
from baftd.errors import BaftError
from baftd.storage.base.interface import (
    Cancel,
    CommitRequest,
    DurableCheckpoint,
    ShardRecord,
    ShardWrite,
    Tier,
)
from baftd.storage.base.tags import inexact_tag
from baftd.storage.io.writer import run_niced

__all__ = ["ForeignShard", "ImportPlan", "import_checkpoint"]


@dataclass(frozen=True)
class ForeignShard:
    """The state to import for one rank.

    Attributes:
        fill: `fill(index, offset, buffer)` fills `buffer` with the bytes of `entries[index]`, starting at `offset`.
            Each pass reads a tensor in order, from its start.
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


@dataclass
class ShardStream:
    """Serializes a foreign shard, once for `digest` and once more for `write`."""

    shard: ForeignShard
    job: str
    token: FencingToken
    step: int
    updates: int
    rank: int
    world: int
    parent: CheckpointId | None = None
    _saved_at: int = field(default_factory=lambda: int(time.time()))
    _digests: bytes = b""

    def digest(self, count: Callable[[int], None]) -> None:
        """Read the whole shard. `count` is called with the size of each chunk."""
        digests = bytearray()
        for chunk in self._chunks(self._plan()):
            digests += digest(chunk)
            count(len(chunk))
        self._digests = bytes(digests)

    def write(self, tier: Tier, cancel: Cancel, progress: Callable[[int], None]) -> ShardRecord:
        """Write the shard to the tier, after `digest`. The caller commits the checkpoint."""
        layout = self._plan()
        aux_length = len(self.shard.aux_state)
        request = ShardWrite(
            job=self.job,
            checkpoint=CheckpointId(self.token.epoch, self.step),
            rank=self.rank,
            world=self.world,
            stream=lambda: self._chunks(layout),
            length=layout.total_length(aux_length),
            chunks=layout.chunks(aux_length),
            digests=self._digests,
            token=self.token,
            tree_digest=layout.tree_digest,
            updates=self.updates,
            plan=self.shard.plan,
            parent=self.parent,
        )
        return tier.write_shard(request, cancel=cancel, progress=progress)

    def _plan(self) -> ShardLayout:
        """Plan the layout. It is not kept between the passes, because there is one for every rank."""
        shard = self.shard
        aux_length = len(shard.aux_state)
        return plan_shard(
            shard.entries, aux_length, job=self.job, rank=self.rank, world=self.world, plan=shard.plan, held=shard.held
        )

    def _chunks(self, layout: ShardLayout) -> Iterator[memoryview]:
        aux_state = self.shard.aux_state
        header = layout.render_header(
            self.token, step=self.step, updates=self.updates, aux_length=len(aux_state), saved_at=self._saved_at
        )
        yield from _split(header)
        buffer = memoryview(bytearray(min(CHUNK, layout.aux_offset)))
        end = layout.data_offset
        for placement in layout.placements:
            yield from _split(bytes(placement.offset - end))  # padding
            for start in range(0, placement.nbytes, CHUNK):
                chunk = buffer[: min(CHUNK, placement.nbytes - start)]
                self.shard.fill(placement.index, start, chunk)
                yield chunk
            end = placement.offset + placement.nbytes
        yield from _split(aux_state)


def _split(data: bytes) -> Iterator[memoryview]:
    return (memoryview(data)[start : start + CHUNK] for start in range(0, len(data), CHUNK))


def import_checkpoint(
    tier: Tier,
    job: str,
    checkpoint: CheckpointId,
    shards: Sequence[ForeignShard],
    *,
    token: FencingToken,
    parent: CheckpointId | None,
    progress: Callable[[int], None],
    updates: int | None = None,
    inexact: str = "",
    read_progress: Callable[[int, int], None] | None = None,
    before_write: Callable[[], None] = lambda: None,
) -> DurableCheckpoint:
    """Write one shard per rank as `checkpoint` of `job` and commit it. On error, delete what was written.

    Errors from `fill`, `Tier.write_shard` and `Tier.commit` propagate. If a change remains, the message of the error
    or of the `KeyboardInterrupt` says so.

    Args:
        parent: The checkpoint to record as the predecessor.
        progress: Called with the number of bytes written so far.
        updates: Number of optimizer updates. Defaults to the step.
        inexact: The reason to mark the job as inexact, if there is one.
        read_progress: Called with the bytes that the first pass has read, and the total.
        before_write: Called between the passes. It may raise to refuse the import.
    """
    step, world = checkpoint.step, len(shards)
    updates = step if updates is None else updates
    streams = [ShardStream(shard, job, token, step, updates, rank, world, parent) for rank, shard in enumerate(shards)]
    read = ProgressCounter(read_progress, sum(entry.nbytes for shard in shards for entry in shard.entries))
    for stream in streams:
        stream.digest(read.add)
    before_write()
    records: list[ShardRecord] = []

    def report(before: int, written: int) -> None:
        progress(before + written)

    def write_shards(cancel: Cancel) -> None:
        done = 0
        for stream in streams:
            records.append(stream.write(tier, cancel, partial(report, done)))
            done += records[-1].nbytes

    is_new_job = tier.newest_token(job) is None and not tier.list(job) and not tier.tags(job)
    try:
        # In a thread, a signal cancels an upload between two parts, which lets it delete the others.
        run_niced(1, write_shards)
        if inexact:
            tier.put_tag(job, inexact_tag(inexact))
        plan = plan_digest([record.tree_digest for record in records])
        return tier.commit(
            CommitRequest(
                job, checkpoint, records, plan_digest=plan, token=token, updates=updates, world=world, parent=parent
            )
        )
    except BaseException as error:
        remains = _undo(tier, job, checkpoint, token, inexact, is_new_job=is_new_job)
        if remains and isinstance(error, BaftError):
            error.message += f" {remains}"
        elif remains and isinstance(error, KeyboardInterrupt):
            error.args = (remains,)
        raise


def _undo(
    tier: Tier, job: str, checkpoint: CheckpointId, token: FencingToken, inexact: str, *, is_new_job: bool
) -> str:
    """Remove what a failed import has written. Return a description of what remains, or ""."""
    removal = f"`baftd rm --job {job} --step {checkpoint.step} --epoch {checkpoint.epoch}` removes it."
    try:
        newest = tier.newest_token(job)
        has_fenced = newest is not None and (newest == token or newest.epoch > token.epoch)
        if not has_fenced:
            return ""
        tier.delete(job, checkpoint, token=token)
        if is_new_job and tier.newest_token(job) == token:
            tier.delete_job(job)
            return ""
        if inexact:
            mark = inexact_tag(inexact)
            tier.delete_tag(job, mark.kind, mark.name)
    except BaftError as error:
        return f"The partial checkpoint could not be removed: {error.message} If `baftd list` shows it, {removal}"
    except KeyboardInterrupt as interrupt:
        interrupt.args = (f"A partial checkpoint may remain. {removal}",)
        raise
    return (
        f"Nothing was imported, and job {job} keeps its checkpoints. Its earlier attempts can no longer write to the "
        "durable tier, so restart the job if it is running, or if its newest step is only in memory."
    )
