"""A base class for callbacks that record or control a single run of a test."""

from __future__ import annotations

from typing import Any

from mindspore.train import Callback


class RunProbe(Callback):  # type: ignore[misc]
    """Declares that it has no state, so that a resume does not restore its attributes."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load nothing."""
