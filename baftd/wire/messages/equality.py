"""The messages with which replicas are compared."""

from __future__ import annotations

from msgspec import Struct

from baftd.errors import TryAgain
from baftd.wire.messages.common import Count, Message, Name, Rank, Text, WireToken


class DigestsNeeded(TryAgain):
    """The daemon answers a `Declare` with this to ask for it again, with `DeclaredFingerprints.digests`."""

    code = "digests_needed"


class DeclaredFingerprints(Struct, frozen=True):
    """What a registration says for comparing replicas. See `baftd.checkpoint.serialization.fingerprints`."""

    framework: Text = ""
    """As in `Hello`. It selects the advice about a difference."""
    step: Count = 0
    ids: bytes = b""
    digests: bytes | None = None
    """The digests of its optimizer state at `step`, once the daemon has asked for them."""


class Comparison(Message, tag="comparison"):
    """All bytes of a plan's replicas were compared. Later snapshots may take samples, unless `all_bytes` is set."""

    token: WireToken
    plan: bytes
    all_bytes: bool


class PerRankState(Message, tag="per_rank_state"):
    """The notice that optimizer state is saved per rank, which rank 0 logs."""

    token: WireToken
    message: Text


class DigestQuery(Struct, frozen=True):
    """Ask another daemon for the digests of a recent step."""

    token: WireToken
    step: Count
    rank: Rank | None = None


class DigestReport(Struct, frozen=True):
    """The answer to a `DigestQuery`."""

    groups: list[tuple[Rank, bytes, bytes]] = []
    """The `ShardMetadata.replicas` of the node's ranks."""
    tensors: dict[bytes, tuple[Name, bytes]] = {}
    """The name and digest of each stable range of `DigestQuery.rank`, by tensor ID."""
    per_rank: list[Text] = []
    """The optimizer state that differs among the node's own ranks."""
