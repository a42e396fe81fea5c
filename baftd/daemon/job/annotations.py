"""Add annotations to a job's history in the background, and repeat those that an outage has dropped."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import Unreachable

__all__ = ["AnnotationQueue"]


class AnnotationQueue:
    """The annotations that the coordinator has not confirmed. Only `add` and `advance` send them."""

    def __init__(self, context: DaemonContext, job: str, send: Callable[[EpochMetadata], Awaitable[None]]) -> None:
        self._context = context
        self._job = job
        self._send = send
        self._unconfirmed: list[EpochMetadata] = []
        self._task: asyncio.Task[None] | None = None

    def add(self, epoch: EpochMetadata) -> None:
        """Queue the annotations of `epoch`, unless they are queued already."""
        if epoch not in self._unconfirmed:
            self._unconfirmed.append(epoch)
        self.advance()

    def advance(self) -> None:
        """Start sending, if the coordinator serves the job."""
        is_sending = self._task is not None and not self._task.done()
        if self._unconfirmed and not is_sending and self._context.coordinator.health().serves(self._job):
            self._task = self._context.tasks.start(self._send_all(), f"annotations of {self._job}")

    async def _send_all(self) -> None:
        while self._unconfirmed:
            try:
                await self._send(self._unconfirmed[0])
            except Unreachable as error:
                self._context.log.warning("coordinator_away", job=self._job, why=str(error))
                return
            del self._unconfirmed[0]
