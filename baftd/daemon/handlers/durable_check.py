"""Find out in a new job's first steps whether its checkpoints can ever become durable.

A problem stops the job (`baft_client.policy`), so only what will not pass by itself counts: a store that refuses
writes, or has too little space. One that is hung, unreachable or failing has an outage.

Each rank checks its own node. Only rank 0 writes to the job's directory and asks the other nodes for their sizes.
"""

from __future__ import annotations

import asyncio

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.membership import running_nodes
from baftd.checkpoint.model.records import token_from_record
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.fanout import ask_nodes
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, NoRoom
from baftd.storage.base.interface import Tier
from baftd.storage.base.os_errors import StoreRefused, translating_os_errors
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.system.deadline import probe_write
from baftd.text.display import format_bytes
from baftd.wire.messages.durable_check import CheckDurable, DurableChecked
from baftd.wire.messages.nodes.durable import ShardSizeReply, ShardSizeRequest

__all__ = ["check_durable", "local_shard_bytes"]

TIMEOUT = 10.0
"""Seconds for which the check may delay training."""


async def check_durable(job: LocalJob, client: Client, _: CheckDurable) -> DurableChecked:
    """Answer a trainer's `CheckDurable`."""
    context, tier, token = job.context, job.context.tier, client.token
    fault = context.faults.get("durable")
    is_hung = fault is not None and fault.kind == "hung"
    if tier is None or token is None or is_hung:
        return DurableChecked()
    try:
        return await asyncio.wait_for(_check(job, tier, token, is_first_rank=client.rank == 0), TIMEOUT)
    except (NoRoom, StoreRefused) as error:
        where = f"On node {context.node}, " if context.coordinator.is_multi_node else ""
        problem = f"its durable tier is not writable. {where}{error}"
        return DurableChecked(problem[:4000], is_local=isinstance(tier, DirectoryTier))
    except (BaftError, OSError, asyncio.TimeoutError) as error:
        job.log.info("durable_not_checked", why=str(error) or f"it has not answered within {TIMEOUT:g} s")
        return DurableChecked()


def local_shard_bytes(job: LocalJob, token: FencingToken) -> int:
    """Return the size of the shards that the attempt's ranks on this node have registered, less auxiliary state."""
    layouts = (record for record in job.layouts.values() if token_from_record(record["token"]) == token)
    return sum(int(record["capacity"]) - int(record["room"]) for record in layouts)


async def _check(job: LocalJob, tier: Tier, token: FencingToken, *, is_first_rank: bool) -> DurableChecked:
    context, query = job.context, job.context.workers.query_storage
    if is_first_rank:
        await query(tier.open_epoch, job.name, token)
    if not isinstance(tier, DirectoryTier):  # a bucket has no size
        return DurableChecked()
    store, free = await query(_probe, tier)
    if free is None:
        return DurableChecked()
    sharers = await _shard_bytes_of_sharers(job, token, store) if is_first_rank else 0
    size = local_shard_bytes(job, token) + sharers
    # The last checkpoint is deleted only once the next is complete. An incremental one may add next to nothing.
    needed = size if context.settings.durable_incremental else 2 * size
    if needed > free:  # retention may delete the job's earlier checkpoints, and one of this attempt may have begun
        free += sum(found.nbytes for found in await query(tier.list, job.name))
    if needed <= free:
        return DurableChecked()
    where = f" on node {context.node}" if context.coordinator.is_multi_node else ""
    available = format_bytes(max(free, 0), rounding="down")
    problem = (
        f"its durable tier is too small. A checkpoint takes at least {format_bytes(size)} in {tier.root}{where}, and "
        f"replacing one needs {format_bytes(needed, rounding='up')}, but {available} is "
        "available. Free space there, or set another durable_dir."
    )
    return DurableChecked(problem[:4000], is_local=not sharers)


def _probe(tier: DirectoryTier) -> tuple[str, int | None]:
    """Write to the directory, and return its ID in a cluster and its free bytes, if known. Blocks."""
    store = tier.identity()
    with translating_os_errors("a test write", tier.root):
        probe_write(tier.root)
    return store, tier.free_bytes()


async def _shard_bytes_of_sharers(job: LocalJob, token: FencingToken, store: str) -> int:
    """Return what the other nodes write to `store`. Those that do not answer count as nothing."""
    context = job.context
    if not context.coordinator.is_multi_node:
        return 0
    nodes = running_nodes(await context.coordinator.nodes(max_age=context.settings.node_lease / 2))
    sharers = [node.name for node in nodes if node.store == store and node.name != context.node]
    request = ShardSizeRequest(node=context.node, job=job.name, token=wire_token(token))
    answers = await ask_nodes(context, sharers, request, ShardSizeReply)
    return sum(reply.nbytes for reply in answers.replies.values())
