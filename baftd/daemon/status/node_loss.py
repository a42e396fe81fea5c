"""Estimates of what the loss of a node would cost a job, for `baftd status`."""

from __future__ import annotations

from collections.abc import Sequence

from baftd.checkpoint.health.node_loss import Pace, node_loss_cost, shares_one_store
from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import recovery_points
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.status.job_summary import resumable_view
from baftd.errors import BaftError
from baftd.wire.messages.job_reports import PlacementReport
from baftd.wire.messages.operator import IncompleteStatus, NodeLossStatus

__all__ = [
    "available_memory",
    "incomplete_status",
    "node_loss_status",
    "recoverable_state",
    "sending_seconds",
]


async def recoverable_state(
    context: DaemonContext, restorer: Restorer, job: LocalJob, nodes: Sequence[NodeLease]
) -> NodeLossStatus | None:
    """Ask all live nodes what is recoverable of a job that has lost ranks or has not replicated a step yet.

    Return None if the job is training normally, or if the answer cannot be determined now.
    """
    view, head = job.view, job.machine.history.head
    if view is None or head is None or view.finished or not context.coordinator.is_multi_node:
        return None
    just_restored = (
        view.restored is not None and not view.is_replicated_by_current_attempt
    )  # it may need no replicas, if every node has all shards
    if all(lease.alive for lease in nodes) and not _lacks_ranks(job) and not just_restored:
        return None
    try:
        survey = await restorer.survey(job.name, shards=False, hold=False, quick=True)
        live_ranks = {one.rank for holdings in survey.holdings.values() for one in holdings.living}
        ranks_lost = len(live_ranks) < head.world
        if not ranks_lost and not just_restored:
            return None
        survey = await restorer.survey(job.name, hold=False, quick=True)
        history = await context.coordinator.history(job.name)
        remains = await context.workers.urgent(recovery_points, history, survey.inventories)
    except BaftError as error:
        job.log.info("remains_not_known", why=error.message)
        return None
    step = remains.safe.step if remains.safe is not None else 0
    reached = max(survey.highest_step, job.highest_step) if ranks_lost else _current_step(job, view, ())
    attempt_step = survey.last_step_of(history.epoch)
    if ranks_lost:
        reached = max(reached, attempt_step)
    if ranks_lost and any(one.token.is_manual for one in history.epochs()):
        # The highest step may be one that an operator has abandoned.
        reached = max(_current_step(job, view, ()), attempt_step)
        reached = max(reached, remains.newest.step if remains.newest is not None else 0)
    if survey.unreachable or not reached:
        return None  # unresponsive nodes may hold everything that seems to be missing
    return NodeLossStatus(
        steps=max(0, reached - step),
        step=step,
        tier=remains.tier,
        seconds=max(0, reached - step) * job.progress.median_step,
        copies=context.settings.redundancy != "none",
        parity=context.settings.redundancy == "parity",
        gone=ranks_lost,
        goes_on=remains.newest.step if remains.newest is not None else 0,
    )


def _lacks_ranks(job: LocalJob) -> bool:
    """Return True if the newest attempt is known to have lost ranks, or has none on this node."""
    local = [client for client in job.clients.of_job(job.name) if client.token == job.token]
    all_training = bool(local) and all(client.is_training for client in local)
    return not all_training or job.end.lost_rank is not None or job.end.has_lost_node


def node_loss_status(context: DaemonContext, job: LocalJob, nodes: NodeView) -> NodeLossStatus | None:
    """Return the cost of losing a node if the job trains here and on other nodes, else None."""
    view, head = job.view, job.machine.history.head
    local = [client for client in job.clients.of_job(job.name) if client.token == job.token]
    if view is None or head is None or not context.coordinator.is_multi_node:
        return None
    if len(local) >= head.world or _lacks_ranks(job):
        return None
    now = context.clock()
    job.copy_watch.observe(view, now)
    replicates = context.settings.redundancy != "none"
    reached = _current_step(job, view, local)
    governed = job.planner.replication_schedule().get("spacing", 0.0)
    pace = Pace(
        step_seconds=job.progress.median_step,
        snapshot_seconds=job.progress.interval_seconds(view.cadence.every),
        spacing=max(context.settings.copies_every, governed),
    )
    cost = node_loss_cost(
        resumable_view(job, view),
        job.copy_watch,
        pace,
        reached=reached,
        now=now,
        copies=replicates,
        durable=nodes.derive(shares_one_store),
    )
    waited, why, stalled = cost.waited, cost.why, incomplete_status(job)
    if replicates and not why and stalled is not None:
        waited, why = stalled.seconds, "no step is complete"
    return NodeLossStatus(
        steps=cost.steps,
        step=cost.step,
        tier=cost.tier,
        seconds=cost.steps * job.progress.median_step,
        copies=replicates,
        parity=context.settings.redundancy == "parity",
        waited=waited,
        why=why[:4000],
        late=cost.late,
        replication_seconds=job.planner.governor.replication.round_seconds(),
        replication_period=job.planner.governor.replication.period(),
        left_out=job.copy_watch.left_out,
        others_steps=min(cost.steps, max(0, reached - view.peer.step)) if job.copy_watch.left_out and view.peer else 0,
    )


def sending_seconds(job: LocalJob) -> float:
    """Return for how long the running replication has waited for this node's shards."""
    since = job.replicas.placement.sending_since
    return 0.0 if since is None else job.context.clock() - since


def placement_report(job: LocalJob) -> PlacementReport | None:
    """Return where this node's shards of the replicated step are, or None if this daemon did not send them."""
    view = job.view
    if view is None or (replicated := job.copy_watch.dependable_step(view)) is None:
        return None
    return job.replicas.placement.reports.get(replicated)


def _current_step(job: LocalJob, view: JobView, local: Sequence[Client]) -> int:
    """Return the newest step that the current attempt has trained or resumed from.

    Later steps of earlier attempts are already lost and do not count.
    """
    known = [view.committed, view.lineage[0].parent] if view.lineage else [view.committed]
    steps = [checkpoint.step for checkpoint in known if checkpoint is not None]
    return max(0, job.planner.latest_step + 1, *steps, *(client.step for client in local))


def incomplete_status(job: LocalJob) -> IncompleteStatus | None:
    """Return the current attempt's run of incomplete steps and its cause, or None if there is none."""
    found = job.incomplete.current(job.token.epoch) if job.token is not None else None
    return IncompleteStatus(found.steps, found.seconds, found.why[:4000], found.late) if found is not None else None


def available_memory(context: DaemonContext) -> int:
    """Return the bytes still available for slots and replicas on this node, under `memory_limit`. Blocks briefly."""
    try:
        return context.memory.available()
    except OSError:
        return 0
