"""The reads that no step can avoid while it keeps every mutation check. Their time is the floor of a stall.

Each is one native call that waits for memory. Nothing is encoded, written or sent.
"""

from __future__ import annotations

from itertools import accumulate

import torch

from baft_client.adapter.watch import SlotWatch
from baft_client.engine.base import Segment
from baft_client.engine.factory import load_engine
from baft_torch._state.watch import TensorWatch

__all__ = ["StepFloor"]


class StepFloor:
    """Reads a model and its optimizer, which must have run once."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        dicts = [each for module in model.modules() for each in (module._parameters, module._buffers, module._modules)]
        dicts += optimizer.state.values()
        self._slots = SlotWatch([(each, key) for each in dicts for key in each], dicts)
        tensors = [each for param, state in optimizer.state.items() for each in (param, *state.values())]
        self._tensors = TensorWatch(tensors)
        self._engine = load_engine(None)
        offsets = accumulate((each.nbytes for each in tensors), initial=0)
        segments = [Segment(each.data_ptr(), next(offsets), each.nbytes, each.element_size()) for each in tensors]
        self._table = self._engine.prepare(segments)

    def boundary(self) -> None:
        """Look for replaced tensors, read the RNG state, and take the baseline of the mutation checks."""
        self._slots.changed()
        torch.get_rng_state()
        self.barrier()

    def barrier(self) -> None:
        """Read each tensor's address, version counter and sampled elements."""
        self._tensors.read(len(self._tensors.tensors))
        self._engine.canary(self._table)
