"""Frequent replication of this node's auxiliary state, in addition to full replicas or parity.

When other nodes hold the same tensors, as in data parallelism, a lost node takes only its ranks' own state with it: the
RNG state and the data position. That state is small, so it need not wait for the full replication. With
`redundancy = "auto"`, this runs only while the full replicas bypass such a node to leave the failure domain.
"""

from __future__ import annotations

import asyncio
import math

from baftd.checkpoint.commit.peer import MIN_AUX_SECONDS
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.node.commands import StartReplication
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.good_replicas import is_doubtful
from baftd.daemon.replication.replicator import Replicator
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError

__all__ = ["AuxStateReplicator", "replication_stride"]


def replication_stride(snapshot_period: float) -> int:
    """Return n such that the auxiliary state of every n-th snapshot is replicated.

    n is a power of two; see `set_aux_interval` of the node state machine. `snapshot_period` is in seconds, 0 if
    unknown.
    """
    return 1 << math.ceil(math.log2(MIN_AUX_SECONDS / snapshot_period)) if 0 < snapshot_period < MIN_AUX_SECONDS else 1


class AuxStateReplicator(Replicator):
    """Replicates one job's auxiliary state on a best-effort basis: nothing waits for it or fails with it."""

    def __init__(self, context: DaemonContext, job: LocalJob) -> None:
        super().__init__(context, job)
        self._token: FencingToken | None = None
        """Fencing token of the attempt that last started a replication."""
        if context.settings.redundancy != "auto":
            job.apply(job.machine.set_aux_interval(1))

    def start(self, order: StartReplication) -> None:
        """Start replicating, unless the step is doubtful or a replication for the same attempt is in progress."""
        if is_doubtful(self._job, order.shards[0].checkpoint):
            return
        if self._task is not None and not self._task.done():
            if order.token == self._token:
                return
            self._task.cancel()
        if order.token != self._token:
            self._token, self._backoff = order.token, 0.0
        self._task = self._context.tasks.start(self._replicate_aux(order), f"auxiliary state of {self._job.name}")

    async def _replicate_aux(self, command: StartReplication) -> None:
        job = self._job
        if self._context.settings.redundancy == "auto" and not job.replicas.placement.bypasses_twin:
            job.has_aux_replicas = False
            self._set_stride(command, 0)
            return
        try:
            self.holders, self.problem = await self._place_replicas(command)
        except (BaftError, OSError) as error:
            self.holders, self.problem, job.has_aux_replicas = (), str(error), False
            pause = self._increase_backoff()
            job.log.debug("no_light_copies", step=command.shards[0].step, seconds=pause, why=self.problem)
            self._set_stride(command, 0)
            await asyncio.sleep(pause)
            self._set_stride(command, 1)
            return
        self._backoff, job.has_aux_replicas = 0.0, True
        every = job.view.cadence.every if job.view is not None else 1
        self._set_stride(command, replication_stride(every * job.progress.median_step))

    def _set_stride(self, command: StartReplication, stride: int) -> None:
        """Replicate the auxiliary state of one in `stride` snapshots, or of none if it is 0.

        Do nothing if a newer attempt has started since `command`, because the stride was chosen for the old one.
        """
        if command.token == self._job.token:
            self._job.apply(self._job.machine.set_aux_interval(stride))

    def _min_overlap(self) -> int:
        return 64
