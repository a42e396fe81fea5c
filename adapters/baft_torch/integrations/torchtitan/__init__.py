"""Checkpoint torchtitan's Trainer to baftd.

Example:
    def my_config() -> Trainer.Config:
        return enable(llama3_8b(), job="llama", background=True)
"""

from __future__ import annotations

from dataclasses import fields
from typing import TypeVar

from baft_torch.integrations.torchtitan._background import BackgroundManager
from baft_torch.integrations.torchtitan._manager import BaftCheckpointManager
from baft_torch.integrations.torchtitan._releases import CheckpointManager, config_field
from baftd.errors import UsageError

__all__ = ["BaftCheckpointManager", "enable"]

_ConfigT = TypeVar("_ConfigT")


def enable(config: _ConfigT, *, job: str, interval: int | None = None, background: bool = False) -> _ConfigT:
    """Make a trainer configuration checkpoint to baftd. Its other checkpoint options are kept.

    Args:
        config: A `Trainer.Config`. It is modified in place.
        job: Name of the training job.
        interval: Steps between saves through DCP, which block for one copy and omit the RNG state. Defaults to the
            configuration's own interval.
        background: Copy snapshots during the next step instead, with the RNG state and at the daemon's interval.

    Returns:
        `config`.

    Raises:
        UsageError: The configuration selects another checkpoint manager than torchtitan's default one, or both
            `interval` and `background` are given.
    """
    if background and interval is not None:
        raise UsageError(
            "enable() got both background=True and an interval.",
            hint="Leave the interval out. To fix it, use the daemon's `interval` setting.",
        )
    name = config_field(config)
    current = getattr(config, name) or CheckpointManager.Config()
    if type(current) not in (CheckpointManager.Config, BaftCheckpointManager.Config, BackgroundManager.Config):
        raise UsageError(
            f"baftd extends torchtitan's CheckpointManager, but this configuration uses {type(current).__qualname__}.",
            hint=f"Set config.{name} to a CheckpointManager.Config first.",
        )
    options = {field.name: getattr(current, field.name) for field in fields(current) if field.init}
    # In 0.3, the data loader's workers report their state at this interval, and any step may get a snapshot.
    options.update(job=job, interval=1 if background else current.interval if interval is None else interval)
    if "enable" in options:  # 0.3
        options["enable"] = True
    manager = BackgroundManager if background else BaftCheckpointManager
    setattr(config, name, manager.Config(**options))
    return config
