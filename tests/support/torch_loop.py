"""A small training loop whose steps a test drives one at a time."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

import baft_torch


class Loop:
    """A small model and optimizer whose losses depend on all saved state."""

    def __init__(self, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 1))
        self.optimizer: Any = torch.optim.AdamW(self.model.parameters(), lr=1e-2)

    def gradients(self) -> torch.Tensor:
        """Run forward and backward on random data, and return the loss."""
        x = torch.randn(6, 8)
        loss = (self.model(x) - x.sum(1, keepdim=True)).pow(2).mean()
        loss.backward()
        return loss.detach()

    def update(self) -> float:
        """Run one update and return the loss."""
        loss = self.gradients()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return float(loss)

    def weights(self) -> list[torch.Tensor]:
        """Return copies of the parameters."""
        return [p.detach().clone() for p in self.model.parameters()]


def settle(ckpt: baft_torch.Checkpointer) -> None:
    """Wait until the newest snapshot is committed and a slot is granted, so that the daemon's speed is irrelevant."""
    ckpt._fence_nothrow()
    assert ckpt._session.settle(10.0)


def train(ckpt: baft_torch.Checkpointer, loop: Loop, steps: int) -> list[float]:
    """Run steps, committing each before the next, and return the losses."""
    losses = []
    for _ in range(steps):
        losses.append(loop.update())
        ckpt.step()
        settle(ckpt)
    return losses
