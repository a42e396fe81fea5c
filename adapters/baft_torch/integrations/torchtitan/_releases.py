"""Import torchtitan's checkpoint manager, and refuse releases that lack what the integration uses."""

from __future__ import annotations

from baftd.errors import UsageError
from baftd.releases import explain_missing_names, unsupported_release

__all__ = ["CheckpointManager", "ModelWrapper", "check_manager", "config_field", "filesystem"]

_PRIVATE_METHODS = ("_save", "_close", "_should_save", "_find_load_step", "_create_checkpoint_id")
"""The methods of `CheckpointManager` that the subclasses override or call."""

with explain_missing_names("torchtitan"):
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.components.checkpointer.base import ModelWrapper
    from torchtitan.tools import filesystem


def check_manager() -> None:
    """Raise UsageError if this release's `CheckpointManager` cannot be extended."""
    if missing := [name for name in _PRIVATE_METHODS if not hasattr(CheckpointManager, name)]:
        raise unsupported_release("torchtitan", f"CheckpointManager lacks {', '.join(missing)}")


def config_field(config: object) -> str:
    """Return the name of the checkpoint options in a `Trainer.Config`, which changed in 0.4."""
    for name in ("checkpointer", "checkpoint"):
        if hasattr(config, name):
            return name
    reason = f"{type(config).__qualname__} has no field `checkpointer` or `checkpoint`"
    if type(config).__qualname__ == "Trainer.Config":
        raise unsupported_release("torchtitan", reason)
    raise UsageError(f"{reason}.", hint="Pass enable() a Trainer.Config.")
