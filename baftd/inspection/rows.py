"""Build the rows of `baftd list` and `baftd show`."""

from __future__ import annotations

from collections.abc import Iterable

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.view import JobView
from baftd.inspection.locations import CheckpointLocations
from baftd.storage.base.tags import INEXACT, PIN, Tag
from baftd.wire.messages import CheckpointRow, Tier

__all__ = ["UNREADABLE", "checkpoint_row", "matches", "pin_names"]

UNREADABLE = " (unreadable)"
"""Suffix of a pin's name in `CheckpointRow.pins` if its tag is damaged."""


def matches(checkpoint: CheckpointId, step: int | None, epoch: int | None, at_most: int | None = None) -> bool:
    """Return whether --step, --epoch and --at-most select a checkpoint."""
    is_in_range = at_most is None or checkpoint.step <= at_most
    return is_in_range and step in (None, checkpoint.step) and epoch in (None, checkpoint.epoch)


def pin_names(tags: Iterable[Tag], checkpoint: CheckpointId) -> list[str]:
    """Return the names of a checkpoint's pins, for `CheckpointRow.pins`."""
    pins = (tag for tag in tags if tag.kind == PIN and tag.checkpoint == checkpoint)
    return [pin.name + (UNREADABLE if pin.error else "") for pin in pins]


def inexact_reason(tags: Iterable[Tag]) -> str:
    """Return `CheckpointRow.inexact` for the checkpoints of a job with these tags."""
    return next(((tag.error or tag.detail)[:4000] for tag in tags if tag.kind == INEXACT), "")


def checkpoint_row(
    name: str, checkpoint: CheckpointId, locations: CheckpointLocations, history: History, view: JobView | None
) -> CheckpointRow:
    """Describe a checkpoint of job `name`, without its pins. `view` is None if there is no coordinator."""
    durable = locations.durable
    metadata = next(iter(locations.shards.values()), None) or durable
    if epoch := history.find(checkpoint.epoch):
        world = epoch.world
    else:
        world = metadata.world if metadata else 0
    tiers = _usable_tiers(checkpoint, locations, history, world)
    state, reason = _judge(checkpoint, locations, history, view, world, is_usable=bool(tiers))

    parts = len(locations.shards)
    nbytes = sum(shard.image_length for shard in locations.shards.values())
    path = ""
    if durable is not None:
        if not nbytes or parts < len(durable.parts):  # Memory may have kept only some of the shards.
            nbytes = durable.nbytes
        parts = max(parts, len(durable.parts))
        # An unfinished directory must not make a checkpoint that is only in memory look durable.
        is_unfinished = bool(tiers) and durable.state == "incomplete"
        path = "" if is_unfinished else durable.path
    return CheckpointRow(
        job=name,
        epoch=checkpoint.epoch,
        step=checkpoint.step,
        updates=metadata.updates if metadata else 0,
        tiers=tiers,
        parts=parts,
        world=world,
        bytes=nbytes,
        state=state,
        pinned=view is not None and checkpoint in (view.restored, view.durable),
        path=path,
        reason=reason[:4000],
        places=locations.grouped_locations(),
    )


def _usable_tiers(checkpoint: CheckpointId, locations: CheckpointLocations, history: History, world: int) -> list[Tier]:
    """Return the tiers that hold all shards of a checkpoint."""
    tiers = locations.tiers(world, history)
    durable = locations.durable
    if durable is not None and durable.state == "complete" and checkpoint not in history.damaged_durable:
        tiers.append("durable")
    return tiers


def _judge(
    checkpoint: CheckpointId,
    locations: CheckpointLocations,
    history: History,
    view: JobView | None,
    world: int,
    *,
    is_usable: bool,
) -> tuple[str, str]:
    """Return the state of a checkpoint and the reason for it. It `is_usable` if some tier holds all of its shards."""
    durable = locations.durable
    if durable is not None and durable.saved_as and not is_usable:
        return "relocated", durable.reason
    if checkpoint in history.quarantined:
        return "quarantined", history.quarantined[checkpoint]
    if history.find(checkpoint.epoch) is not None and history.is_abandoned(checkpoint):
        return "abandoned", "training resumed from an earlier step"
    if durable is not None and durable.state == "unavailable":
        state = "committed" if is_usable else "unavailable"
        return state, durable.reason
    if bad := [source for source in history.bad_sources if source.checkpoint == checkpoint]:
        state = "committed" if is_usable else "quarantined"
        return state, "; ".join(f"rank {source.rank} ({source.tier}): {source.reason}" for source in bad)
    if not is_usable:
        is_aborted = view is not None and checkpoint.epoch == history.epoch and checkpoint.step in view.aborted
        if is_aborted:
            return "dead", "a rank has no snapshot of it"
        if durable is not None:
            return "incomplete", durable.reason
        return "incomplete", f"{len(locations.shards)} of {world} shards are known"
    if divergence := history.divergence(checkpoint):
        return "diverged", str(divergence)
    return "committed", ""
