"""Recognize TorchRec's fused embedding tables in a shard."""

from __future__ import annotations

from typing import Any

FUSED_PREFIX = "optim.fused."


def fused_tables(aux_state: Any) -> set[str]:
    """Return the names of the weights that a rank's fused optimizers update."""
    modules = aux_state.get("modules", {}) if isinstance(aux_state, dict) else {}
    return {f"model.{name.removeprefix(FUSED_PREFIX)}" for name in modules if name.startswith(FUSED_PREFIX)}
