"""The query with which a trainer that waits for a slot tells slow work from work that has stalled."""

from __future__ import annotations

from baftd.wire.messages.common import Message


class IdleRequest(Message, tag="idle"):
    """Ask how long the trainer's job has moved no data on any node. Reply: `IdleReply`."""

    limit: float
    """The trainer's timeout in seconds."""


class IdleReply(Message, tag="idle_reply"):
    """Reply to `IdleRequest`."""

    seconds: float
    """At most the request's `limit`."""
