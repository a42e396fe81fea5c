"""Build the rows of `baftd list` and `baftd show`."""

from __future__ import annotations

from collections.abc import Iterable

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.view import JobView
from baftd.inspection.locations import CheckpointLocations
from baftd.storage.base.tags import INEXACT, PIN, Tag
from baftd.wire.messages import CheckpointRow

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
    epoch = history.find(checkpoint.epoch)
    durable = locations.durable
    facts = next(iter(locations.shards.values()), None)
    world = epoch.world if epoch else (facts.world if facts else durable.world if durable else 0)
    bad = [source for source in history.bad_sources if source.checkpoint == checkpoint]
    damaged = {source.tier for source in bad}
    tiers = locations.tiers(world, history)
    if durable is not None and durable.state == "complete" and "durable" not in damaged:
        tiers.append("durable")
    state, reason = "committed", ""
    if durable is not None and durable.saved_as and not tiers:
        state, reason = "relocated", durable.reason
    elif checkpoint in history.quarantined:
        state, reason = "quarantined", history.quarantined[checkpoint]
    elif epoch is not None and history.is_abandoned(checkpoint):
        state, reason = "abandoned", "training resumed from an earlier step"
    elif durable is not None and durable.state == "unavailable":
        state, reason = "committed" if tiers else "unavailable", durable.reason
    elif bad:
        state = "committed" if tiers else "quarantined"
        reason = "; ".join(f"rank {source.rank} ({source.tier}): {source.reason}" for source in bad)
    elif not tiers:
        state = "incomplete"
        reason = durable.reason if durable is not None else f"{len(locations.shards)} of {world} shards are known"
        if view is not None and checkpoint.epoch == history.epoch and checkpoint.step in view.aborted:
            state, reason = "dead", "a rank has no snapshot of it"
    elif divergence := history.divergence(checkpoint):
        state, reason = "diverged", str(divergence)
    # An unfinished directory must not make a checkpoint that is only in memory look durable.
    is_unfinished = bool(tiers) and durable is not None and durable.state == "incomplete"
    return CheckpointRow(
        job=name,
        epoch=checkpoint.epoch,
        step=checkpoint.step,
        updates=facts.updates if facts else durable.updates if durable else 0,
        tiers=tiers,
        parts=max(len(locations.shards), len(durable.parts) if durable else 0),
        world=world,
        bytes=sum(shard.image_length for shard in locations.shards.values()) or (durable.nbytes if durable else 0),
        state=state,
        pinned=view is not None and checkpoint in (view.restored, view.durable),
        path=durable.path if durable is not None and not is_unfinished else "",
        reason=reason[:4000],
        places=locations.grouped_locations(),
    )
