"""Reconstruct a job's history without a coordinator, and select a durable checkpoint from it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.recovery.availability import RestoreRefused, find_unavailable_step
from baftd.checkpoint.recovery.planner import RestorePlan, plan_restore
from baftd.memory.journal import read_journal
from baftd.storage.base.interface import DurableCheckpoint, ShardRecord
from baftd.storage.base.recovery import NO_INSTANCE_ID, StoredJob, assume_epoch

__all__ = ["plan_from_tier", "reconstruct_history"]


def reconstruct_history(stored: StoredJob, journal: Path) -> History:
    """Return the history that the durable tier implies.

    Args:
        journal: The job's history in this node's state directory. Its epochs are used if it knows the attempt that
            last wrote to the tier, because 0.1.0 recorded a pending rollback nowhere else.
    """
    history = History()
    local = _read_local_history(journal)
    if stored.fence is not None and any(epoch.token == stored.fence for epoch in local.epochs()):
        history.merge(local.epochs())
    history.merge(stored.inventory(history, "").epochs)
    # An ancestor epoch has no manifest if it saved only to memory, or if retention has deleted its checkpoints.
    while history.lineage and (parent := history.lineage[-1].parent) and history.find(parent.epoch) is None:
        earlier = [one for one in stored.checkpoints if one.checkpoint.step <= parent.step]
        token = FencingToken(parent.epoch, NO_INSTANCE_ID)
        history.merge([assume_epoch(token, earlier, stored.ancestor_filter(history.epoch))])
    return history


def _read_local_history(journal: Path) -> History:
    try:
        return History.replay(read_journal(journal).all_records)
    except (PermissionError, NotADirectoryError):  # the state directory is not this user's
        return History()


def plan_from_tier(
    stored: StoredJob, history: History, *, step: int | None, at_most: int | None, epoch: int | None
) -> RestorePlan:
    """Select a checkpoint as `plan_restore` does. With `epoch`, select among its checkpoints, even abandoned ones."""
    checkpoints = [_with_remote_shards(one) for one in stored.checkpoints if epoch in (None, one.checkpoint.epoch)]
    if epoch is not None:
        known, history = history.find(epoch), History()
        history.merge([known] if known is not None else [])
    inventory = replace(stored, checkpoints=checkpoints, fence=None).inventory(history, "")
    plan = plan_restore(history, [inventory], step=step, at_most=at_most)
    skipped = find_unavailable_step(history, None, [inventory], plan.checkpoint, at_most=at_most)
    if step is None and skipped is not None:
        raise RestoreRefused(
            f"step {skipped[0].step} is unavailable and may be intact, so it is not skipped: {skipped[1]}",
            hint=f"Fix the cause and try again, or select step {plan.step} with --step.",
        )
    return plan


def _with_remote_shards(found: DurableCheckpoint) -> DurableCheckpoint:
    """Add placeholders for the shards on other nodes' disks, so that the selection is the same on every node.

    The deduplication plans are dropped: they were compared when the checkpoint was committed.
    """
    if not found.elsewhere:
        return found
    remote = [ShardRecord(rank, node, "", 0, b"", b"", b"") for rank, node in found.elsewhere]
    return replace(found, parts=(*(replace(part, plan=b"") for part in found.parts), *remote))
