"""The messages with which all ranks of a job that cannot be saved stop at the same step."""

from __future__ import annotations

from baftd.wire.messages.common import Count, Message, Rank, Text


class StopNotice(Message, tag="stop_notice"):
    """A rank has found that its new job cannot be saved. See `baft_client.policy`.

    That rank sends it, and gets an `Ack` once the daemons have passed it on to the attempt's other ranks.
    """

    rank: Rank
    boundary: Count
    """The step boundary of this launch at which every rank stops."""
    reason: Text
