"""The durable copy of a job's `Rollback`, for daemons that have lost the job's history."""

from __future__ import annotations

import re
from collections.abc import Iterable

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.rollback import Rollback
from baftd.storage.base.tags import Tag

__all__ = ["read_rollback", "rollback_tag"]

_KIND = "rollback"
_NAME = "current"
_FRESH = "v1 fresh"
_STEPS = re.compile(r"v1 ([0-9]{1,18}):([0-9]{1,18})")
_UNKNOWN = Rollback(epoch=0, shared_step=0)
"""Stands for an unreadable tag. Any step may have been abandoned, and every other record replaces this one."""


def rollback_tag(rollback: Rollback, now: float) -> Tag:
    """Encode as a tag that replaces the previous one. It refers to step 0, so that it outlives every checkpoint."""
    detail = _FRESH if rollback.shared_step is None else f"v1 {rollback.shared_step}:{rollback.abandoned_step}"
    return Tag(_KIND, _NAME, CheckpointId(max(1, rollback.epoch), 0), now, detail)


def read_rollback(tags: Iterable[Tag]) -> Rollback | None:
    """Return what a job's tags record. It is not settled, because the lost history may have known of later files."""
    tag = next((tag for tag in tags if (tag.kind, tag.name) == (_KIND, _NAME)), None)
    if tag is None:
        return None
    if tag.detail == _FRESH:
        return Rollback(tag.checkpoint.epoch, shared_step=None)
    steps = _STEPS.fullmatch(tag.detail)
    if steps is None:
        return _UNKNOWN
    return Rollback(tag.checkpoint.epoch, shared_step=int(steps[1]), abandoned_step=int(steps[2]))
