"""The durable record of a rollback or fresh start, for daemons that have lost the job's history.

A manifest records its epoch's parent, but a new branch has no manifest until its first durable checkpoint. Until then,
only the lineage tag shows which of the stored checkpoints were abandoned.

If the history is lost in that time, a rollback to a step that was only in memory resumes from the newest durable step
that led up to it, and a diverged step must be selected again. After a fresh start, or if the tag is damaged, `resume()`
raises an error that names the command which returns to a stored step.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import FormatError
from baftd.storage.base.tags import Tag

__all__ = ["LINEAGE", "StoredLineage"]

LINEAGE = "lineage"
"""Tag kind. The tag refers to step 0 of the epoch that wrote it, so it outlives the checkpoints that it describes.
`detail` lists the ancestors as "<epoch>:<last step>", newest first, and is empty after a fresh start."""

_NAME = "current"
_ANCESTOR = re.compile(r"([0-9]{1,20}):([0-9]{1,20})")
_MAX_ANCESTORS = 64
"""Keeps `detail` below the 4,096 characters that a tag stores."""


@dataclass(frozen=True)
class StoredLineage:
    """The job's lineage at the time that `epoch` was opened.

    Attributes:
        ancestors: For each ancestor epoch, its last step in the lineage.
    """

    epoch: int
    ancestors: Mapping[int, int]

    @classmethod
    def from_history(cls, history: History, saved_epochs: Collection[int]) -> StoredLineage:
        """Describe the head of `history`, omitting ancestors that are not in `saved_epochs` and so have no shards."""
        limits = [(epoch, step) for epoch, step in history.limits.items() if step is not None and epoch in saved_epochs]
        return cls(history.epoch, dict(sorted(limits, reverse=True)[:_MAX_ANCESTORS]))

    @classmethod
    def from_tags(cls, tags: Iterable[Tag]) -> StoredLineage | None:
        """Return the lineage that a job's tags record, if any. Raise `FormatError` if its tag is damaged."""
        tag = next((tag for tag in tags if (tag.kind, tag.name) == (LINEAGE, _NAME)), None)
        if tag is None:
            return None
        matches = [_ANCESTOR.fullmatch(entry) for entry in tag.detail.split()]
        if tag.error or not all(matches):
            raise FormatError(tag.error or f"malformed lineage tag: {tag.detail!r}.")
        return cls(tag.checkpoint.epoch, {int(match[1]): int(match[2]) for match in matches if match})

    def to_tag(self, now: float) -> Tag:
        """Encode as a tag that replaces the job's previous lineage tag."""
        detail = " ".join(f"{epoch}:{step}" for epoch, step in self.ancestors.items())
        return Tag(LINEAGE, _NAME, CheckpointId(self.epoch, 0), now, detail)

    def includes(self, checkpoint: CheckpointId) -> bool:
        """Return True if the checkpoint is an ancestor of `epoch`, or was saved by it or by a later epoch."""
        return checkpoint.epoch >= self.epoch or checkpoint.step <= self.ancestors.get(checkpoint.epoch, -1)
