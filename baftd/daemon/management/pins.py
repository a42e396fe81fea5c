"""Pin and unpin checkpoints.

A pin is written to every store, because each store runs its own retention.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import AsyncIterator

from baftd.checkpoint.model.ids import CheckpointId, check_pin_label
from baftd.daemon.management.catalog import Catalog, broadcast, noting_on_error, read_catalog, select_checkpoint
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import WRITES
from baftd.errors import BaftError, Degraded, UsageError
from baftd.storage.base.tags import PIN
from baftd.storage.base.temporary_pins import TEMPORARY_PREFIX
from baftd.wire.messages import PinReply, PinRequest, RemovedPin, UnpinReply, UnpinRequest
from baftd.wire.messages.nodes.durable import PersistCheckpoint
from baftd.wire.messages.nodes.management import UpdateTags, WireTag

__all__ = ["hold_durable", "persist", "pin", "unpin"]

_MAY_HAVE_CHANGED = "The pin may have changed all the same. `baftd list` shows it, and it is safe to try again."


async def pin(context: DaemonContext, request: PinRequest, *, from_trainer: bool) -> PinReply:
    """Pin a checkpoint. A label moves only once the checkpoint is durable."""
    job, label = request.job, request.label and check_pin_label(request.label)
    catalog = await read_catalog(context, job, from_step=request.step)
    history = await context.coordinator.history(job)
    if from_trainer:
        lineage = [one for one in catalog.checkpoints if not history.is_abandoned(one)]
        checkpoint = select_checkpoint(job, lineage, request.step, request.epoch, "checkpoint")
    else:
        checkpoint = catalog.resolve(request.step, request.epoch)
    tag = WireTag(PIN, label or str(checkpoint), (checkpoint.epoch, checkpoint.step))
    previous = [one for one, name in catalog.pins if name == tag.name and one != checkpoint]
    # A trainer compares only with its own branch, so an abandoned branch's checkpoint stays pinned, without the label.
    kept = [WireTag(PIN, str(c), (c.epoch, c.step)) for c in previous if from_trainer and history.is_abandoned(c)]
    if not (catalog.is_durable(checkpoint) and all(tag in catalog.nodes[node].tags for node in catalog.stores)):
        async with hold_durable(context, catalog, checkpoint) as catalog:
            with noting_on_error(_MAY_HAVE_CHANGED):
                await broadcast(context, catalog.stores, UpdateTags(node=context.node, job=job, put=[*kept, tag]))
        context.log.info("pinned", job=job, step=checkpoint.step, epoch=checkpoint.epoch, label=label)
    return PinReply(job, checkpoint.step, checkpoint.epoch, label, previous[0].step if len(previous) == 1 else None)


async def unpin(context: DaemonContext, request: UnpinRequest) -> UnpinReply:
    """Remove the pins that match the request."""
    job, label = request.job, request.label
    if request.step is None and (not label or request.epoch is not None):
        raise UsageError("no step was given.", hint="Name a STEP, or only a --label.")
    catalog = await read_catalog(context, job)
    catalog.check_exists()
    pins = sorted((one, name) for one, name in catalog.pins if label in ("", name))
    if label and not pins:
        raise UsageError(f"job {job} has no pin labeled {label!r}.", hint=f"`baftd list --job {job}` shows its pins.")
    if request.step is not None:
        noun = f"{label!r} pin" if label else "pin"
        checkpoint = select_checkpoint(job, {one for one, _ in pins}, request.step, request.epoch, noun)
        elsewhere = {name for one, name in pins if one != checkpoint}
        pins = [(one, name) for one, name in pins if one == checkpoint]
        for _, name in pins:
            if name in elsewhere:
                raise UsageError(
                    f"pin {name!r} is unreadable or differs between nodes, so it also protects other steps.",
                    hint=f"Set it again first: `baftd pin STEP --job {job} --label {name}`.",
                )
    names = sorted({name for _, name in pins})
    with noting_on_error(_MAY_HAVE_CHANGED):
        await broadcast(context, catalog.stores, UpdateTags(node=context.node, job=job, unpin=names))
    context.log.info("unpinned", job=job, pins=names)
    return UnpinReply(job, [RemovedPin(one.step, one.epoch, name) for one, name in pins], catalog.offline)


@contextlib.asynccontextmanager
async def hold_durable(context: DaemonContext, catalog: Catalog, checkpoint: CheckpointId) -> AsyncIterator[Catalog]:
    """Keep a checkpoint durable while the block runs, persisting it first if needed. Yield a catalog from its step on.

    A temporary pin is written before the checkpoint is checked, as `Tier.delete` requires.
    """
    job, stores = catalog.job, catalog.stores
    if not stores:
        raise UsageError(
            f"step {checkpoint.step} of job {job} cannot be pinned or forked without a durable tier.",
            hint="Set durable_dir or durable_url and restart the daemon; checkpoints in memory survive that.",
        )
    tag = WireTag(PIN, f"{TEMPORARY_PREFIX}{secrets.token_hex(4)}", (checkpoint.epoch, checkpoint.step))
    try:
        await broadcast(context, stores, UpdateTags(node=context.node, job=job, put=[tag]))
        if not catalog.is_durable(checkpoint):
            await persist(context, catalog, checkpoint)
        catalog = await read_catalog(context, job, from_step=checkpoint.step)
        if not catalog.is_durable(checkpoint):
            raise _not_durable(await read_catalog(context, job), checkpoint)
        yield catalog
    finally:
        try:
            await broadcast(context, stores, UpdateTags(node=context.node, job=job, unpin=[tag.name]))
        except BaftError as error:
            context.log.warning("temporary_pin_left", job=job, pin=tag.name, why=str(error))


async def persist(context: DaemonContext, catalog: Catalog, checkpoint: CheckpointId) -> None:
    """Write a checkpoint to the durable tier if it is the newest one in memory."""
    request = PersistCheckpoint(node=context.node, job=catalog.job, checkpoint=(checkpoint.epoch, checkpoint.step))
    holders = sorted(catalog.entries(checkpoint, "memory"))
    await broadcast(context, holders[:1], request, context.settings.durable_timeout, follow=WRITES)


def _not_durable(catalog: Catalog, checkpoint: CheckpointId) -> Degraded:
    subject = f"step {checkpoint.step} of job {catalog.job}"
    steps = [str(one.step) for one in sorted(catalog.checkpoints, reverse=True) if catalog.is_durable(one)]
    hint = "Choose the newest step" + (f" or a durable one ({', '.join(steps[:8])})." if steps else ".")
    if catalog.offline:
        hint = f"Start the daemon on {', '.join(catalog.offline[:8])} and try again."
        hint += f" If a node is gone for good, run `baftd restore --job {catalog.job}` first to use its replicas."
    entries = catalog.entries(checkpoint, "durable").values()
    if entries:
        problem = next((entry.problem for entry in entries if entry.problem), "some of its shards are unavailable")
        return Degraded(f"{subject} is not complete in the durable tier: {problem.rstrip('.')}.", hint=hint)
    return Degraded(
        f"{subject} is not durable, and only the newest complete step in memory can be persisted.",
        hint=f'{hint} A training script can keep an exact step with ckpt.save(pin="LABEL").',
    )
