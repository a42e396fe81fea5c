"""Offers of shard data, which then travels over a bulk connection (`baftd.peers`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from baftd.checkpoint.serialization.shard import CHUNK
from baftd.wire.messages.common import Count, Digest, Epoch, Job, Message, Name, Rank, Text, Tier
from baftd.wire.messages.nodes.base import NodeMessage

ChunkLength = Annotated[int, Meta(ge=1, le=CHUNK)]


Certificate = Annotated[bytes, Meta(max_length=4096)]


class PatchRequest(Struct, frozen=True):
    """Asks for the blocks of `chunks` that differ from the same rank's shard of an earlier checkpoint."""

    base: tuple[Epoch, Count]
    chunks: list[Count]


class FetchRequest(NodeMessage, tag="fetch_request"):
    """Hold a verified shard and return how to fetch it. Reply: `FetchOffer`, with a new ticket each time."""

    job: Job
    rank: Rank
    epoch: Epoch
    step: Count
    root: Digest
    """Root digest of the requested shard."""
    yields: bool = False
    """This is a background transfer that yields to training."""
    certificate: Certificate = b""
    """The fetcher's TLS certificate. Empty for an unencrypted transfer."""
    patches: PatchRequest | None = None
    """Offer patches instead of the shard."""
    tier: Tier = "memory"
    """The nearest tier to send from."""


class FetchOffer(Message, tag="fetch_offer"):
    """Reply to `FetchRequest`. The slot is held until it is fetched, or the fetcher is idle or too slow."""

    address: Name
    """The host:port to fetch from."""
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]
    lengths: list[ChunkLength]
    """Lengths of the shard's chunks, in order."""
    digests: bytes
    """Digests of those chunks, 16 bytes each."""
    certificate: Certificate = b""
    """The sender's TLS certificate. Empty for an unencrypted transfer."""
    examined: Count = 0
    """How many chunks of a `PatchRequest` this offer answers, or 0 if it offers the shard."""
    patched: list[Count] = []
    """Those of them that have a patch. `lengths` and `digests` then describe the patches."""


class RebuildRequest(NodeMessage, tag="rebuild"):
    """Rebuild as much of a lost shard as the receiver's parity allows, starting at `chunk`.

    The reply is `ReplicateReply` while the work is in progress, and the request is repeated until it is a
    `RebuildOffer`.
    """

    job: Job
    rank: Rank
    epoch: Epoch
    step: Count
    root: Digest
    """Root digest of the lost shard."""
    group: list[Name]
    """The parity group."""
    start: Epoch
    """Epoch of the attempt that produced the parity."""
    others: list[tuple[Rank, Name]] = []
    """Locations of the other shards that the parity covers, as (rank, node)."""
    chunk: Count = 0
    """Index of the first chunk that is still needed."""
    certificate: Certificate = b""
    """As in `FetchRequest`."""


class RebuildOffer(Message, tag="portion"):
    """Reply to `RebuildRequest`: a run of consecutive rebuilt chunks, held like those of a `FetchOffer`."""

    address: Text
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]
    chunk: Count
    """Index of the first chunk."""
    start: Count
    """Offset of that chunk in the shard."""
    lengths: list[ChunkLength]
    """Lengths of the chunks. Empty if this node's parity does not cover the shard."""
    digests: bytes
    more: bool = False
    """More chunks follow this run."""
    certificate: Certificate = b""
    """As in `FetchOffer`."""
