"""Messages with which a trainer asks for the shards of other ranks, once it knows that it needs them."""

from __future__ import annotations

from baftd.wire.messages.answers import RankShard
from baftd.wire.messages.common import Message, Rank, WireToken


class ListShards(Message, tag="list_shards"):
    """Make the shards of all saving ranks available on this node, and list them from rank `start` on.

    Send it only if `ResumePlan.lists_shards`. Reply: `ResumeProgress` (several), then `ShardList` or `ErrorReply`.
    """

    token: WireToken
    rank: Rank
    start: Rank = 0


class ShardList(Message, tag="shard_list"):
    """The shards of consecutive ranks: at least one, and as many as a message of moderate size holds."""

    shards: list[RankShard]
