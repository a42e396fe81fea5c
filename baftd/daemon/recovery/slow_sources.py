"""Let a restore redo a few steps instead of waiting for a transfer that would take far longer.

The leader tells the nodes how long a transfer may still take, from the time to read the newest durable checkpoint and
to redo the later steps. A transfer at the job's usual speed stays far below that.

A node stops one that would exceed that (`shard_loader.py`). The leader then looks for other sources of the same step,
or else for a step that is no older than that checkpoint. An older step abandons the newer one, so each node first
proves that it can read its durable shards in time. Otherwise the slow transfer is repeated without a limit.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from baftd.checkpoint.model.history import History
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.redundancy.transfer_pace import MIN_LIMIT
from baftd.daemon.durable.operation import ShardOperation
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.survey import JobSurvey
from baftd.errors import NothingRestorable, UsageError
from baftd.scheduling.final_save import ASSUMED_SHARD_RATE
from baftd.text.display import join_limited
from baftd.wire.messages.nodes.restore import BadShard

REDO_FACTOR = 2.0
"""The limit is at least this multiple of the time to redo the steps."""
MAX_READ_SHARE = 0.25
"""The share of the transfer's remaining time in which the durable shards must be verified. They are then read again."""


class TransferLimit(NamedTuple):
    """The seconds that a transfer may still take, and the oldest step to resume from instead."""

    seconds: float
    oldest_step: int


def find_limit(spec: RestoreSpec, history: History, survey: JobSurvey, plan: RestorePlan) -> TransferLimit | None:
    """Return the limit for the transfers of `plan`, or None if they must be awaited."""
    if spec.step is not None or spec.partially_loaded or len(spec.rank_nodes) != plan.world:
        return None
    if any(epoch.token.is_manual and epoch.parent == plan.checkpoint for epoch in history.epochs()):
        return None  # `baftd restore` has selected the step, and has left the transfers to this launch.
    stored = (held for inventory in survey.inventories for held in inventory.shards)
    durable = survey.unread | {held.shard.checkpoint for held in stored if held.source.tier == "durable"}
    usable = (found for found in durable if history.valid(found) and not history.divergence(found))
    oldest_step = max((found.step for found in usable if found.step <= plan.step), default=0)
    reports = (reply.report for reply in survey.holdings.values() if reply.report is not None)
    step_seconds = max((report.step_seconds for report in reports), default=0.0)
    if not oldest_step or not step_seconds:
        return None
    redo_seconds = (plan.step - oldest_step) * step_seconds
    seconds = REDO_FACTOR * redo_seconds + _usual_load_seconds(spec, survey, plan) / MAX_READ_SHARE
    return TransferLimit(max(MIN_LIMIT, seconds), oldest_step)


def _usual_load_seconds(spec: RestoreSpec, survey: JobSurvey, plan: RestorePlan) -> float:
    """Estimate the time to get one node's shards from the durable tier or over a sound link, whichever is longer."""
    node_bytes: Counter[str] = Counter()
    for rank, held in plan.sources.items():
        node_bytes[spec.rank_nodes[rank]] += held.shard.image_length
    replies = survey.holdings.values()
    rate = min((reply.write_rate for reply in replies if reply.write_rate), default=ASSUMED_SHARD_RATE)
    return max(max(node_bytes.values()) / rate, *(reply.replication_seconds for reply in replies))


async def plan_without(
    job: LocalJob,
    spec: RestoreSpec,
    survey: JobSurvey,
    plan: RestorePlan,
    slow: Collection[BadShard],
    limit: TransferLimit,
) -> tuple[JobSurvey, RestorePlan] | None:
    """Return the survey without the `slow` sources, and a plan from it. Return None unless that is the faster way."""
    planner = Restorer(job.context)
    avoided = {(shard.rank, shard.node) for shard in slow}
    rest = survey.filter_sources(
        lambda held: held.source.tier == "durable" or (held.shard.rank, held.source.node) not in avoided
    )
    rest = await planner.read_up_to(job.name, rest, plan.step, waits_for_store=False)
    try:
        other = await planner.plan(job, rest, replace(spec, fresh=False, at_most=plan.step, reshard=False))
    except (NothingRestorable, UsageError) as error:
        job.log.info("slow_transfer_awaited", step=plan.step, why=error.message)
        return None
    if other.step < limit.oldest_step:
        problem = f"step {limit.oldest_step} cannot be restored"
    elif other.checkpoint == plan.checkpoint:
        return rest, other
    else:
        seconds = MAX_READ_SHARE * max(shard.remaining_seconds for shard in slow)
        problem = await _verify_durable_sources(job, spec, other, seconds)
    if problem:
        job.log.info("slow_transfer_awaited", step=plan.step, why=problem)
        return None
    nodes = join_limited(sorted({shard.node for shard in slow}))
    note = f"step {plan.step}: redoing the steps after {other.step} is faster than fetching it from {nodes}"
    job.log.warning("slow_transfer_avoided", step=plan.step, instead=other.step, nodes=nodes)
    return rest, replace(other, passed_over=(note,))


async def _verify_durable_sources(job: LocalJob, spec: RestoreSpec, plan: RestorePlan, seconds: float) -> str:
    """Have each node read its ranks' durable shards. Return why that has not succeeded within `seconds`, or ""."""
    readers = {rank: spec.rank_nodes[rank] for rank, held in plan.sources.items() if held.source.tier == "durable"}
    operation = ShardOperation(job, pauses_retention=True)
    async with operation.running():
        try:
            replies = await asyncio.wait_for(operation.distribute(plan, readers), seconds)
        except asyncio.TimeoutError:
            return f"step {plan.step} was not read within {seconds:.0f} s"
    return next((f"node {node}: {shard.reason}" for node, reply in replies.items() for shard in reply.bad), "")
