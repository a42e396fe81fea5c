"""Estimate how long a job's final save would take on this node."""

from __future__ import annotations

from math import inf

from baftd.daemon.job.local_job import LocalJob
from baftd.scheduling.final_save import ASSUMED_SHARD_RATE, final_save_seconds
from baftd.wire.messages import FinalSaveStatus, PacingStatus


def final_save_status(job: LocalJob, pacing: PacingStatus | None) -> FinalSaveStatus | None:
    """Return the estimate, or None unless the job trains here, has a commit and has a durable tier."""
    settings, newest = job.context.settings, job.view and job.view.committed
    trainers = [client for client in job.clients.of_job(job.name) if client.is_training]
    slots = [job.machine.find_slot(client.rank, newest) for client in trainers] if newest else []
    sizes = [slot.shard.image_length for slot in slots if slot is not None and slot.shard is not None]
    if job.context.tier is None or not sizes:
        return None
    measured, ranks = job.durable.meter.rate, pacing.ranks if pacing else []
    rate = min(measured or ASSUMED_SHARD_RATE * sum(sizes) / max(sizes), settings.durable_rate or inf)
    copy_seconds = max((rank.bytes / rank.copy_rate for rank in ranks if rank.copy_rate), default=0.0)
    seconds = final_save_seconds(
        # The host runs ahead of a device, so the copy usually waits for a step that is already queued.
        step_seconds=job.progress.interval_seconds(1) if any(rank.device for rank in ranks) else 0.0,
        commit_seconds=copy_seconds + job.planner.turnaround.commit_seconds,
        node_bytes=sum(sizes),
        disk_rate=rate,
    )
    exit_wait = min(client.exit_wait for client in trainers)
    return FinalSaveStatus(seconds, sum(sizes), rate, measured is not None, exit_wait, job.durable.meter.is_store_busy)
