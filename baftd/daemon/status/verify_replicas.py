"""`baftd verify` for peer replicas: each is reread, and a corrupt one is dropped and fetched again."""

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
    """Verify this node's replicas of a checkpoint. Return (is intact, report line) for each."""
    lines: list[tuple[bool, str]] = []
    for replica in sorted(job.copies, key=lambda one: one.shard.rank):
        if replica.shard.checkpoint != checkpoint:
            continue
        rank = replica.shard.rank
        where = f"{checkpoint} rank {rank} copy {job.arena.copy_path(rank, replica.place)}"
        job.copies.lend(replica)  # keep the next replica from overwriting it
        try:
            own = job.copies.own(checkpoint)
            nbytes, problem = await context.workers.urgent(_read, job, replica, own, context.workers.cancel)
        except Degraded:
            raise
        except (BaftError, OSError) as error:
            nbytes, problem = 0, str(error)
        finally:
            job.copies.returned(replica)
        if not problem:
            lines.append((True, f"ok    {where} {nbytes} bytes"))
        elif job.copies.drop(replica):  # otherwise it has already been replaced
            job.log.error("bad_copy", rank=rank, step=checkpoint.step, why=problem)
            lines.append((False, f"BAD   {where} {problem}; {await _renew(context, job, replica, known)}"))
    return lines


def _read(job: JobOnNode, copy: Copy, own: Sequence[OwnShard], cancel: threading.Event) -> tuple[int, str]:
    """Return the bytes read and a description of any problem. Chunks in the local slots `own` are not reread.

    Blocks. Raises `OSError`, `FormatError`, or `Degraded` if `cancel` is set.
    """
    slots = job.copies.chunks(own)
    stored = {number for first, end in copy.kept for number in range(first, end)}
    done = 0
    fd = job.copies.files.open(copy)
    try:
        for number, (offset, length) in enumerate(zip(accumulate(copy.lengths, initial=0), copy.lengths, strict=False)):
            digest = copy.shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]
            if cancel.is_set():
                raise Degraded("the daemon is shutting down.")
            if number not in stored:
                if (digest, length) not in slots:
                    return done, "depends on slots that no longer exist"
                continue
            if xxhash.xxh3_128_digest(os.pread(fd, length, offset)) != digest:
                return done, f"chunk {number} does not match its digest"
            done += length
    finally:
        os.close(fd)
    return done, ""


async def _renew(context: Context, job: JobOnNode, copy: Copy, known: KnownCheckpoint) -> str:
    """Fetch a dropped replica again, and describe the outcome."""
    shard, view = copy.shard, job.view
    is_training = any(client.alive and client.state == "training" for client in job.clients.of_job(job.name))
    if is_training and view is not None and view.copying is not None:
        return f"dropped; the replica of step {view.copying.step} is being transferred and will replace it"
    sources = {**known.copies.get(shard.rank, {}), **known.memory.get(shard.rank, {})}
    source = next((node for node in reversed(sources) if node != context.node), None)
    if source is None:
        return "dropped: no other node holds the shard"
    command = StartCopies(shard.token, shard.checkpoint, (shard,), light=copy.place in LIGHT_PLACES)
    message = keep_message(context, source, job.name, command)
    try:
        while True:  # a stalled transfer raises an error
            reply = await context.answer(source, message)
            if not isinstance(reply, Kept):
                raise Unreachable(f"unexpected reply: {type(reply).__name__}.")
            if reply.complete:
                return f"fetched again from {source}"
    except BaftError as error:
        return f"dropped, and could not be fetched again: {error.message}"
