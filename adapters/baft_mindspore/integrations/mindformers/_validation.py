"""Refuse MindFormers configurations that would not resume correctly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from mindformers.core.callback.callback import ExpertMigrateCallback

from baftd.errors import UsageError

__all__ = ["check_training"]


def check_training(config: Any, callbacks: Sequence[Any]) -> None:
    """Raise UsageError if the run has state that BaftCheckpoint cannot save or restore."""
    loader = (config.train_dataset or {}).get("data_loader")
    if isinstance(loader, dict) and loader.get("streaming"):
        raise UsageError(
            f"{loader.get('type')} with streaming: True can resume only at the steps for which it wrote a state file.",
            hint="Set train_dataset.data_loader.streaming to False.",
        )
    migrations = [one for one in callbacks if isinstance(one, ExpertMigrateCallback)]
    if any(getattr(one, "enable_expert_relocation", False) for one in migrations):  # in 1.8, it only logs the load
        raise UsageError(
            "expert relocation keeps the placement of experts outside the parameters, where it is not saved.",
            hint="Set enable_expert_relocation to False.",
        )
