"""The messages with which an operator reaches the `baftd run` processes of a job that has no roster."""

from __future__ import annotations

from msgspec import Struct

from baftd.checkpoint.model._account import Account
from baftd.checkpoint.model._incident import Request
from baftd.wire.messages.common import Job, Message, Name, Text


class RunsRequest(Message, tag="runs_request"):
    """Ask about a job's `baftd run` on `nodes`, or on all live nodes, and give each `request`. Reply: `RunsReply`."""

    job: Job
    nodes: list[Name] = []
    request: Request | None = None


class RunState(Struct):
    """The latest run of a job. A node has no `account` of a run with a roster."""

    is_running: bool
    account: Account | None
    pending: Request | None


class RunsReply(Message, tag="runs_reply"):
    """The nodes that know of a run, those whose daemon is too old to tell, and why others have not answered."""

    runs: dict[Name, RunState] = {}
    outdated: list[Name] = []
    errors: dict[Name, Text] = {}
