"""The messages that carry the roster of a job under `baftd run --nnodes`."""

from __future__ import annotations

from typing import Literal

from baftd.supervision.model.account import Account
from baftd.supervision.model.incident import Request
from baftd.supervision.model.roster import Revision, Roster, RunReport
from baftd.wire.messages.common import Job, Message, Name, Text


class RosterSync(Message, tag="roster_sync"):
    """Report the state of this node's `baftd run`, which also renews its lease. Reply: `RosterSyncReply`."""

    job: Job
    report: RunReport
    known: Revision | None = None
    """The revision of the sender's copy."""
    copy: Roster | None = None
    """That copy, if the previous reply has asked for it."""


class RosterSyncReply(Message, tag="roster_sync_reply"):
    """Reply to `RosterSync`."""

    node: Name
    host: Text
    """The address under which other nodes reach this daemon."""
    now: float
    roster: Roster | None = None
    """The roster, if it is newer than the sender's copy."""
    wants_copy: bool = False
    """Whether Redis has lost what the sender knows."""
    patch: bytes = b""
    """Instead of `roster`, its difference from the sender's copy. See `baftd.supervision.model.roster_patch`."""
    worked_at: float = 0.0
    """`Roster.worked_at`, which is needed even while a planned end withholds the roster."""


class RosterRequest(Message, tag="roster_request"):
    """List the rosters of a job or of all jobs, or drain or readmit `node` in them. Reply: `RosterReply`."""

    job: Job | None = None
    action: Literal["list", "drain", "readmit", "submit"] = "list"
    node: Text = ""
    force: bool = False
    """Drain the node even if the job cannot continue without it."""
    request: Request | None = None
    """What "submit" asks of the job."""


class RosterReply(Message, tag="roster_reply"):
    """The rosters by job. After an action, only those that it concerns. One that no node reports to shows as "over"."""

    rosters: dict[Job, Roster] = {}
    now: float = 0.0
    accounts: dict[Job, Account] = {}
    """Those of the jobs whose latest run had no roster."""
