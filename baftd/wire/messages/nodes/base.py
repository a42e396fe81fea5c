"""What all messages between daemons have in common."""

from __future__ import annotations

from typing import TypeAlias

from baftd.wire.messages.common import Count, Epoch, Message, Name, Text

WireCheckpoint: TypeAlias = tuple[Epoch, Count]
"""(epoch, step)"""


class NodeMessage(Message, kw_only=True):
    """Common part of all requests between daemons."""

    node: Name
    """The sending node."""
    to: Text = ""
    """The intended recipient, set by the control channel. It stops a node that took over an address from replying."""
    nonce: Count = 0
    """Set by the control channel, and the same when it resends the request."""
