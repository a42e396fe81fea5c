"""What a node knows about the placement of one attempt's replicas, as their sender and as their holder."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from math import inf

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.redundancy.transfer_pace import Transfer
from baftd.wire.messages.job_reports import PlacementReport


@dataclass
class Placement:
    """The state that the replicators, the receiver and the status share. Each attempt starts with a new one."""

    token: FencingToken | None
    measured: tuple[CheckpointId, asyncio.Task[tuple[int, int]]] | None = None
    """The newest result of `measure_capacity` for probes. All nodes must get the same, to agree on parity groups."""
    reports: dict[CheckpointId, PlacementReport] = field(default_factory=dict)
    """Where this node's shards of the replicated step are, and those of the next."""
    planned: tuple[str, ...] = ()
    """The nodes that should hold them, before any has refused."""
    sending_since: float | None = None
    """When this node began to place its shards of the running round, until it has."""
    sent: dict[CheckpointId, Transfer] = field(default_factory=dict)
    """Its first finished transfer in the newest round that had one."""
    is_expected_in_group: bool = False
    """Another node has asked it for parity since its last round began, so it must not stay left out."""
    left_out_until: float = -inf
    """Until when it asks for no seat in a parity group, because its link is slow."""
    bypasses_twin: bool = False
    """The shards go to another domain, although a node of this one holds all of their tensors."""
    problem: str = ""
    """The last `PlacementReport.problem` that was logged."""
    warnings: dict[str, str] = field(default_factory=dict)
    """The warnings, by kind, that the next trainer to send a heartbeat shows to the user."""
    failed_rounds: int = 0
    """The rounds that have failed on any node since the last complete one."""
    has_warned: bool = False
    """A lack of memory for replicas has been reported, and its end has not."""
    refused_bytes: int = 0
    """The buffers that this node has refused in this round, although they would fit beside fewer slots."""
    promised_bytes: int = 0
    """The buffers for which its ranks have been asked to give up slots."""
    review_at: float = 0.0
    """When to check again whether ranks with two slots can have a third."""
