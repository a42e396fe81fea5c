"""What a node knows about the placement of one attempt's replicas, as their sender and as their holder."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.wire.messages.progress import PlacementReport


@dataclass
class Placement:
    """The state that the replicators, the receiver and the status share. Each attempt starts with a new one."""

    token: FencingToken | None
    measured: tuple[CheckpointId, asyncio.Task[tuple[int, int]]] | None = None
    """The newest result of `measure_capacity` for probes. All nodes must get the same, to agree on parity groups."""
    reports: dict[CheckpointId, PlacementReport] = field(default_factory=dict)
    """Where this node's shards of the replicated step are, and those of the next."""
    bypasses_twin: bool = False
    """The shards go to another domain, although a node of this one holds all of their tensors."""
    problem: str = ""
    """The last `PlacementReport.problem` that was logged."""
    warning: str = ""
    """A warning that the next trainer to send a heartbeat shows to the user."""
