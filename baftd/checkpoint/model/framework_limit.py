"""The number of checkpoints that a framework would keep, if baftd has taken over its saves."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

__all__ = ["FrameworkLimit"]


class FrameworkLimit(Struct, frozen=True):
    """An option such as torchtitan's `keep_latest_k`. Trainers send it, and checkpoint manifests store it."""

    count: Annotated[int, Meta(ge=0)]
    """The number of recent checkpoints to keep, or 0 for all."""
    is_default: bool = False
    """The count is the framework's default, so the user has set no limit."""
