"""Messages with which a trainer reads shards that its node holds only in part."""

from __future__ import annotations

from baftd.wire.messages.common import Count, Message, Rank, WireToken

__all__ = ["FetchChunks"]


class FetchChunks(Message, tag="fetch_chunks"):
    """Fetch and verify chunks of the partial shards in `ResumePlan.shards`, and keep them until the load ends.

    Reply: `ResumeProgress` (several), then `Ack` once all of them can be read, or `ErrorReply`.
    """

    token: WireToken
    rank: Rank
    chunks: list[tuple[Rank, list[Count]]]
    """(saving rank, chunk indices) for each shard."""
