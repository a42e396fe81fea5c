"""Request the durable write of a job's last good step, which a later step cannot replace."""

from __future__ import annotations

from baftd.checkpoint.model.ids import FencingToken
from baftd.coordination.calls import WantOlder
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError


async def request_exact_step(context: DaemonContext, job: str, token: FencingToken, step: int) -> None:
    """Request a step of the attempt that all ranks keep in memory. Log a failure."""
    try:
        await context.coordinator.submit(job, WantOlder(token, step))
    except BaftError as error:
        context.log.warning("durable_write_failed", job=job, step=step, why=str(error), note="it stays in memory")
