"""Gather what the retention policy needs from the job's history and from the tags in the durable tier."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from functools import partial

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import NoRoom
from baftd.storage.base.interface import DurableCheckpoint, Tier
from baftd.storage.base.retention import to_delete
from baftd.storage.base.tags import PIN, Tag

__all__ = ["ABANDONED", "expired_checkpoints"]

ABANDONED = "abandoned"
"""Tag kind. `created` starts the grace period. `detail` is the last epoch that descended from the checkpoint, so that
a branch that is restored and abandoned again gets a new period."""


async def expired_checkpoints(
    context: DaemonContext,
    tier: Tier,
    job: str,
    history: History,
    found: Sequence[DurableCheckpoint],
    *,
    in_use: Collection[CheckpointId],
    writing: CheckpointId | None = None,
    full: bool = False,
) -> list[CheckpointId]:
    """Return the checkpoints of `found` to delete, and start the grace period of newly abandoned ones."""
    settings, run, now = context.settings, context.workers.durable_metadata, time.time()
    tags = await run(tier.tags, job)
    abandoned_at = {(tag.checkpoint, tag.detail): tag.created for tag in tags if tag.kind == ABANDONED}
    keep = {*in_use, *(tag.checkpoint for tag in tags if tag.kind == PIN)}
    for checkpoint in [one.checkpoint for one in found if one.state != "incomplete"]:
        if not history.is_abandoned(checkpoint):
            continue
        descendant = str(history.last_descendant(checkpoint))
        if now - abandoned_at.get((checkpoint, descendant), now) >= settings.abandoned_retention:
            continue
        keep.add(checkpoint)
        if (checkpoint, descendant) not in abandoned_at:
            try:
                await run(partial(tier.put_tag, job, Tag(ABANDONED, str(checkpoint), checkpoint, now, descendant)))
            except NoRoom as error:  # This pass may free space; the next one starts the period.
                context.log.warning("tag_not_written", job=job, step=checkpoint.step, why=str(error))
    return to_delete(
        found,
        keep_last=settings.durable_keep,
        keep_every=settings.durable_keep_every,
        pinned=keep,
        abandoned=history.is_abandoned,
        quarantined=list(history.quarantined),
        diverged=[one.checkpoint for one in found if history.divergence(one.checkpoint)],
        keep_before=[epoch.parent for epoch in history.lineage if epoch.parent and history.divergence(epoch.parent)],
        current_epoch=history.epoch,
        writing=writing,
        full=full,
    )
