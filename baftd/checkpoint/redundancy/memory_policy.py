"""Decide what a node does when full copies exceed its memory. The daemon and `baftd plan` share these rules.

A node first deduplicates the tensors that several of its ranks hold. If the peak still does not fit, ranks get fewer
slots, and snapshots are skipped while a durable write or a replication holds one. There is a minimum number of slots.
With only that many, a job that replicates is *paced*: it takes its next snapshot when the last one has been replicated.
If the replicas do not fit beside that minimum either, the node refuses them, and its own ranks keep taking snapshots.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from baftd.checkpoint.redundancy.placement import parity_groups
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS

__all__ = ["MIN_SLOTS", "MemoryPolicy", "SlotCounts", "SlotRule", "slot_counts"]

MIN_SLOTS = 2
"""The slots that a rank cannot do without: one for the newest committed snapshot and one to fill."""
MIN_SAVING = 0.05
"""The smallest share of the memory that deduplication must save, unless the job would not fit at all without it."""
SMALL_POOL_BYTES = 64 << 20
"""If all slot files of a rank together are no larger than this, all of them keep their memory."""


class SlotRule(Enum):
    """How many slots the ranks of a node get when they register."""

    USUAL = auto()
    PACED = auto()
    """Two, because the expected replicas need the rest of the memory."""
    CAPPED = auto()
    """Two at first. The expected replicas do not fit, but the real ones are smaller if nodes hold the same tensors.
    Further slots get the memory that the real ones leave.
    """


class SlotCounts(NamedTuple):
    """The slots of one rank that occupy memory.

    Attributes:
        minimum: The number that the rank does not give up for replicas or parity.
        steady: The newest commit, the slot being filled and, in a cluster, the newest replicated step.
        peak: In addition, the steps that are being replicated and written to the durable tier.
    """

    minimum: int
    steady: int
    peak: int


def slot_counts(
    mode: str, *, nodes: int, durable: bool, configured: int | None = None, slot_bytes: int = 0, device: bool = False
) -> SlotCounts:
    """Return the slot counts of a job on `nodes` nodes. A `configured` number is always allocated.

    Args:
        mode: The `redundancy` setting.
        slot_bytes: The size of a slot, or 0 if it is large.
        device: The state is on an accelerator, whose rank gets at most one extra slot and then keeps it.
    """
    if configured is not None:
        return SlotCounts(configured, configured, configured)
    unpaced = 3 if nodes > 1 and mode != "none" else MIN_SLOTS
    # A restore could not evict enough parity to fetch other ranks.
    minimum = unpaced if mode == "parity" else MIN_SLOTS
    files = 5 if nodes > 1 and mode in ("auto", "peer", "parity") else 4 if nodes > 1 or durable else 3
    if 0 < files * slot_bytes <= SMALL_POOL_BYTES:
        return SlotCounts(minimum, files, files)
    if device:
        return SlotCounts(minimum, unpaced + 1, unpaced + 1)
    if nodes > 1:
        return SlotCounts(minimum, 3, min(files, 4 + durable))
    return SlotCounts(minimum, 2, 2 + durable)


@dataclass(frozen=True)
class MemoryPolicy:
    """Estimates a node's memory from its own shards, assuming that other nodes are similar.

    In the methods, `shards` is the size of one slot of each local rank together, and `unique` is the part of it that is
    not replicated among those ranks. Tensors that are replicated within a node are assumed to be data-parallel, so that
    the node's replica holders already have them.

    Attributes:
        mode: The `redundancy` setting.
        group: The maximum size of a parity group.
    """

    slots: SlotCounts
    mode: str
    nodes: int
    copies: int = 1
    group: int = 4

    def replica_bytes(self, shards: int, unique: int) -> int:
        """Return the expected size of the buffers for other nodes' replicas or parity."""
        if self.nodes < 2 or self.mode == "none":
            return 0
        if self.mode == "parity":
            smallest = min(map(len, parity_groups([str(node) for node in range(self.nodes)], self.group)))
            return NUM_BUFFERS * shards // (smallest - 1)
        return NUM_BUFFERS * min(self.copies, self.nodes - 1) * (shards if self.mode == "peer" else unique)

    def peak_bytes(self, shards: int, unique: int) -> int:
        """Return the memory with which no snapshot waits for a slot, and replicas fit even if nodes share nothing."""
        return max(self.slots.peak * shards + self.replica_bytes(shards, unique), self._safe_minimum(shards))

    def slots_within(self, available: int, shards: int, unique: int) -> int:
        """Return how many slots per rank fit into `available` bytes, up to the peak count."""
        return max(0, min(self.slots.peak, (available - self.replica_bytes(shards, unique)) // max(1, shards)))

    def is_paced(self, available: int, shards: int, unique: int) -> bool:
        """Return whether the replicas fit beside two slots per rank, but not beside three."""
        return self.slots_within(available, shards, unique) == self.slots.minimum < self.unpaced_slots

    def slot_rule(self, available: int, shards: int, unique: int, *, can_wait: bool = True) -> SlotRule:
        """Return the rule for a node in a cluster. Unless its ranks `can_wait` for a third slot, that comes first."""
        if self.mode == "none" or self.slots.minimum == self.slots.peak:
            return SlotRule.USUAL
        if self.is_paced(available, shards, unique):
            return SlotRule.PACED
        if available < self.slots.steady * shards:
            return SlotRule.CAPPED
        are_replicas_in_doubt = self.slots_within(available, shards, unique) < self.slots.minimum < self.unpaced_slots
        return SlotRule.CAPPED if are_replicas_in_doubt and can_wait else SlotRule.USUAL

    @property
    def unpaced_slots(self) -> int:
        """The fewest slots per rank with which snapshots continue while the last one awaits its replication."""
        replicates = self.nodes > 1 and self.mode not in ("none", "parity")
        return min(self.slots.minimum + replicates, self.slots.peak)

    def should_deduplicate(self, available: int, shards: int, unique: int, deduplicated: int) -> bool:
        """Return whether to deduplicate, which reduces `shards` to `deduplicated` bytes."""
        if self.peak_bytes(shards, unique) <= available or deduplicated >= shards:
            return False
        return deduplicated <= (1 - MIN_SAVING) * shards or self._safe_minimum(shards) > available

    def _safe_minimum(self, shards: int) -> int:
        return self.unpaced_slots * shards + self.replica_bytes(shards, shards)
