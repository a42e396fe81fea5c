"""Snapshots on demand, and the progress of a node's trainers."""

from __future__ import annotations

from msgspec import Struct

from baftd.wire.messages.common import Count, Job, Message, Rank, Text, WireToken
from baftd.wire.messages.nodes.base import NodeMessage


class RankStatesRequest(NodeMessage, tag="rank_states_request"):
    """Ask how far the node's trainers of an attempt are. Reply: `RankStatesReply`."""

    job: Job
    token: WireToken


class NodeSnapshotRequest(NodeMessage, tag="node_snapshot_request"):
    """Pass a `SnapshotRequest` on to the node's trainers. Reply: `RankStatesReply`."""

    job: Job
    token: WireToken
    step: Count
    active: bool = True


class RankSnapshotState(Struct, frozen=True, kw_only=True):
    """The progress of one live trainer."""

    rank: Rank
    finished_step: Count
    sealed_step: Count
    """The newest step of this attempt that the rank holds in a slot, or 0."""
    waiting: bool = False
    """See `Ping.waiting`."""
    silent: float = 0.0
    """Seconds since its last message."""


class RankStatesReply(Message, tag="rank_states_reply"):
    """Reply to `RankStatesRequest` and `NodeSnapshotRequest`."""

    ranks: list[RankSnapshotState] = []
    last_skip: Text = ""
    """Why a rank on this node last skipped a snapshot."""
