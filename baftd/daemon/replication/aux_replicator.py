"""Having other nodes keep the small state of this node's ranks, of every step, beside whole copies or parity.

Where other nodes hold the same tensors, as data-parallel replicas do, a rank's own state is all that a lost node takes
with it: random numbers, the position in the data. That is little, so it need not wait for the rest.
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
    """Of how many snapshots one has its small state copied. A power of two: see `NodeCopies.copy_light`.

    snapshot: seconds from one to the next; 0: not known."""
    return 1 << math.ceil(math.log2(LIGHT_SECONDS / snapshot)) if 0 < snapshot < LIGHT_SECONDS else 1


class LightProtector(Protector):
    """Of one job on this node. Nobody waits for it, and nothing fails with it."""

    def __init__(self, context: Context, job: JobOnNode) -> None:
        super().__init__(context, job)
        self._of: Token | None = None
        """The start whose order came last."""
        job.apply(job.core.copy_light(1))

    def start(self, order: StartCopies) -> None:
        """Carry the order out, unless another one of the same start is still under way."""
        if self._task is not None and not self._task.done():
            if order.token == self._of:
                return
            self._task.cancel()
        if order.token != self._of:
            self._of, self._paused = order.token, 0.0
        self._task = self._context.tasks.start(self._copy(order), f"small state of {self._job.name}")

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
        """See `NodeCopies.copy_light`. What was found out in one start says nothing of the next, which may have begun
        meanwhile."""
        if order.token == self._job.token:
            self._job.apply(self._job.core.copy_light(every))

    def _least_alike(self, chunks: int) -> int:
        return chunks
