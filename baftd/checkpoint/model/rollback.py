"""Choose between baftd's checkpoint and the script's own, for every adapter and integration.

The newer one wins, unless a rollback has abandoned it. baftd knows only the step of the script's checkpoint, and steps
repeat after a rollback. Nor does it see where the old branch ends, because fenced ranks may train on and write more
files. A step therefore counts as the new branch's only if that branch has reached it and the old one has not.

`choose_checkpoint` needs only steps and the job's `Rollback`, so it can run before either checkpoint is read.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import asdict, replace

from baftd.checkpoint.model.records import Record

__all__ = ["Choice", "Rollback", "choose_checkpoint", "merge_rollbacks"]

Choice: TypeAlias = Literal["saved", "own", "rolled_back"]
"""saved: baftd's checkpoint is at least as new. own: the script's wins. rolled_back: it is newer, but abandoned."""


class Rollback(Struct, frozen=True):
    """What all rollbacks since the job's last fresh start have abandoned. Each epoch inherits it.

    Attributes:
        epoch: The epoch of the last rollback or fresh start.
        shared_step: The last step that all branches have in common, or None after a fresh start.
        abandoned_step: The highest step that an abandoned branch is known to have reached.
        reached_step: The highest step that any branch had reached when the newest epoch was opened.
        is_settled: An attempt has started after the abandoned ranks had stopped. `abandoned_step` then covers the
            newest file that they wrote, because the script has offered it to that attempt.
    """

    epoch: int
    shared_step: int | None
    abandoned_step: int = 0
    reached_step: int = 0
    is_settled: bool = False

    def abandons(self, step: int) -> bool:
        """Return True if the script's checkpoint of `step` may come from an abandoned branch."""
        if self.shared_step is None or step <= self.shared_step:
            return False
        is_from_new_branch = self.is_settled and self.abandoned_step < step <= self.reached_step
        return not is_from_new_branch

    def with_progress(self, highest_step: int) -> Rollback:
        """Add the job's highest step. Until the rollback is settled, that may be a step of the old branch."""
        reached = max(self.reached_step, highest_step)
        abandoned = self.abandoned_step if self.is_settled else max(self.abandoned_step, reached)
        return replace(self, abandoned_step=abandoned, reached_step=reached)

    def to_record(self) -> Record:
        """Encode as a dict of MessagePack types."""
        return asdict(self)

    @staticmethod
    def from_record(record: Record) -> Rollback:
        """Decode the result of `to_record`. Raise KeyError, TypeError or ValueError if it is malformed."""
        shared_step = record["shared_step"]
        return Rollback(
            epoch=int(record["epoch"]),
            shared_step=None if shared_step is None else int(shared_step),
            abandoned_step=int(record["abandoned_step"]),
            reached_step=int(record["reached_step"]),
            is_settled=bool(record["is_settled"]),
        )


def choose_checkpoint(own_step: int, saved_step: int, rollback: Rollback | None) -> Choice:
    """Choose between the script's checkpoint of `own_step` and baftd's of `saved_step`. Step 0 stands for none."""
    if own_step <= saved_step:
        return "saved"
    if rollback is not None and rollback.abandons(own_step):
        return "rolled_back"
    return "own"


def merge_rollbacks(first: Rollback | None, second: Rollback | None) -> Rollback | None:
    """Combine two records. A later rollback replaces an earlier one, and what is known about one accumulates."""
    if first is None or second is None:
        return first or second
    if first.epoch != second.epoch:
        return first if first.epoch > second.epoch else second
    return replace(
        first,
        abandoned_step=max(first.abandoned_step, second.abandoned_step),
        reached_step=max(first.reached_step, second.reached_step),
        is_settled=first.is_settled or second.is_settled,
    )
