"""Coordination while Redis is unavailable. See `baftd.daemon.interim`."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from baftd.wire.messages.common import Count, Job, Message, Name, Rank, Text, WireToken
from baftd.wire.messages.nodes.base import NodeMessage

InterimItem = Annotated[bytes, Meta(max_length=4 << 20)]
"""An item of `baftd.daemon.interim.codec`."""


class InterimProbe(NodeMessage, tag="interim_probe"):
    """Ask which ranks of an attempt a node has, because Redis is unavailable. Reply: `InterimProbeReply`."""

    job: Job
    token: WireToken
    sender: InterimItem
    """The sender's `NodeInfo`."""
    wanted: bool = False
    """If the receiver has rank 0, it must invite the sender to an interim coordinator before it replies."""


class InterimProbeReply(Message, tag="interim_probe_reply"):
    """Reply to `InterimProbe`."""

    ranks: list[Rank] = []
    view: InterimItem = b""
    """The node's last `JobView`, if it has one."""
    problem: Text = ""
    """Why no interim coordinator could be started."""


class InterimInvitation(NodeMessage, tag="interim_invitation"):
    """Ask a node to send an attempt's reports to the sender instead of Redis. Reply: `Ack`."""

    job: Job
    token: WireToken
    view: InterimItem
    cursor: Count = 0
    """The number of the last event that the receiver has confirmed."""
    members: list[Name] = []
    nodes: list[InterimItem] = []
    """The `NodeInfo` of members that the receiver may be unable to look up."""


class InterimCall(NodeMessage, tag="interim_call"):
    """Submit calls to the interim coordinator `store`, and fetch its events after `cursor`. Reply: `InterimReply`."""

    job: Job
    store: Name
    cursor: Count = 0
    has_redis: bool = False
    """The sender could use Redis again."""
    wait: bool = False
    """Delay the reply for a while if there is no event."""
    calls: list[InterimItem] = []


class InterimReply(Message, tag="interim_reply"):
    """Reply to `InterimCall`."""

    answers: list[InterimItem] = []
    events: list[tuple[Count, bytes]] = []
    """Numbered events, in order."""
    cursor: Count = 0
    """The number of the newest event, which may be for another node."""
    lost: list[Name] = []
    """The members whose lease has expired."""
    ended: bool = False
    """The coordinator has stopped, and has not applied the calls. These are its last events."""
