"""Keep a job's stores in agreement, although each runs its own retention.

All nodes learn at the same time that a script has asked for a checkpoint, and their disks fill up together. They
therefore send their requests to the job's delegate, which asks one node of each store. A failure is only logged: the
newest checkpoint is intact, so it must not end the job.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.membership import NodeLease
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_any_delegate, ask_delegates, gather_all
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError
from baftd.storage.base.retention import requested_tag
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.delegates import DelegatedKeep, DelegatedShed
from baftd.wire.messages.nodes.management import DeleteDurable, UpdateTags, WireTag

__all__ = ["delete_in_stores", "group_by_store", "keep_requested", "nodes_by_store", "shed_everywhere", "tag_in_stores"]

STORE_TIMEOUT = 10.0
"""Seconds to wait for a node. Its work continues afterwards."""


def group_by_store(own_name: str, leases: Iterable[NodeLease]) -> dict[str, list[str]]:
    """Return the nodes of each store ID, in the order in which to ask them: this node first, and stopped ones last."""
    groups: dict[str, list[str]] = {}
    for lease in sorted(leases, key=lambda lease: (lease.info.name != own_name, lease.stopped)):
        groups.setdefault(lease.info.store, []).append(lease.info.name)
    return groups


def nodes_by_store(context: DaemonContext, leases: Iterable[NodeLease]) -> list[list[str]]:
    """Group the running nodes by their store. A node whose store is unknown forms a group of its own."""
    running = [lease for lease in leases if (lease.alive and not lease.stopped) or lease.info.name == context.node]
    groups = group_by_store(context.node, running)
    unknown = groups.pop("", [])
    return [*groups.values(), *([node] for node in unknown)]


async def keep_requested(context: DaemonContext, job: str, checkpoint: CheckpointId) -> None:
    """Record that a script or an operator has asked for a durable checkpoint, unless `durable_keep` ignores that."""
    if context.settings.durable_keep is None:
        await _delegate(context, DelegatedKeep(job, (checkpoint.epoch, checkpoint.step), node=context.node))


async def shed_everywhere(context: DaemonContext, job: str, checkpoint: CheckpointId, token: FencingToken) -> None:
    """Delete the other parts of a checkpoint that this node's store had no space for."""
    wire_checkpoint = (checkpoint.epoch, checkpoint.step)
    await _delegate(context, DelegatedShed(job, wire_checkpoint, wire_token(token), node=context.node))


async def _delegate(context: DaemonContext, request: DelegatedKeep | DelegatedShed) -> None:
    try:
        await ask_any_delegate(context, request, Ack)
    except BaftError as error:
        _log_failure(context, request, error)


async def tag_in_stores(context: DaemonContext, request: DelegatedKeep) -> Ack:
    """Serve `keep_requested` as the delegate."""
    stores = await _stores(context)
    tag = requested_tag(CheckpointId(*request.checkpoint), time.time())
    put = [WireTag(tag.kind, tag.name, request.checkpoint, tag.detail)]
    update = UpdateTags(node=context.node, job=request.job, put=put, if_stored=len(stores) > 1)
    return await _ask_each(context, stores, update, request)


async def delete_in_stores(context: DaemonContext, request: DelegatedShed) -> Ack:
    """Serve `shed_everywhere` as the delegate."""
    delete = DeleteDurable(node=context.node, job=request.job, checkpoint=request.checkpoint, token=request.token)
    return await _ask_each(context, await _stores(context), delete, request)


async def _stores(context: DaemonContext) -> list[list[str]]:
    return nodes_by_store(context, await context.coordinator.nodes(max_age=context.settings.node_lease / 2))


async def _ask_each(
    context: DaemonContext,
    stores: list[list[str]],
    message: UpdateTags | DeleteDurable,
    request: DelegatedKeep | DelegatedShed,
) -> Ack:
    async def ask(members: list[str]) -> None:
        try:
            await ask_delegates(context, members, message, Ack, STORE_TIMEOUT)
        except BaftError as error:
            _log_failure(context, request, error)

    await gather_all(map(ask, stores))
    return Ack()


def _log_failure(context: DaemonContext, request: DelegatedKeep | DelegatedShed, error: BaftError) -> None:
    epoch, step = request.checkpoint
    if isinstance(request, DelegatedShed):
        context.log.warning("not_removed", job=request.job, step=step, epoch=epoch, why=str(error))
    else:
        hint = "Retention may delete this checkpoint. To keep it, run `baftd pin`."
        context.log.warning("tag_not_written", job=request.job, step=step, epoch=epoch, why=str(error), hint=hint)
