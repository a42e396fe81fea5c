"""Decide whether a node stores replicas beyond its balanced share. This module does no I/O.

Allocation alone cannot decide that. The first of two buffers may fit where the second does not, and an optional replica
could take the memory of one that has nowhere else to go, without which no step is replicated at all.
"""

from __future__ import annotations

from enum import IntEnum
from math import inf
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId

RETRY_SECONDS = 120.0
"""Seconds after which a node whose replicas stayed in its domain tries to leave it again."""
MAX_PAUSE_SECONDS = 3600.0


class Priority(IntEnum):
    """What the receiver is to the sender. The values are sent, and a lower one has the first claim on memory."""

    BALANCED = 0
    DISTANT = 1
    SUBSTITUTE = 2
    """It is asked because the holder in another domain has failed or refused."""


class _Claim(NamedTuple):
    nbytes: int
    priority: int
    checkpoint: CheckpointId
    refused_at: float = -inf


class ReplicaBudget:
    """The bytes per step that other nodes want to store on this one, in one attempt. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._claims: dict[str, _Claim] = {}
        self._pause = RETRY_SECONDS / 2
        self.paused_until = -inf
        """Optional replicas are refused until then."""

    def claim(self, node: str, nbytes: int, priority: int, checkpoint: CheckpointId) -> None:
        """Record what `node` wants to store from `checkpoint` on."""
        self._claims[node] = _Claim(nbytes, priority, checkpoint)

    def demand(self, priority: int, replicated: CheckpointId | None, now: float) -> int:
        """Return the bytes that must fit for a claim of `priority` to be granted.

        A refused claim counts until its node has tried again. Otherwise, nodes that do not fit together would take
        turns, and their domain would not be covered either.
        """
        return sum(
            claim.nbytes
            for claim in self._claims.values()
            if claim.priority <= priority
            and (replicated is None or claim.checkpoint >= replicated or now < claim.refused_at + 3 * RETRY_SECONDS)
        )

    @property
    def has_claims(self) -> bool:
        """True if any node has asked for replicas."""
        return bool(self._claims)

    def required(self, since: CheckpointId | None, *, without: str = "") -> int:
        """Return the bytes of the claims that are not optional, from step `since` on and `without` one node's."""
        return sum(
            claim.nbytes
            for node, claim in self._claims.items()
            if node != without and claim.priority == Priority.BALANCED and (since is None or claim.checkpoint >= since)
        )

    def refuse(self, node: str, now: float) -> None:
        """Record that the claim of `node` does not fit."""
        self._claims[node] = self._claims[node]._replace(refused_at=now)

    def granted(self, replicated: CheckpointId | None) -> int:
        """Return the bytes of all granted claims, or 0 if none of them is optional."""
        claims = [
            claim
            for claim in self._claims.values()
            if claim.refused_at == -inf and (replicated is None or claim.checkpoint >= replicated)
        ]
        return sum(claim.nbytes for claim in claims) if any(claim.priority for claim in claims) else 0

    def on_allocation_failed(self, now: float) -> None:
        """Pause, for longer each time, because the estimates were too low."""
        if now >= self.paused_until:
            self._pause = min(2 * self._pause, MAX_PAUSE_SECONDS)
            self.paused_until = now + self._pause
