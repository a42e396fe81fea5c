"""Import torchtitan's checkpoint manager, and refuse releases that lack what the integration uses."""

from __future__ import annotations

import torchtitan

from baftd.errors import UsageError

__all__ = ["CheckpointManager", "ModelWrapper", "check_manager", "config_field", "filesystem"]

_PRIVATE_METHODS = ("_save", "_close", "_should_save", "_find_load_step", "_create_checkpoint_id")
"""The methods of `CheckpointManager` that the subclasses override or call."""
_SUPPORTED = "baftd supports torchtitan 0.3 and 0.4: pip install 'torchtitan>=0.3,<0.5'."


def _unsupported(reason: str) -> UsageError:
    version = getattr(torchtitan, "__version__", "of an unknown release")
    return UsageError(f"cannot use torchtitan {version}: {reason}.", hint=_SUPPORTED)


try:
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.components.checkpointer.base import ModelWrapper
    from torchtitan.tools import filesystem
except ImportError as error:
    if not (error.name or "").startswith("torchtitan"):  # one of its dependencies is missing or too old
        raise
    raise _unsupported(str(error)) from error


def check_manager() -> None:
    """Raise UsageError if this release's `CheckpointManager` cannot be extended."""
    if missing := [name for name in _PRIVATE_METHODS if not hasattr(CheckpointManager, name)]:
        raise _unsupported(f"CheckpointManager lacks {', '.join(missing)}")


def config_field(config: object) -> str:
    """Return the name of the checkpoint options in a `Trainer.Config`, which changed in 0.4."""
    for name in ("checkpointer", "checkpoint"):
        if hasattr(config, name):
            return name
    raise UsageError(
        f"{type(config).__qualname__} has no field `checkpointer` or `checkpoint`.",
        hint=f"Pass enable() a Trainer.Config. {_SUPPORTED}",
    )
