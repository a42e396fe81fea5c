"""Why an attempt is ending, and what the daemon therefore saves. There is no I/O here."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Literal, NamedTuple


class Actions(NamedTuple):
    """Whether to wait for a last snapshot, and whether to replicate and to persist the newest commit at once."""

    snapshot: bool | None = None
    replicate: bool | None = None
    persist: bool | None = None
    deadline: float = inf


ACTIONS: dict[str, Actions] = {
    # No round of replication can complete without the lost node.
    "node_lost": Actions(replicate=False),
    # The daemon stops after its trainers got SIGTERM, or gets SIGTERM while the job is idle. Memory may be lost next.
    "reclaim": Actions(persist=True),
    # The daemon stops. It abandons its writes once no node has made progress for `deadline` seconds.
    "shutdown": Actions(replicate=True, deadline=600.0),
    # No trainer is left on this node. A launcher has `deadline` seconds to resume from memory before the write begins.
    "crash": Actions(persist=True, deadline=10.0),
    # The same while `baftd run --nnodes` has the nodes for a restart, which a flush from replicas would hold up.
    "restart": Actions(persist=True, deadline=300.0),
    # SIGTERM has followed the death of a rank, so it announces a restart, for which memory is enough.
    "rank_died": Actions(snapshot=False, persist=False),
    # `baftd run` ends an attempt whose state is bad. It goes back to the last good step, or saves that itself.
    "rollback": Actions(snapshot=False, persist=False),
    # Memory stays intact, and the restart needs the link. The snapshot has `deadline` seconds, and at least 3 steps.
    "drain": Actions(snapshot=True, replicate=False, persist=False, deadline=300.0),
    # Any other SIGTERM to a trainer is a preemption. The trainer's `exit_wait` is the deadline.
    "signal": Actions(snapshot=True, replicate=True, persist=True),
    # A rank has died or left, and its node may be lost next.
    "rank_gone": Actions(replicate=True),
}
"""If several causes apply, the first row that sets an action decides it. A deadline applies only to its own row."""


class RankFailure(NamedTuple):
    """A rank that is gone. It is final if `baftd run` has ended the attempt on that node."""

    rank: int
    node: str
    is_final: bool


@dataclass
class AttemptEnd:
    """What this node knows about the end of one attempt."""

    lost_rank: int | None = None
    """A rank that is gone, on any node. All nodes have been notified."""
    failure: RankFailure | None = None
    """The strongest evidence, from any node, that the attempt cannot continue."""
    looked_for_at: float = -inf
    """When the coordinator was last asked for such evidence."""
    lost_shards: tuple[int, ...] = ()
    """The ranks whose shards of the last committed step were lost with their node. The next commit empties it."""
    is_signaled: bool = False
    """Whether a trainer on this node has received SIGTERM."""
    expects_restart: bool = False
    """Whether `baftd run` stays on this node afterwards."""
    drain_snapshot: tuple[int, float] | None = None
    """The step that a drain waits for, and until when."""
    idle_since: float = inf
    """When the attempt was first seen without a live trainer on this node."""

    @property
    def has_lost_node(self) -> bool:
        """Whether nothing was committed since the loss of a node that the last committed step needs."""
        return bool(self.lost_shards)

    def on_failure(self, failure: RankFailure) -> bool:
        """Keep `failure` and return True if it is stronger evidence than what is known."""
        if self.lost_rank is None:
            self.lost_rank = failure.rank
        if is_stronger := self.failure is None or failure.is_final > self.failure.is_final:
            self.failure = failure
        return is_stronger

    def needs(self, action: Literal["snapshot", "replicate", "persist"], **observed: bool) -> bool:
        """Return whether to take `action`, given this record and the causes that the caller observes."""
        assert observed.keys() <= ACTIONS.keys()
        recorded = {"node_lost": self.has_lost_node, "rank_gone": self.lost_rank is not None}
        rows = (row for cause, row in ACTIONS.items() if recorded.get(cause) or observed.get(cause))
        return next((choice for row in rows if (choice := getattr(row, action)) is not None), False)
