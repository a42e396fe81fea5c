"""Sample the trainers' memory use for the node's `PeakTracker`."""

from __future__ import annotations

import asyncio

from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.memory.peaks import Trainer

SAMPLE_SECONDS = 1.0


def start(context: DaemonContext, clients: ClientTable) -> None:
    """Take samples while any rank trains, until the daemon stops."""

    def trainers() -> list[Trainer]:
        return [
            Trainer(client.job, client.attempt_id, client.rank, client.pid if client.pid_visible else None)
            for client in clients
            if client.is_training
        ]

    async def run() -> None:
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            if trainers():
                await context.workers.urgent(context.memory.peaks.sample)

    context.memory.peaks.trainers = trainers
    context.tasks.start(run(), "sampling of the trainers' memory")
