"""Create a new job from a copy of one checkpoint. Each store copies the shards that it holds."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import msgpack

from baftd.checkpoint.commit.events import plan_digest
from baftd.checkpoint.model.divergence import DIVERGED
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.management.catalog import Catalog, broadcast, read_catalog
from baftd.daemon.management.pins import hold_durable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import WRITES
from baftd.daemon.runtime.fanout import ask_node, gather_all
from baftd.errors import BaftError, UsageError, VerificationFailed
from baftd.storage.base.interface import ShardRecord
from baftd.storage.base.tags import INEXACT
from baftd.storage.base.temporary_pins import describe_temporary_pins
from baftd.wire.messages import ForkReply, ForkRequest, WireToken
from baftd.wire.messages.nodes.durable import FinalizeRequest
from baftd.wire.messages.nodes.management import CommitFork, CopyShard, DeleteDurable, ShardCopied, UpdateTags, WireTag
from baftd.wire.records import read_parts

__all__ = ["check_name_unused", "fork"]

_MAX_LISTED_PINS = 3


async def check_name_unused(context: DaemonContext, job: str, source: str) -> None:
    """Raise `UsageError` if `job` exists. If it looks like an unfinished fork of `source`, name what that has left."""
    catalog = await read_catalog(context, job)
    if not catalog.exists:
        return
    hints = ["Choose another name for --as."]
    is_running = any(node.running for node in catalog.nodes.values())
    has_state = any(entry.saved_as or not entry.problem for node in catalog.nodes.values() for entry in node.entries)
    if len(catalog.checkpoints) <= 1 and not (is_running or has_state or catalog.offline):
        hints.append(f"It has no complete checkpoint. If a failed fork has left it, run `baftd rm --job {job}`.")
        pins = [name for _, name in (await read_catalog(context, source)).pins]
        hints += describe_temporary_pins(source, pins)[:_MAX_LISTED_PINS]
    raise UsageError(f"job {job} already exists.", hint=" ".join(hints))


async def fork(context: DaemonContext, request: ForkRequest) -> ForkReply:
    """Copy a checkpoint to epoch 1 of a new job. The caller holds the new job's restore lease."""
    job, new_job = request.job, request.new_job
    await check_name_unused(context, new_job, job)
    catalog = await read_catalog(context, job)
    checkpoint = catalog.resolve(request.step, request.epoch)
    reason = (await context.coordinator.history(job)).quarantined.get(checkpoint)
    if reason is not None:
        raise VerificationFailed(
            f"step {checkpoint.step} of job {job} is quarantined: {reason}.", hint="Fork another step."
        )
    token = WireToken(1, secrets.token_hex(16))
    async with (
        hold_durable(context, catalog, checkpoint) as catalog,
        removing_on_error(context, catalog.stores, new_job, token),
    ):
        records = await _copy(context, catalog, checkpoint, new_job, token)
    context.log.info("forked", job=job, step=checkpoint.step, epoch=checkpoint.epoch, new_job=new_job)
    nbytes = sum(record.nbytes for record in records)
    diverged = bool(_divergence_tags(catalog, checkpoint))
    return ForkReply(job, checkpoint.step, checkpoint.epoch, new_job, len(records), nbytes, diverged)


@asynccontextmanager
async def removing_on_error(
    context: DaemonContext, stores: Sequence[str], new_job: str, token: WireToken
) -> AsyncIterator[None]:
    """Remove the new job from `stores` if the block fails."""
    try:
        yield
    except BaftError as error:
        try:
            await broadcast(context, stores, DeleteDurable(node=context.node, job=new_job, owner=token))
        except BaftError as cleanup_error:
            error.message += (
                f" A partial copy may remain as job {new_job}, which `baftd rm` removes: {cleanup_error.message}"
            )
        raise


def _divergence_tags(catalog: Catalog, checkpoint: CheckpointId) -> list[WireTag]:
    return [tag for tag in catalog.tags if tag.kind == DIVERGED and CheckpointId(*tag.checkpoint) == checkpoint]


async def _copy(
    context: DaemonContext, catalog: Catalog, checkpoint: CheckpointId, new_job: str, token: WireToken
) -> list[ShardRecord]:
    entries = {node: entry for node, entry in catalog.entries(checkpoint, "durable").items() if not entry.problem}
    node_of_rank = {rank: node for node, entry in entries.items() for rank in entry.ranks}
    nodes = sorted(set(node_of_rank.values()))
    records: list[ShardRecord] = []

    async def copy_on(node: str, progress: Callable[[int], None]) -> None:
        entry = entries[node]
        for rank in (rank for rank in entry.ranks if node_of_rank[rank] == node):
            request = CopyShard(catalog.job, entry.checkpoint, rank, new_job, token, entry.saved_as, node=context.node)
            timeout = 2 * context.settings.durable_timeout
            reply = await ask_node(context, node, request, ShardCopied, timeout, follow=WRITES)
            records.extend(map(ShardRecord.from_fields, read_parts(reply.parts)))
            progress(sum(record.nbytes for record in records))

    # This node's own copies report their bytes as they go. Other nodes' shards count when they are finished.
    with context.workers.write_progress.track(new_job, sum(entries[node].bytes for node in nodes)) as progress:
        await gather_all(copy_on(node, progress) for node in nodes)
    marks = [
        WireTag(DIVERGED, str(CheckpointId(token.epoch, checkpoint.step)), (token.epoch, checkpoint.step), tag.detail)
        for tag in _divergence_tags(catalog, checkpoint)
    ]
    marks += [tag for tag in catalog.tags if tag.kind == INEXACT]
    updates = entries[nodes[0]].updates
    await commit_fork(context, nodes, new_job, token, records, marks, step=checkpoint.step, updates=updates)
    return records


async def commit_fork(
    context: DaemonContext, nodes: Sequence[str], new_job: str, token: WireToken, records: list[ShardRecord],
    marks: list[WireTag], *, step: int, updates: int,
) -> None:  # fmt: skip
    """Write `marks` and then the manifest to the stores of `nodes`."""
    records.sort(key=lambda record: record.rank)
    manifest = FinalizeRequest(
        node=context.node,
        job=new_job,
        token=token,
        origin=token,
        step=step,
        world=len(records),
        updates=updates,
        digest=plan_digest([record.tree_digest for record in records]),
        parts=msgpack.packb([record.to_fields() for record in records]),
    )
    await broadcast(context, nodes, UpdateTags(node=context.node, job=new_job, put=marks))
    await broadcast(context, nodes, CommitFork(node=context.node, job=new_job, manifest=manifest))
