"""Shards, trainers and slot snapshots used by `node_machine`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata, WriterId
from baftd.checkpoint.model.slot_state import SlotState

__all__ = ["TREE", "Process", "Was", "shard"]

TREE = b"tree"


def shard(token: FencingToken, step: int, rank: int = 0) -> ShardMetadata:
    digest = b"%d.%d.%d" % (token.epoch, step, rank)
    return ShardMetadata(token, rank, 2, step, step, TREE, digest, 1)


class Was(NamedTuple):
    """A slot before an event."""

    state: SlotState
    generation: int
    writer: WriterId | None
    shard: ShardMetadata | None


@dataclass(eq=False)
class Process:
    """A training process, as little of it as the core can see."""

    writer: WriterId
    token: FencingToken
    step: int
    slots: tuple[int, ...]
    alive: bool = True
    grant: tuple[int, int] | None = None
    filling: tuple[int, int] | None = None
    used: set[tuple[int, int]] = field(default_factory=set)
