"""Tell whether a device waits for other nodes where `WaitTracker` cannot see it.

Such a wait counts as computation. It would hide a slow node, or make the nodes that wait for it look slow as well.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

import torch
from torch import nn

MAX_UNSEEN_IN_FORWARD = 4
"""DDP broadcasts its buffers before a forward pass, which hides little. A sharded model communicates in every layer."""


class HiddenWaits:
    """Compares the collectives that a forward pass or a pipeline schedule launches with the waits that are seen in it.

    A backward pass is left out, because DDP awaits its reductions in the tail.
    """

    def __init__(self, modules: Iterable[nn.Module], device: torch.device, *, pipeline: bool) -> None:
        self.seen = 0
        """The caller adds each wait for a collective."""
        self._has_fsdp = any(hasattr(module, "_get_fsdp_state") for root in modules for module in root.modules())
        self.exist = self._has_fsdp
        """Whether the last pass had any."""
        self._allowed = 0 if pipeline else MAX_UNSEEN_IN_FORWARD
        self._ranks_per_node = _ranks_per_node(device)
        self._unseen_before: int | None = None

    def begin(self) -> None:
        """Start counting, unless that has begun."""
        if self._unseen_before is None and not self._has_fsdp:
            self._unseen_before = self._count_unseen()

    def end(self) -> None:
        """Update `exist`, unless that has been done since `begin`."""
        if self._unseen_before is not None:
            self.exist = self._count_unseen() - self._unseen_before > self._allowed
            self._unseen_before = None

    def abandon(self) -> None:
        """Forget a pass that has not ended, such as an evaluation."""
        self._unseen_before = None

    def _count_unseen(self) -> int:
        launched = 0
        if torch.distributed.is_available():
            for group, ranks in tuple(torch.distributed.distributed_c10d._world.pg_group_ranks.items()):
                if _spans_nodes(ranks, self._ranks_per_node):
                    with suppress(AttributeError, RuntimeError):  # the backend has no sequence numbers
                        launched += group._get_sequence_number_for_group()  # type: ignore[attr-defined]
        return launched - self.seen


def _ranks_per_node(device: torch.device) -> int:
    local_world = os.environ.get("LOCAL_WORLD_SIZE", "")
    return max(1, int(local_world) if local_world.isdecimal() else torch.get_device_module(device).device_count())


def _spans_nodes(ranks: dict[int, int], ranks_per_node: int) -> bool:
    """Return whether a group's first and last rank are on different nodes. Waits within a node do no harm."""
    return bool(ranks) and next(iter(ranks)) // ranks_per_node != next(reversed(ranks)) // ranks_per_node
