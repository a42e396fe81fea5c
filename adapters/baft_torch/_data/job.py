"""What all loaders of one rank share: the policy that judges them, and the wait for the other ranks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from functools import partial
from typing import Any

import torch

from baft_client.policy import ResumePolicy
from baft_client.session import Session
from baft_torch._data.order import OrderGenerators
from baft_torch._data.prepared import PreparedGenerators
from baft_torch._data.split import Launch, SplitWatch
from baft_torch._data.subsets import live_indices
from baft_torch._dist.replay_wait import ReplayWait
from baft_torch._state.rng import capture_cpu

__all__ = ["DataJob"]


class DataJob:
    """Until `begin()`, it stops nothing and waits for no rank."""

    def __init__(self) -> None:
        self.ranks = ReplayWait()
        self.launch = Launch(ResumePolicy("", ()))
        self.splits: dict[Hashable, SplitWatch] = defaultdict(SplitWatch)
        """By a front end's key for a loader, which outlasts the loader if the script creates one for each epoch."""
        self.generators = PreparedGenerators()
        self.orders: dict[Hashable, OrderGenerators] = defaultdict(partial(OrderGenerators, self.generators))
        """By the same key."""

    def begin(self, session: Session) -> None:
        """Join the job. Call this before a checkpoint replaces the RNG state."""
        self.ranks = ReplayWait(session)
        self.launch = Launch(session._state.policy, session.rank, session.world, torch.initial_seed(), capture_cpu())
        self.generators.begin()

    def expect(self, positions: Iterable[Mapping[str, Any]]) -> None:
        """Prepare to restore these results of `BatchCursor.state()`."""
        begun = [saved for saved in positions if saved["batches"].get("index") or saved["batches"].get("epoch")]
        self.ranks.announce(len(begun))
        if any("split" in saved.get("batch_seek", ()) for saved in begun):
            self.launch.indices = live_indices()
