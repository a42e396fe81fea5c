"""Present the states of Megatron's RNG tracker, which drive its attention dropout, as generators."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

import torch

__all__ = ["TrackedGenerator", "tracked_generators"]


@dataclass
class TrackedGenerator:
    """Gives one state of the tracker the state methods of a `torch.Generator`."""

    tracker: Any
    name: str

    def get_state(self) -> torch.Tensor:
        """Return the state."""
        state: torch.Tensor | torch.Generator = self.tracker.get_states()[self.name]
        return state.get_state() if isinstance(state, torch._C.Generator) else state

    def set_state(self, state: torch.Tensor) -> None:
        """Restore the result of `get_state`."""
        states = self.tracker.get_states()
        if isinstance(states.get(self.name), torch._C.Generator):  # CUDA graphs keep a reference to the generator
            states[self.name].set_state(state)
        else:
            self.tracker.set_states({**states, self.name: state})


def tracked_generators() -> dict[str, Any]:
    """Return the tracker's generators by name, without importing Megatron or creating a tracker."""
    tracker = getattr(sys.modules.get("megatron.core.tensor_parallel.random"), "_CUDA_RNG_STATE_TRACKER", None)
    names = () if tracker is None else tracker.get_states()
    return {f"megatron.{name}": TrackedGenerator(tracker, name) for name in names}
