"""The calls that the nodes of a running attempt make to its coordinator, and their dispatch to the state machine.

Interim coordinators receive these classes over the network, so their field names are a wire format.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from baftd.checkpoint.commit.events import CoordinatorEvent, NodeJoined, NodeNotJoined
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage
from baftd.checkpoint.node.commands import SendPersistFailed, SendReplicationFailed
from baftd.errors import TryAgain


@dataclass(frozen=True)
class Join:
    """See `Coordinator.join`."""

    incarnation: str
    inventory: ShardInventory | None


@dataclass(frozen=True)
class Propose:
    """Propose the snapshot interval that the node instance `incarnation` can afford.

    The longest interval proposed by a live node applies to the job, from a step that no rank has reached. The view's
    `cadence_by` names that proposal. A node's new proposal replaces its previous one. A proposal is dropped when its
    node is lost, the attempt ends or the store loses its state, so propose again when the view's store ID changes.
    An interval that the settings fix is the minimum.
    """

    token: FencingToken
    incarnation: str
    proposal: CadenceProposal


@dataclass(frozen=True)
class WantDurable:
    """Request that the newest step committed in memory, at least `step`, be made durable as soon as possible."""

    token: FencingToken
    step: int
    replace: bool = False
    """If the step is committed, cancel an unfinished write of an older one."""


@dataclass(frozen=True)
class WantOlder:
    """Request that exactly this checkpoint be made durable, whichever attempt of the lineage has saved it.

    Every rank of the current attempt must still hold its own shard of it.
    """

    token: FencingToken
    checkpoint: CheckpointId
    is_optional: bool = False
    """It replaces no other such request, and no `TierAborted` follows if a rank cannot write its shard."""


@dataclass(frozen=True)
class ReplicateNow:
    """Start replicating the newest committed step regardless of the spacing. Calls of an older attempt are ignored.

    A running round is dropped only if it replicates the older step `instead_of`.
    """

    token: FencingToken
    instead_of: int = 0


@dataclass(frozen=True)
class ManifestWritten:
    """Report that a `WriteManifest` command has completed, or that the epoch's parent was written in place."""

    checkpoint: CheckpointId


@dataclass(frozen=True)
class Finish:
    """Report that a rank has finished. `JobFinished` follows once all have."""

    token: FencingToken
    rank: int
    step: int


Submission: TypeAlias = (
    Propose
    | WantDurable
    | WantOlder
    | ReplicateNow
    | ManifestWritten
    | Finish
    | SendPersistFailed
    | SendReplicationFailed
)
"""The calls that have no result. See `Coordinator.submit`."""
Call: TypeAlias = Join | RankMessage | Submission
Answer: TypeAlias = CoordinatorReply | NodeJoined | NodeNotJoined
"""The events that go to the caller, and not to the listeners."""


def dispatch(machine: JobCoordinator, node: str, call: Call, now: float) -> Effects[CoordinatorEvent]:
    """Apply a call from `node` to the state machine."""
    if isinstance(call, Join):
        return machine.join(node, call.incarnation, call.inventory, now)
    if isinstance(call, Propose):
        return machine.propose(call.token, call.incarnation, call.proposal)
    if isinstance(call, WantDurable):
        return machine.want_durable(call.token, call.step, now, replace=call.replace)
    if isinstance(call, WantOlder):
        return machine.want_older(call.token, call.checkpoint, now, is_optional=call.is_optional)
    if isinstance(call, ReplicateNow):
        return machine.replicate_now(call.token, call.instead_of, now)
    if isinstance(call, ManifestWritten):
        return machine.manifest_written(call.checkpoint, now)
    if isinstance(call, SendPersistFailed):
        return machine.durable_failed(call.token, call.step, call.rank, call.reason, now)
    if isinstance(call, SendReplicationFailed):
        return machine.copy_failed(call.token, call.step, call.rank, call.reason, call.pause, now)
    if isinstance(call, Finish):
        return machine.finish(call.token, call.rank, call.step, now)
    return machine.handle(call, now)


def not_joined(job: str, node: str) -> TryAgain:
    """Return the error for `NodeNotJoined`, the only answer that a `Submission` can get."""
    return TryAgain(f"job {job}: node {node} has not joined, so it cannot propose an interval.")
