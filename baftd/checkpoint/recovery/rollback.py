"""Decide whether a restore is a rollback, and what its epoch records about that and earlier ones."""

from __future__ import annotations

from typing import Literal, TypeAlias

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.rollback import Rollback

__all__ = ["ChosenBy", "next_rollback", "skipped_marks"]

ChosenBy: TypeAlias = Literal["newest", "operator", "fresh", "provisional"]
"""How an epoch's parent was selected: as the newest usable one, by its step, by `fresh=True`, or only to persist it."""


def next_rollback(
    history: History, parent: CheckpointId | None, chosen_by: ChosenBy, highest_step: int
) -> Rollback | None:
    """Return the record for the next epoch, which resumes from `parent`.

    Selecting a step is a rollback even if it is baftd's newest, because the script may have a later file. So is
    skipping diverged steps. Falling back because newer checkpoints are lost or damaged is not.
    """
    earlier = history.rollback
    epoch = history.epoch + 1
    if chosen_by == "fresh":
        return None if earlier is None else Rollback(epoch, shared_step=None)
    highest_step = max(highest_step, history.highest_step)
    skipped = skipped_marks(history, parent) if chosen_by == "newest" else []
    if chosen_by != "operator" and not skipped:
        return None if earlier is None else earlier.with_progress(highest_step)
    shared_step = _shared_step(history, parent)
    if skipped and all(mark.is_about_health for mark in skipped):  # The monitor has vouched for the script's file.
        shared_step = max(shared_step, min(mark.start for mark in skipped) - 1)
    if earlier is None or earlier.shared_step is None:
        return Rollback(epoch, shared_step).with_progress(highest_step)
    combined = Rollback(epoch, min(shared_step, earlier.shared_step), earlier.abandoned_step, earlier.reached_step)
    return combined.with_progress(highest_step)


def skipped_marks(history: History, parent: CheckpointId | None) -> list[Divergence]:
    """Return the marks on the steps of the lineage after `parent`."""
    resumed_step = 0 if parent is None else parent.step
    return [
        mark
        for epoch in history.lineage
        for mark in epoch.divergences
        if mark.start > resumed_step and mark.covers(mark.start) and history.in_lineage(epoch.token, mark.start)
    ]


def _shared_step(history: History, parent: CheckpointId | None) -> int:
    """Return a step up to which the lineage and a branch from `parent` are the same."""
    if parent is None:
        return history.lineage[-1].initial_step
    return 0 if history.is_abandoned(parent) else parent.step
