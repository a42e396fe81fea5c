"""Apply `baftd.checkpoint.model.launch` to a restore: whether it starts fresh, and what its epoch records."""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.launch import LaunchRecord, find_origin, next_record
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.survey import JobSurvey

__all__ = ["LaunchDecision", "decide_launch"]


@dataclass(frozen=True)
class LaunchDecision:
    """What follows from the way in which an attempt was started."""

    is_fresh: bool = False
    record: LaunchRecord | None = None

    def is_restart_from(self, checkpoint: CheckpointId | None) -> bool:
        """Return True if only failures lie between the attempt that saved `checkpoint` and this one."""
        return self.record is not None and checkpoint is not None and checkpoint.epoch >= self.record.edit_epoch


def decide_launch(spec: RestoreSpec, history: History, survey: JobSurvey) -> LaunchDecision:
    """Decide for an attempt. The result is the same if an earlier try has already opened its epoch."""
    earlier = [epoch for epoch in history.epochs() if epoch.token.incarnation != spec.attempt_id]
    recorded = next((epoch for epoch in reversed(earlier) if epoch.launch), None)
    previous = LaunchRecord.from_text(recorded.launch) if recorded else None
    rollback = history.rollback
    was_rolled_back = recorded is not None and rollback is not None and rollback.epoch > recorded.token.epoch
    origin = find_origin(spec.launches, previous, was_rolled_back=was_rolled_back)

    if not spec.fresh:
        is_fresh = False
    elif previous is None or origin == "launch":
        # Without its history, only the durable tier knows whether the job has made progress since this launch.
        is_unknown = not earlier and bool(survey.durable_problems)
        is_fresh = not (is_unknown and any(launch.may_repeat for launch in spec.launches))
    else:
        is_replaced = previous.fresh_stage > max(launch.stage for launch in spec.launches)  # as in a sweep
        is_fresh = is_replaced or _has_left_nothing(previous, history, survey)

    epoch = earlier[-1].token.epoch + 1 if earlier else 1
    return LaunchDecision(is_fresh, next_record(spec.launches, previous, origin, epoch, is_fresh=is_fresh))


def _has_left_nothing(launch: LaunchRecord, history: History, survey: JobSurvey) -> bool:
    """Return True if a fresh start was lost together with the job's history, before it had a durable checkpoint."""
    head = history.head
    if head is None or head.parent is not None or head.revision >= 0 or survey.is_partial:
        return False
    saved = {held.shard.checkpoint for inventory in survey.inventories for held in inventory.shards} | survey.unread
    return all(checkpoint.epoch < launch.launch_epoch for checkpoint in saved)
