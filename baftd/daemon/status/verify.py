"""The answer to `baftd verify`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence

from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.node.slots import Slot
from baftd.daemon.durable.inventory import private_store_id
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.status.listing import CheckpointLister
from baftd.daemon.status.verify_replicas import verify_replicas
from baftd.display import join_limited
from baftd.errors import BaftError, Degraded, UsageError
from baftd.inspection.locations import CheckpointLocations
from baftd.inspection.rows import checkpoint_row
from baftd.inspection.verify import bytes_to_verify, durable_lines, verify_durable
from baftd.storage.base.interface import VerifyResult
from baftd.wire.messages import Progress, VerifyReply, VerifyRequest
from baftd.wire.server import Peer

__all__ = ["CheckpointVerifier"]

_PROGRESS_INTERVAL = 0.25


class CheckpointVerifier:
    """Rereads the checkpoints that this node can reach."""

    def __init__(self, context: DaemonContext, jobs: Mapping[str, LocalJob], lister: CheckpointLister) -> None:
        self._context = context
        self._jobs = jobs
        self._lister = lister

    async def verify(self, peer: Peer, message: VerifyRequest) -> VerifyReply:
        """Verify the requested checkpoints, and send progress to `peer`."""
        durable_errors: list[str] = []
        unreachable: dict[str, None] = {}
        found, history, view = await self._lister.locate(message.job, durable_errors, unreachable)
        chosen = sorted(
            checkpoint
            for checkpoint in found
            if message.step in (None, checkpoint.step) and message.epoch in (None, checkpoint.epoch)
        )
        if not chosen:
            subject = f"step {message.step} of job {message.job}" if message.step is not None else f"job {message.job}"
            if durable_errors:
                raise Degraded(
                    f"{subject} has no data in memory, and the durable tier could not be read: {durable_errors[0]}"
                )
            raise UsageError(
                f"no checkpoint was found for {subject}.", hint="`baftd list` shows the available checkpoints."
            )
        lines: list[str] = []
        good = True
        elsewhere: set[str] = set()
        for checkpoint in chosen:
            local_ranks = {
                rank for rank in found[checkpoint].memory if self._local_slot(message.job, rank, checkpoint) is not None
            }
            nodes = found[checkpoint].nodes(without=local_ranks) - {self._context.node}
            elsewhere.update(f"the memory of {node}" for node in nodes)
            if (kept := found[checkpoint].durable) is not None:
                elsewhere.update(f"the durable directory of {node}" for _, node in kept.elsewhere)
        done, total = 0, sum(bytes_to_verify(found[checkpoint].durable) for checkpoint in chosen)
        for number, checkpoint in enumerate(chosen):
            read = deque([0], maxlen=1)
            task = start_optional_task(
                self._verify_checkpoint(message.job, checkpoint, found[checkpoint], durable_errors, read.append)
            )
            try:
                reported = -1
                while not task.done():
                    if read[-1] != reported:  # stay silent if the storage hangs, so that the command times out
                        reported = read[-1]
                        at, of, unit = (done + reported, total, "bytes") if total else (number, len(chosen), "")
                        self._context.server.send(
                            peer, Progress(id=message.id, what="verifying", done=at, total=of, unit=unit)
                        )
                    await asyncio.wait({task}, timeout=_PROGRESS_INTERVAL)
            finally:
                task.cancel()
            done += bytes_to_verify(found[checkpoint].durable)
            for ok, line in task.result():
                good = good and ok
                lines.append(line)
        return VerifyReply(
            id=message.id,
            ok=good,
            lines=lines,
            elsewhere=sorted(elsewhere),
            durable_problem=durable_errors[0][:4000] if durable_errors else "",
            none_whole=not any(checkpoint_row(message.job, one, found[one], history, view).tiers for one in chosen),
            absent=join_limited(list(unreachable))[:4000],
        )

    def _local_slot(self, name: str, rank: int, checkpoint: CheckpointId) -> Slot | None:
        job = self._jobs.get(name)
        return job.machine.find_slot(rank, checkpoint) if job is not None else None

    async def _verify_checkpoint(
        self,
        name: str,
        checkpoint: CheckpointId,
        locations: CheckpointLocations,
        durable_errors: list[str],
        progress: Callable[[int], None],
    ) -> list[tuple[bool, str]]:
        """Return (is intact, report line) for each shard on this node."""
        workers, job = self._context.workers, self._jobs.get(name)
        lines: list[tuple[bool, str]] = []
        bad: list[BadSource] = []
        for rank in sorted(locations.memory):
            slot = self._local_slot(name, rank, checkpoint)
            if job is None or slot is None or slot.shard is None:
                continue
            shard = slot.shard  # the inventories that nodes exchange have no chunk digests
            where = f"{checkpoint} rank {rank} memory {job.arena.slot_path(rank, slot.index)}"
            generation = slot.generation
            try:
                verified = await workers.urgent(job.files.verify, rank, slot.index, workers.cancel)
                problem = "" if verified.root_digest == shard.root_digest else "its data does not match its digest"
            except Degraded:
                raise
            except (BaftError, OSError) as error:
                problem = str(error)
            if slot.generation != generation or slot.shard != shard:
                continue  # the slot was reused while it was being read, so the step is superseded
            lines.append(
                (not problem, f"{'BAD  ' if problem else 'ok   '} {where} {problem or f'{shard.image_length} bytes'}")
            )
            if problem:
                bad.append(BadSource(checkpoint, rank, "memory", self._context.node, problem))
        if job is not None:
            lines += await verify_replicas(self._context, job, checkpoint, locations)
        durable: Sequence[VerifyResult] = ()
        tier, stored = self._context.tier, locations.durable
        if tier is not None and stored is not None and not durable_errors:
            try:
                durable = await workers.urgent(
                    lambda: verify_durable(tier, stored, cancel=workers.cancel, progress=progress)
                )
            except Degraded as error:
                if workers.cancel.is_set():
                    raise
                durable_errors.append(str(error))  # still verify the checkpoints in memory
        source_node = self._context.node if durable and await private_store_id(self._context) else ""
        for line in durable:
            if not line.ok and line.rank is not None:
                bad.append(BadSource(checkpoint, line.rank, "durable", source_node, line.text))
        if stored is not None:
            lines += durable_lines(stored, durable)
        token = (await self._context.coordinator.view(name)).token
        for source in bad:
            if token is not None:
                await self._context.coordinator.source_failed(name, token, source)
            if job is not None and source.tier == "memory":
                job.apply(job.machine.damaged(source.rank, checkpoint, source.reason))
        return lines
