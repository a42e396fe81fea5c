"""`baftd verify` for copies of other nodes' shards: each is read again; a bad one is dropped and made anew."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from itertools import accumulate

import xxhash

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.node.commands import StartCopies
from baftd.checkpoint.redundancy.replica_buffers import LIGHT_PLACES
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.replication.replicator import keep_message
from baftd.daemon.runtime.context import Context
from baftd.daemon.slots.replica_store import OwnShard
from baftd.daemon.status.locations import KnownCheckpoint
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.memory.copy_files import Copy
from baftd.wire.messages.nodes import Kept

__all__ = ["check_copies"]


async def check_copies(
    context: Context, job: JobOnNode, checkpoint: CheckpointId, known: KnownCheckpoint
) -> list[tuple[bool, str]]:
    """Read what this node keeps of a checkpoint: (whether it is good, a line that says so) for each copy."""
    lines: list[tuple[bool, str]] = []
    for copy in sorted(job.copies, key=lambda one: one.shard.rank):
        if copy.shard.checkpoint != checkpoint:
            continue
        rank = copy.shard.rank
        where = f"{checkpoint} rank {rank} copy {job.arena.copy_path(rank, copy.place)}"
        job.copies.lend(copy)  # or the next one might be written over it
        try:
            own = job.copies.own(checkpoint)
            nbytes, problem = await context.workers.urgent(_read, job, copy, own, context.workers.cancel)
        except Degraded:
            raise
        except (BaftError, OSError) as error:
            nbytes, problem = 0, str(error)
        finally:
            job.copies.returned(copy)
        if not problem:
            lines.append((True, f"ok    {where} {nbytes} bytes"))
        elif job.copies.drop(copy):  # else it is of no use any more
            job.log.error("bad_copy", rank=rank, step=checkpoint.step, why=problem)
            lines.append((False, f"BAD   {where} {problem}; {await _renew(context, job, copy, known)}"))
    return lines


def _read(job: JobOnNode, copy: Copy, own: Sequence[OwnShard], cancel: threading.Event) -> tuple[int, str]:
    """Bytes that were read, and what is wrong. Chunks that lie in slots (`own`) are verified there. Blocks. Raises
    `OSError`, `FormatError`, `Degraded` when `cancel` is set."""
    slots = job.copies.chunks(own)
    kept = {number for first, end in copy.kept for number in range(first, end)}
    done = 0
    fd = job.copies.files.open(copy)
    try:
        for number, (offset, length) in enumerate(zip(accumulate(copy.lengths, initial=0), copy.lengths, strict=False)):
            digest = copy.shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]
            if cancel.is_set():
                raise Degraded("the daemon ends.")
            if number not in kept:
                if (digest, length) not in slots:
                    return done, "rests on slots that are gone"
                continue
            if xxhash.xxh3_128_digest(os.pread(fd, length, offset)) != digest:
                return done, f"chunk {number} is not what its digest says"
            done += length
    finally:
        os.close(fd)
    return done, ""


async def _renew(context: Context, job: JobOnNode, copy: Copy, known: KnownCheckpoint) -> str:
    """Have a copy that was dropped made anew; what came of it, in words."""
    shard, view = copy.shard, job.view
    trains = any(client.alive and client.state == "training" for client in job.clients.of_job(job.name))
    if trains and view is not None and view.copying is not None:
        return f"dropped, and replaced by that of step {view.copying.step}, which is on its way"
    sources = {**known.copies.get(shard.rank, {}), **known.memory.get(shard.rank, {})}
    source = next((node for node in reversed(sources) if node != context.node), None)
    if source is None:
        return "dropped: no other node holds the shard"
    order = StartCopies(shard.token, shard.checkpoint, (shard,), light=copy.place in LIGHT_PLACES)
    message = keep_message(context, source, job.name, order)
    try:
        while True:  # as long as bytes come: a transfer that stands still is an error
            reply = await context.answer(source, message)
            if not isinstance(reply, Kept):
                raise Unreachable(f"{type(reply).__name__} was answered.")
            if reply.complete:
                return f"made anew from {source}"
    except BaftError as error:
        return f"dropped, and not made anew: {error.message}"
