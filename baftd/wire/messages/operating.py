"""The messages with which an operator reaches the `baftd run` processes of a job that has no roster."""

from __future__ import annotations

from msgspec import Struct, field

from baftd.supervision.model.account import Account
from baftd.supervision.model.incident import Request
from baftd.wire.messages.common import Count, Job, Message, Name, Text


class RunsRequest(Message, tag="runs_request"):
    """Ask about a job's `baftd run` on `nodes`, or on all live nodes, and give each `request`. Reply: `RunsReply`."""

    job: Job
    nodes: list[Name] = []
    request: Request | None = None


class TrainerState(Struct, kw_only=True):
    """The newest of a job's ranks that are training on a node."""

    epoch: Count = 0
    """Their fencing epoch, or 0 if there are none."""
    has_run: bool = False
    """Whether the node has a `baftd run` for them."""
    is_watched: bool = False
    """Whether that would notice a rollback, and that the next attempt has resumed."""


class RunState(Struct):
    """The latest run of a job. A node has no `account` of a run with a roster."""

    is_running: bool
    account: Account | None
    pending: Request | None
    trainers: TrainerState = field(default_factory=TrainerState)


class RunsReply(Message, tag="runs_reply"):
    """The nodes that have a run or ranks, and why others have not answered."""

    runs: dict[Name, RunState] = {}
    errors: dict[Name, Text] = {}
