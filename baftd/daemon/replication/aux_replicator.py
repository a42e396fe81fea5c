"""Frequent replication of this node's auxiliary state, in addition to full replicas or parity.

When other nodes hold the same tensors, as in data parallelism, a lost node takes only its ranks' own state with it: the
RNG state and the data position. That state is small, so it need not wait for the full replication.
"""

from __future__ import annotations

import asyncio
import math

from baftd.checkpoint.commit.peer import LIGHT_SECONDS
from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.node.commands import StartCopies
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.replication.replicator import Protector
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError

__all__ = ["LightProtector", "copied_every"]


def copied_every(snapshot: float) -> int:
    """Return n such that the auxiliary state of every n-th snapshot is replicated.

    n is a power of two; see `copy_light` of the node state machine. `snapshot_period` is in seconds, 0 if unknown.
    """
    return 1 << math.ceil(math.log2(LIGHT_SECONDS / snapshot)) if 0 < snapshot < LIGHT_SECONDS else 1


class LightProtector(Protector):
    """Replicates one job's auxiliary state on a best-effort basis: nothing waits for it or fails with it."""

    def __init__(self, context: Context, job: JobOnNode) -> None:
        super().__init__(context, job)
        self._of: Token | None = None
        """Token of the last command."""
        job.apply(job.core.copy_light(1))

    def start(self, order: StartCopies) -> None:
        """Start replicating, unless a command of the same attempt is still running."""
        if self._task is not None and not self._task.done():
            if order.token == self._of:
                return
            self._task.cancel()
        if order.token != self._of:
            self._of, self._paused = order.token, 0.0
        self._task = self._context.tasks.start(self._copy(order), f"auxiliary state of {self._job.name}")

    async def _copy(self, order: StartCopies) -> None:
        job = self._job
        try:
            self.keepers, self.problem = await self._place(order)
        except (BaftError, OSError) as error:
            self.keepers, self.problem = (), str(error)
            pause = self._longer_pause()
            job.log.debug("no_light_copies", step=order.shards[0].step, seconds=pause, why=self.problem)
            self._copy_each(order, 0)
            await asyncio.sleep(pause)
            self._copy_each(order, 1)
            return
        self._paused = 0.0
        every = job.view.cadence.every if job.view is not None else 1
        self._copy_each(order, copied_every(every * job.pace.median_step))

    def _copy_each(self, order: StartCopies, every: int) -> None:
        """Replicate every `every`-th snapshot, unless a newer attempt has started; the result may not apply to that
        one.
        """
        if order.token == self._job.token:
            self._job.apply(self._job.core.copy_light(every))

    def _least_alike(self, chunks: int) -> int:
        return chunks
