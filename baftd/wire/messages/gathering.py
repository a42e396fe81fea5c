"""The questions that one daemon puts to all nodes on behalf of the others, and its summaries of the answers."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from baftd.supervision.model.incident import Evidence, Finding, Inquiry
from baftd.wire.messages.common import Count, Name, Rank, WireToken
from baftd.wire.messages.operator import RankProgress


class RanksQuery(Struct, frozen=True, tag="ranks"):
    """Ask where the ranks of an attempt are. Answer: `RanksSummary`."""

    token: WireToken
    timeout: float
    """Seconds for a node to answer. The live nodes of a large job get longer."""
    world: Count = 0
    """The number of ranks, if the missing ones are wanted."""
    suspects: tuple[Name, ...] = ()
    """Nodes to ask although their leases have expired."""


class RanksSummary(Struct, frozen=True, tag="ranks"):
    """What decides whether an attempt has hung or lost a node."""

    notable: list[RankProgress]
    """Rank 0, and on up to two nodes the waiting rank that was heard last. One of those is not the asking node."""
    missing: list[Rank]
    unreachable: list[Name]
    """The suspects that have not answered at all."""


class EvidenceQuery(Struct, frozen=True, tag="evidence"):
    """Ask for a diagnosis from all nodes' evidence about an epoch. Answer: `EvidenceSummary`."""

    epoch: Count
    evidence: Evidence
    """That of the asking node."""
    inquiry: Inquiry


class EvidenceSummary(Struct, frozen=True, tag="evidence"):
    """The diagnosis."""

    finding: Finding


Query: TypeAlias = RanksQuery | EvidenceQuery
Summary: TypeAlias = RanksSummary | EvidenceSummary
