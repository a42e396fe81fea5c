"""Decide whether a restore would skip a step only because something is unavailable, and word its refusal."""

from __future__ import annotations

from collections.abc import Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.view import JobView
from baftd.errors import TryAgain

__all__ = ["RestoreRefused", "find_unavailable_step", "restore_command"]


class RestoreRefused(TryAgain):
    """A step that may be intact cannot be read now, and resuming from an older one would abandon it.

    It is not `NothingRestorable`, which a script may answer with `fresh=True`.
    """

    @classmethod
    def of(cls, job: str, checkpoint: CheckpointId, cause: str, older: CheckpointId | None) -> RestoreRefused:
        """Build the error. `older` is the newest checkpoint that can be restored instead."""
        hint = "Fix the cause and try again."
        if older is not None:
            hint += f" To give it up and continue from step {older.step}, run `{restore_command(job, older)}`."
        subject = f"job {job}: step {checkpoint.step} (fencing epoch {checkpoint.epoch})"
        return cls(f"{subject} is unavailable and may be intact, so it is not skipped: {cause[:3000]}", hint=hint)


def restore_command(job: str, checkpoint: CheckpointId) -> str:
    """Return the command that selects a checkpoint."""
    return f"baftd restore --job {job} --step {checkpoint.step} --epoch {checkpoint.epoch}"


def find_unavailable_step(
    history: History,
    view: JobView | None,
    inventories: Sequence[ShardInventory],
    selected: CheckpointId | None,
    *,
    at_most: int | None = None,
    node_problem: str = "",
    tier_problem: str = "",
) -> tuple[CheckpointId, str] | None:
    """Return the newest checkpoint that might be preferred to `selected` if everything could be read, and the cause.

    Args:
        view: The coordinator's view, or None without a coordinator.
        at_most: Ignore newer steps than this.
        node_problem: Why nodes whose leases are alive could not be asked, if so.
        tier_problem: Why the durable tier could not be read, if so.
    """
    parent = history.head.parent if history.head is not None else None
    causes: dict[CheckpointId | None, str] = {}
    if view is not None and node_problem:
        known = [parent, view.committed, view.last_finite, view.peer, view.durable]
        if view.committed is None:  # The coordinator may have lost its state, so any shard may be part of a commit.
            known += (stored.shard.checkpoint for one in inventories for stored in one.shards)
        causes.update(dict.fromkeys(known, node_problem))
    if view is not None and tier_problem:
        causes.update(dict.fromkeys((parent, view.durable), tier_problem))
    for inventory in inventories:
        causes.update(inventory.unavailable)

    def is_preferred(checkpoint: CheckpointId) -> bool:
        if checkpoint.step <= (selected.step if selected else 0) or (at_most is not None and checkpoint.step > at_most):
            return False
        if checkpoint.epoch > history.epoch:  # Only its unreadable manifest knows this epoch.
            return True
        return history.valid(checkpoint) is not None and (checkpoint == parent or not history.divergence(checkpoint))

    newest = max(filter(is_preferred, filter(None, causes)), key=history.order, default=None)
    return None if newest is None else (newest, causes[newest])
