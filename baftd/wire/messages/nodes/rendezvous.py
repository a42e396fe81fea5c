"""The rendezvous of an attempt's ranks, and the death of a rank."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from baftd.checkpoint.model.launch import Launch
from baftd.checkpoint.model.rollback import Choice
from baftd.supervision.model.incident import Cutoff
from baftd.wire.messages.answers import ErrorReply
from baftd.wire.messages.common import Count, Incarnation, Job, Message, Name, Rank, Text, WireToken, World
from baftd.wire.messages.nodes.base import NodeMessage
from baftd.wire.messages.stop import StopNotice


class RankPresence(Struct, frozen=True, kw_only=True):
    """The rendezvous state of one rank, as its node's daemon sees it. See `baftd.daemon.job.rendezvous`."""

    rank: Rank
    pid: Count
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    """here: connected; resumes: has called resume(); loads: is loading; loaded: waits for the other ranks to load."""
    fresh: bool = False
    takeover: bool = False
    reshard: bool = False
    launch: Launch = Launch()
    initial_step: Count | None = None
    """`Restored.initial_step`, or None if the daemon has not received it."""
    choice: Choice | None = None
    """`Restored.choice`."""


class RendezvousRequest(NodeMessage, tag="start_news"):
    """Report all of this node's ranks in an attempt to the job's rendezvous leader.

    It is resent on every change and after every reply, until the attempt is training or has failed. Answer:
    `RendezvousReply`, which is delayed for a while if the phase still equals `known`.
    """

    job: Job
    incarnation: Incarnation
    world: World
    ranks: list[RankPresence] = []
    failed: ErrorReply | None = None
    """The error that stops this node's ranks, which fails the attempt."""
    cutoff: Cutoff | None = None
    """Set with `failed` if this node's daemon keeps stalling."""
    lost: bool = False
    """The ranks received "ready", but the shards to resume from are not on this node."""
    known: Literal["", "waiting", "ready", "trains", "failed"] = ""
    """The last phase that this node received."""
    complete: bool = False
    """Whether a leader, possibly an earlier one, reported that all ranks had arrived."""


class RendezvousReply(Message, tag="start_phase"):
    """Reply to `RendezvousRequest`, with the phase of the attempt. See `baftd.daemon.job.rendezvous`."""

    phase: Literal["waiting", "ready", "trains", "failed"]
    text: Text = ""
    missing: list[Rank] = []
    waited: float = 0.0
    deadline: float = 0.0
    error: ErrorReply | None = None
    cutoff: Cutoff | None = None
    """The unreachable nodes that have caused `error`, if any."""


class ReachProbe(NodeMessage, tag="reach_probe"):
    """Ask which of `nodes` the receiver reaches within `timeout` seconds. Reply: `ReachReply`."""

    job: Job
    incarnation: Incarnation
    nodes: list[Name] = []
    timeout: float = 0.0


class ReachReply(Message, tag="reach_reply"):
    """Reply to `ReachProbe`."""

    has_ranks: bool = False
    """Whether the node takes part in that attempt's rendezvous."""
    stalled: float = 0.0
    """The most seconds for which its daemon has been stopped or blocked at a time in it."""
    reached: dict[str, float] = {}
    """The `stalled` of each node that has answered."""


class RankDied(NodeMessage, tag="rank_died"):
    """A rank of the running attempt died on the sending node, and the receiver should notify its trainers.

    Only the first death of an attempt is reported, and the first of each flag below. Reply: `Ack`.
    """

    job: Job
    token: WireToken
    rank: Rank
    failed: bool = False
    """The process is gone and had not left its session. A rank that leaves may just have finished its work."""
    final: bool = False
    """`baftd run` has ended the attempt on the sending node, so no launcher will restart the rank."""
    origin: Text = ""
    """The rank's node, if a delegate sends this for it."""
    stop: StopNotice | None = None
    """If set, the rank is still alive, and this goes to the trainers."""
