"""Format state machine commands and events as trace lines."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardInventory, ShardMetadata
from baftd.checkpoint.model.view import JobView
from tests.simulation.world import shorten

__all__ = ["show"]


def show(command: object) -> str:
    """Format a command or event as one trace line."""
    parts = []
    for name, value in vars(command).items():
        if isinstance(value, FencingToken):
            text = shorten(value)
        elif isinstance(value, ShardMetadata):
            text = f"{shorten(value.token)} rank {value.rank} step {value.step}"
        elif isinstance(value, CheckpointId):
            text = str(value)
        elif isinstance(value, JobView | ShardInventory):
            continue
        elif hasattr(value, "shard"):
            text = f"{value.tier} {shorten(value.shard.token)} rank {value.shard.rank} step {value.shard.step}"
            text += f" passed={value.passed} held={value.held}"
        elif hasattr(value, "passed"):
            text = f"{shorten(value.token)} rank {value.rank} step {value.step} passed={value.passed} held={value.held}"
        else:
            text = str(value)
        parts.append(f"{name}={text}" if len(text) < 400 else f"{name}=...")
    return f"{type(command).__name__} {' '.join(parts)}"
