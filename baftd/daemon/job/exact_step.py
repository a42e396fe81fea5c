"""Request the durable write of a job's last good step, which a later step cannot replace."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.coordination.calls import WantOlder
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError


async def request_exact_step(context: DaemonContext, job: str, token: FencingToken, good: CheckpointId) -> None:
    """Request a checkpoint that all ranks keep in memory. Log a failure."""
    try:
        await context.coordinator.submit(job, WantOlder(token, good))
    except BaftError as error:
        context.log.warning("durable_write_failed", job=job, step=good.step, why=str(error), note="it stays in memory")
