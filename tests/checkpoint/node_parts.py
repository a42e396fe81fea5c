"""Shards, trainers and slot snapshots used by `node_machine`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from baftd.checkpoint.model.ids import FencingToken, WriterId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState

__all__ = ["TREE", "Process", "SlotBefore", "shard"]

TREE = b"tree"


def shard(token: FencingToken, step: int, rank: int = 0) -> ShardMetadata:
    digest = b"%d.%d.%d" % (token.epoch, step, rank)
    return ShardMetadata(token, rank, 2, step, step, TREE, digest, 1)


class SlotBefore(NamedTuple):
    """A slot before an event."""

    state: SlotState
    generation: int
    writer: WriterId | None
    shard: ShardMetadata | None


@dataclass(eq=False)
class Process:
    """The state of a training process that matters to the node state machine."""

    writer: WriterId
    token: FencingToken
    step: int
    slots: tuple[int, ...]
    alive: bool = True
    grant: tuple[int, int] | None = None
    filling: list[tuple[tuple[int, int], int]] = field(default_factory=list)
    """((slot, generation), step) of each begun snapshot, oldest first."""
    used: set[tuple[int, int]] = field(default_factory=set)
    device: bool = False
    stalled: set[int] = field(default_factory=set)
    """Slots that a queued device copy may write to while the process runs."""
    left: bool = False
    """It has left the job, so `alive` is False, but it has not exited yet."""

    @property
    def can_begin(self) -> bool:
        return self.grant is not None and len(self.filling) < (3 if self.device else 1)
