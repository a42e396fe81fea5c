"""Get the replicas of a lost node out of a holder that the other nodes cannot reach, through the durable tier.

The holder is about to be evicted, and may have the only copy of the lost node's shards. A durable write needs no
connection between daemons. The holder therefore requests the replicated step, of which every node has kept its own
shards, and writes the lost ones itself. It learns from the roster that it is cut off.

Parity of a group larger than two cannot be written out in this way.
"""

from __future__ import annotations

from dataclasses import replace

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.node.commands import SendPersistFailed
from baftd.checkpoint.recovery.parity_sources import resolve_parity
from baftd.coordination.calls import WantOlder
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.shard_worker import write_from_memory
from baftd.daemon.runtime.fanout import gather_all
from baftd.errors import BaftError
from baftd.supervision.model.roster import Roster


class StrandedReplicas:
    """Starts that write once for each attempt that has failed because this node is unreachable."""

    def __init__(self) -> None:
        self._handled: dict[str, float] = {}
        """Job -> the time of the last such incident."""

    def on_roster(self, job: LocalJob, roster: Roster) -> None:
        """Call this for each roster that the node receives."""
        if not roster.history.incidents:
            return
        incident = roster.history.incidents[-1]
        is_cut_off = incident.kind == "unreachable" and job.context.node in incident.suspects
        if not is_cut_off or self._handled.get(job.name) == incident.at:
            return
        self._handled[job.name] = incident.at
        if job.end.has_lost_node and job.context.tier is not None:
            job.context.tasks.start(_flush(job), f"crash flush of {job.name}")


async def _flush(job: LocalJob) -> None:
    token = job.token
    replicated = job.view.peer if job.view is not None else None
    if token is None or replicated is None:
        return
    try:
        await _write_replicas(job, token, replicated)
    except (BaftError, OSError) as error:
        job.log.warning("crashed_not_saved", step=replicated.step, why=str(error))


async def _write_replicas(job: LocalJob, token: FencingToken, replicated: CheckpointId) -> None:
    context = job.context
    # The lost node may have written its part of a running write, which can then still complete.
    await job.wait_until(lambda: not job.durable.is_busy, context.settings.durable_timeout)
    await job.durable.refresh_view()
    view = job.view
    if view is None or view.token != token or (view.durable is not None and view.durable >= replicated):
        return
    if not (replicas := _find_replicas(job, replicated)):
        return
    job.log.warning("crashed", step=replicated.step, note="shards were lost; persisting the step from replicas")
    store = view.store
    await _select(job, token, replicated)

    async def write(held: StoredShard) -> None:
        record = await write_from_memory(job, token, context.workers.create_cancel_event(), held, lambda done: None)
        shard = replace(held.shard, token=token)
        report = ShardReport(store, context.node, context.instance_id, shard, "durable", -1, (), record.to_fields())
        await context.coordinator.report(job.name, [report])

    await gather_all(map(write, replicas))


def _find_replicas(job: LocalJob, checkpoint: CheckpointId) -> list[StoredShard]:
    """Return one source for each lost shard of `checkpoint` that this node can supply alone."""
    stored = (held for inventory in resolve_parity([job.inventory()]) for held in inventory.shards)
    by_rank = {held.shard.rank: held for held in stored if held.shard.checkpoint == checkpoint}
    return [by_rank[rank] for rank in job.end.lost_shards if rank in by_rank]


async def _select(job: LocalJob, token: FencingToken, checkpoint: CheckpointId) -> None:
    """Have all nodes write their shards of `checkpoint`, in place of a write that waits for the lost node."""
    coordinator = job.context.coordinator
    job.durable.expedite()
    await coordinator.submit(job.name, WantOlder(token, checkpoint))
    for pending in (await coordinator.view(job.name)).persisting - {checkpoint}:
        failure = SendPersistFailed(token, pending.step, job.end.lost_shards[0], "its node is lost")
        await coordinator.submit(job.name, failure)
