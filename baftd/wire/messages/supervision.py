"""Messages between `baftd run` and the daemon of its node."""

from __future__ import annotations

from baftd.wire.messages.common import Count, Job, Message, Name, Rank, Text

__all__ = [
    "AttemptEnded",
    "FailuresReply",
    "FailuresRequest",
    "HeadReply",
    "HeadRequest",
    "RestartNotice",
    "TerminationAhead",
]


class AttemptEnded(Message, tag="attempt_ended"):
    """This node takes no further part in an unfinished attempt, so the other nodes should end it too. Reply: `Ack`."""

    job: Job
    epoch: Count
    rank: Rank
    """One of the ranks that are gone."""


class RestartNotice(Message, tag="restart_notice"):
    """This node stays, so its terminating trainers may exit while their last step is being persisted. Reply: `Ack`."""

    job: Job
    epoch: Count


class TerminationAhead(Message, tag="termination_ahead"):
    """`baftd run` is about to terminate this node's ranks of an attempt, so their exit is no death. Reply: `Ack`."""

    job: Job
    attempt_id: Text
    """Ranks that have not resumed yet have no epoch."""


class FailuresRequest(Message, tag="failures_request"):
    """Ask what may have stopped the steps of an attempt. Reply: `FailuresReply`."""

    job: Job
    epoch: Count
    max_downtime: float
    """Ignore nodes that have been down for more than this many seconds."""


class FailuresReply(Message, tag="failures_reply"):
    """The fields of `baftd.run.liveness.Failures`. All are empty if the daemon does not know the attempt."""

    ended_on: Text = ""
    died: tuple[Rank, Name] | None = None
    lost: dict[Name, tuple[float, float]] = {}
    missing: list[Rank] = []
    waiting: bool = False


class HeadRequest(Message, tag="head_request"):
    """Ask how far a job has come in the cluster, even if this node has no part in it. Reply: `HeadReply`."""

    job: Job
    ask_nodes: bool = False
    """Also ask every node whether it has finished. Redis records that only if the last step became durable."""


class HeadReply(Message, tag="head_reply"):
    """Reply to `HeadRequest`. It is empty without a cluster."""

    committed: tuple[Count, Count] = (0, 0)
    """The epoch and step of the newest commit."""
    finished: bool = False
