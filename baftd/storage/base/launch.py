"""The durable copy of a job's newest `LaunchRecord`, for daemons that have lost the job's history, as in a requeue."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.storage.base.tags import Tag

__all__ = ["launch_tag", "recover_launch"]

_KIND = "launch"
_NAME = "current"


def launch_tag(epoch: EpochMetadata, now: float) -> Tag:
    """Encode as a tag that replaces the previous one. It refers to step 0, so that it outlives every checkpoint."""
    return Tag(_KIND, _NAME, CheckpointId(epoch.token.epoch, 0), now, epoch.launch)


def recover_launch(tags: Iterable[Tag], epochs: Iterable[EpochMetadata]) -> list[EpochMetadata]:
    """Return the tag's epoch with the stored record as an annotation, or the next of `epochs` if it left no trace."""
    tag = next((tag for tag in tags if (tag.kind, tag.name) == (_KIND, _NAME) and not tag.error), None)
    if tag is None:
        return []
    later = [epoch for epoch in epochs if epoch.token.epoch >= tag.checkpoint.epoch]
    return [replace(min(later, key=lambda epoch: epoch.token.epoch), launch=tag.detail)] if later else []
