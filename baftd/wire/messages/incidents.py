"""The messages that carry the evidence and the incidents of a job under `baftd run`."""

from __future__ import annotations

from baftd.supervision.model.account import Account
from baftd.supervision.model.incident import BadState, Cutoff, Evidence, Finding, Incident, Inquiry, Request
from baftd.wire.messages.common import Count, Job, Message, Name


class IncidentSync(Message, tag="incident_sync"):
    """Exchange findings about an attempt between `baftd run` and its daemon. Reply: `IncidentSyncReply`."""

    job: Job
    epoch: Count
    """The attempt's fencing epoch, or 0 if its ranks have not resumed."""
    incident: Incident | None = None
    """The ongoing incident, or else the last one of this run."""
    counts: dict[str, int] = {}
    """See `History.counts`."""
    evidence: Evidence | None = None
    """Without a roster, what other nodes get if they ask about this epoch. None withdraws that of the same epoch."""
    account: Account | None = None
    """That of a run without a roster. Its last message has an account that ends with `END`."""
    instance: str = ""
    """The random ID of the `baftd run`."""
    handled: Request | None = None
    """The last request that it has carried out."""
    has_exited: bool = False
    """Whether the command has just exited, so that `bad_state` should cover its last snapshot."""
    unattended: bool = False
    """The run's setting. It makes normalization statistics that turn NaN a divergence."""
    inquiry: Inquiry | None = None
    """Asks what `evidence` shows together with that of the other nodes."""


class IncidentSyncReply(Message, tag="incident_sync_reply"):
    """Reply to `IncidentSync`."""

    node: Name
    bad_state: BadState | None = None
    request: Request | None = None
    """What an operator has asked for, once the attempt may end for it."""
    finding: Finding | None = None
    """The answer to `IncidentSync.inquiry`, unless there are no other nodes or they cannot be asked."""
    cutoff: Cutoff | None = None
    """The cause of the job's last rendezvous that has failed for unreachable nodes."""
