"""The answer to `baftd verify`."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence

from msgspec import structs

from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.recovery.availability import restore_command
from baftd.daemon.durable.inventory import private_store_id
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.status.listing import CheckpointLister
from baftd.daemon.status.verify_replicas import verify_replicas
from baftd.errors import BaftError, Degraded, UsageError, VerificationFailed
from baftd.inspection.locations import CheckpointLocations
from baftd.inspection.rows import checkpoint_row, matches
from baftd.inspection.verify_report import Finding, build_report, bytes_to_verify, durable_findings, verify_durable
from baftd.storage.base.interface import DurableCheckpoint
from baftd.text.display import join_limited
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
        found, _, view = await self._lister.locate(message.job, durable_errors, unreachable)
        chosen = sorted(checkpoint for checkpoint in found if matches(checkpoint, message.step, message.epoch))
        if not chosen:
            subject = f"step {message.step} of job {message.job}" if message.step is not None else f"job {message.job}"
            if durable_errors:
                raise Degraded(
                    f"{subject} has no data in memory, and the durable tier could not be read: {durable_errors[0]}"
                )
            raise UsageError(
                f"no checkpoint was found for {subject}.", hint="`baftd list` shows the available checkpoints."
            )
        findings: list[Finding] = []
        elsewhere: set[str] = set()
        job = self._jobs.get(message.job)
        for checkpoint in chosen:
            local_ranks = {rank for rank in found[checkpoint].memory if job and job.machine.find_slot(rank, checkpoint)}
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
            findings += task.result()
        history = await self._context.coordinator.history(message.job)  # with the quarantines as they are now
        return structs.replace(
            build_report(findings, durable_errors[0] if durable_errors else ""),
            elsewhere=sorted(elsewhere),
            none_whole=not any(checkpoint_row(message.job, one, found[one], history, view).tiers for one in chosen),
            absent=join_limited(list(unreachable))[:4000],
        )

    async def _verify_checkpoint(
        self,
        name: str,
        checkpoint: CheckpointId,
        locations: CheckpointLocations,
        durable_errors: list[str],
        progress: Callable[[int], None],
    ) -> list[Finding]:
        """Verify the checkpoint's shards on this node. An error of the whole tier goes to `durable_errors`."""
        findings: list[Finding] = []
        if (job := self._jobs.get(name)) is not None:
            with self._context.workers.progress.memory_pass(name, job.arena.usage()):
                findings += await self._verify_slots(job, checkpoint, locations)
                findings += await verify_replicas(self._context, job, checkpoint, locations)
        if locations.durable is not None and not durable_errors:
            try:
                findings += await self._verify_durable(locations.durable, progress)
            except Degraded as error:
                if self._context.workers.cancel.is_set():
                    raise
                durable_errors.append(str(error))  # still verify the checkpoints in memory
        await self._quarantine(name, checkpoint, findings)
        return findings + await self._lift_quarantine(name, checkpoint, findings)

    async def _verify_slots(
        self, job: LocalJob, checkpoint: CheckpointId, locations: CheckpointLocations
    ) -> list[Finding]:
        workers, findings = self._context.workers, []
        for rank in sorted(locations.memory):
            slot = job.machine.find_slot(rank, checkpoint)
            if slot is None or slot.shard is None:
                continue
            shard, generation = slot.shard, slot.generation
            where = f"{checkpoint} rank {rank} memory {job.arena.slot_path(rank, slot.index)}"
            try:
                verified = await workers.urgent(job.files.verify, rank, slot.index, workers.cancel)
                if verified.root_digest != shard.root_digest:
                    raise VerificationFailed("its data does not match its digest")
                finding = Finding("ok", f"{where} {shard.image_length} bytes", rank, "memory")
            except (BaftError, OSError) as error:
                finding = Finding.of_error(where, error, rank, "memory")
            if slot.generation == generation and slot.shard == shard:  # otherwise it was reused during the read
                findings.append(finding)
        return findings

    async def _verify_durable(self, stored: DurableCheckpoint, progress: Callable[[int], None]) -> list[Finding]:
        tier, workers = self._context.tier, self._context.workers
        assert tier is not None
        results = await workers.storage_reads.run(
            (stored.job, stored.checkpoint),
            lambda on_progress: verify_durable(tier, stored, cancel=workers.cancel, progress=on_progress),
            progress,
        )
        return durable_findings(stored, results)

    async def _quarantine(self, name: str, checkpoint: CheckpointId, findings: Sequence[Finding]) -> None:
        """Quarantine the sources that were found damaged."""
        context = self._context
        for finding in findings:
            if finding.verdict != "BAD" or finding.rank is None:
                continue
            is_shared = finding.tier == "durable" and not await private_store_id(context)
            reason = finding.text.removeprefix(f"{checkpoint} ").removeprefix("durable ")
            source = BadSource(checkpoint, finding.rank, finding.tier, "" if is_shared else context.node, reason)
            if (token := (await context.coordinator.view(name)).token) is not None:
                await context.coordinator.source_failed(name, token, source)
                self._on_quarantine_changed(name, source)
            if finding.tier == "memory" and (job := self._jobs.get(name)) is not None:
                job.apply(job.machine.damaged(finding.rank, checkpoint, reason))

    def _on_quarantine_changed(self, name: str, source: BadSource) -> None:
        """Correct the record of a job that is not open here, and therefore gets no view."""
        record = self._context.activity.records.get(name)
        if record is not None and source.tier == "durable" and name not in self._jobs:
            record.forget_durable()

    async def _lift_quarantine(self, name: str, checkpoint: CheckpointId, findings: Sequence[Finding]) -> list[Finding]:
        """Lift the quarantine of the sources that were found intact, and return notes about that.

        A quarantine of the whole step stays. It means that ranks saved different bytes, which no digest reveals.
        """
        context = self._context
        intact = {(finding.rank, finding.tier) for finding in findings if finding.verdict == "ok"}
        history = await context.coordinator.history(name)
        notes: list[str] = []
        for source in history.bad_sources:
            # A durable shard has one location, although the node that it is attributed to changes with the cluster.
            was_read = source.checkpoint == checkpoint and (source.tier == "durable" or source.node == context.node)
            if was_read and (source.rank, source.tier) in intact:
                await context.coordinator.source_verified(name, source)
                self._on_quarantine_changed(name, source)
                context.log.info(
                    "quarantine_lifted", job=name, step=checkpoint.step, rank=source.rank, tier=source.tier
                )
                notes.append(f"rank {source.rank} {source.tier} is intact, and its quarantine was lifted")
        if intact and checkpoint in history.quarantined:
            notes.append(f"stays quarantined: {history.quarantined[checkpoint]}")
        elif notes and history.is_abandoned(checkpoint):
            notes.append(f"was abandoned meanwhile; to resume from it, run `{restore_command(name, checkpoint)}`")
        return [Finding("note", f"{checkpoint} {note}") for note in notes]
