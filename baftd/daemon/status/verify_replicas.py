"""`baftd verify` for peer replicas: each is reread, and a corrupt one is dropped and fetched again."""

from __future__ import annotations

import os
from collections.abc import Sequence

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.replica_buffers import AUX_BUFFERS
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.replicator import replication_request
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.replica_store import LocalShard
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.inspection.locations import CheckpointLocations
from baftd.inspection.verify_report import Finding
from baftd.memory.copy_files import StoredReplica
from baftd.memory.memory_file import MemoryFile
from baftd.storage.base.damage import is_damage
from baftd.wire.messages.nodes.replication import ReplicateReply

__all__ = ["verify_replicas"]


async def verify_replicas(
    context: DaemonContext, job: LocalJob, checkpoint: CheckpointId, locations: CheckpointLocations
) -> list[Finding]:
    """Verify this node's replicas of a checkpoint."""
    findings: list[Finding] = []
    for replica in sorted(job.replicas, key=lambda one: one.shard.rank):
        if replica.shard.checkpoint != checkpoint:
            continue
        rank = replica.shard.rank
        where = f"{checkpoint} rank {rank} copy {job.arena.replica_path(rank, replica.buffer)}"
        own, workers = job.replicas.local_shards(checkpoint), context.workers
        try:
            with job.replicas.reading(replica):
                nbytes, problem = await workers.urgent(_verify_chunks, job, replica, own)
        except Degraded:
            raise
        except (BaftError, OSError) as error:
            if not is_damage(error):
                findings.append(Finding.of_error(where, error, rank, "peer"))
                continue
            nbytes, problem = 0, str(error)
        if not problem:
            findings.append(Finding("ok", f"{where} {nbytes} bytes", rank, "peer"))
        elif job.replicas.drop(replica):  # otherwise it has already been replaced
            job.log.error("bad_copy", rank=rank, step=checkpoint.step, why=problem)
            # It has no source to quarantine any more.
            findings.append(Finding("BAD", f"{where} {problem}; {await _refetch(context, job, replica, locations)}"))
    return findings


def _verify_chunks(job: LocalJob, replica: StoredReplica, own: Sequence[LocalShard]) -> tuple[int, str]:
    """Return the bytes read and a description of any problem. Chunks in the local slots `own` are not reread.

    Blocks. Raises `OSError`, `FormatError`, or `Degraded` if the daemon stops.
    """
    slots, workers, chunks = job.replicas.chunks(own), job.context.workers, list(replica.chunks())
    if not all(is_stored or chunk in slots for chunk, _, is_stored in chunks):
        return 0, "depends on slots that no longer exist"
    spans = {number: (offset, length) for number, ((_, length), offset, is_stored) in enumerate(chunks) if is_stored}
    with job.replicas.files.open(replica) as fd:
        file = MemoryFile("the replica", fd, os.fstat(fd).st_size)
        found = file.digest_chunks(spans.values(), workers.cancel.is_set, threads=workers.threads)
    if workers.cancel.is_set():
        raise Degraded("the daemon is shutting down.")
    for index, number in enumerate(spans):
        (digest, _), _, _ = chunks[number]
        if not found.startswith(digest, DIGEST_BYTES * index):
            return 0, f"chunk {number} does not match its digest"
    return sum(length for _, length in spans.values()), ""


async def _refetch(
    context: DaemonContext, job: LocalJob, replica: StoredReplica, locations: CheckpointLocations
) -> str:
    """Fetch a dropped replica again, and describe the outcome."""
    shard, view = replica.shard, job.view
    is_training = any(client.is_training for client in job.clients.of_job(job.name))
    if is_training and view is not None and view.replicating is not None:
        return f"dropped; the replica of step {view.replicating.step} is being transferred and will replace it"
    sources = {**locations.replicas.get(shard.rank, {}), **locations.memory.get(shard.rank, {})}
    source = next((node for node in reversed(sources) if node != context.node), None)
    if source is None:
        return "dropped: no other node holds the shard"
    command = StartReplication(shard.token, shard.checkpoint, (shard,), aux_only=replica.buffer in AUX_BUFFERS)
    message = replication_request(context, source, job.name, command)
    try:
        while True:  # a stalled transfer raises an error
            reply = await context.handle_peer_request(source, message)
            if not isinstance(reply, ReplicateReply):
                raise Unreachable(f"unexpected reply: {type(reply).__name__}.")
            if reply.complete:
                return f"fetched again from {source}"
    except BaftError as error:
        return f"dropped, and could not be fetched again: {error.message}"
