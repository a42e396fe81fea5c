"""The simulated physical state: each node's slots and disk, and the shared durable directory.

Data is modeled by values that identify their origin. A rank's state at a step is (lineage, rank), where `lineage`
hashes every (fencing epoch, attempt ID, step) that led to it, so the same step number on two branches never has equal
data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.slots import SlotHeaderInfo
from baftd.checkpoint.redundancy.parity import ParityBlock
from baftd.storage.base.interface import DurableCheckpoint

__all__ = [
    "DURABLE_KEEP",
    "FREE_HEADER",
    "Bytes",
    "Content",
    "DurableDirectory",
    "Machine",
    "PeerReplica",
    "StoredParity",
    "digest",
    "grow",
    "shorten",
]

Content = tuple[int, int]
"""(lineage, rank) of a complete state; (-1, n) is garbage."""

DURABLE_KEEP = 2
FREE_HEADER = SlotHeaderInfo(SlotState.FREE, 0)


def digest(content: Content) -> bytes:
    """Stands for xxh3-128 of the bytes."""
    return b"%d.%d" % content


def grow(lineage: int, token: FencingToken, step: int) -> int:
    """Return the lineage hash after one more step under `token`."""
    return hash((lineage, token.epoch, int(token.incarnation, 16), step)) & (1 << 62) - 1


def shorten(token: FencingToken | None) -> str:
    """`e3` for the trace."""
    return "none" if token is None else f"e{token.epoch}"


@dataclass
class Bytes:
    """A slot file: header and serialized shard."""

    header: SlotHeaderInfo = FREE_HEADER
    content: Content = (-1, 0)
    backed: bool = True
    nbytes: int = 0
    tree: bytes = b""
    """The layout that fits. Like the size, it matters only where memory is finite."""


@dataclass(frozen=True)
class PeerReplica:
    """A replica of another node's shard. If `is_partial`, it omits data that is in the holder's own slots."""

    shard: ShardMetadata
    content: Content
    is_partial: bool


@dataclass(frozen=True, eq=False)
class StoredParity:
    """Parity of other nodes' shards."""

    metadata: ParityBlock
    xor_bytes: bytes


@dataclass
class Machine:
    """A node's hardware. A crash erases its memory but not its disk."""

    name: str
    up: bool = True
    incarnation: str = ""
    slots: dict[tuple[int, int], Bytes] = field(default_factory=dict)
    journal: list[Record] = field(default_factory=list)
    manifest: list[Record] = field(default_factory=list)
    copies: dict[tuple[int, int], PeerReplica] = field(default_factory=dict)
    """(rank, buffer) -> the fully received peer replica in it."""
    parity: dict[int, StoredParity] = field(default_factory=dict)
    """Buffer -> the complete parity in it."""
    created: int = 0

    def new_slot(self, rank: int, file: Bytes) -> int:
        """Add a slot file under an index that was never used, and return the index."""
        self.created += 1
        self.slots[rank, self.created] = file
        return self.created

    def forget(self) -> None:
        """Erase everything in memory."""
        self.slots.clear()
        self.copies.clear()
        self.parity.clear()
        self.journal.clear()

    def holds(self, token: FencingToken, step: int) -> bool:
        """Return whether a slot of this node has a complete shard of the step."""
        return any(
            held.header.shard is not None
            and held.header.state >= SlotState.SEALED
            and (held.header.shard.token, held.header.shard.step) == (token, step)
            for held in self.slots.values()
        )

    def sealed(self, rank: int, token: FencingToken, step: int) -> Content | None:
        """Return the content of the rank's sealed slot for this step, or None."""
        return next(
            (
                held.content
                for (owner, _), held in self.slots.items()
                if owner == rank
                and held.header.shard is not None
                and held.header.state >= SlotState.SEALED
                and (held.header.shard.token, held.header.shard.step) == (token, step)
            ),
            None,
        )

    def keeps(self, rank: int, content: Content) -> bool:
        """Return whether this node holds a usable peer replica of this content."""
        return any(
            copy.content == content and (not copy.is_partial or self.holds(copy.shard.token, copy.shard.step))
            for (owner, _), copy in self.copies.items()
            if owner == rank
        )

    def read_copy(self, rank: int, place: int, shard: ShardMetadata) -> Content | None:
        """Return the replica's content, or None if it is gone or depends on a slot that is gone."""
        copy = self.copies.get((rank, place)) if self.up else None
        if copy is None or (copy.shard.token, copy.shard.step) != (shard.token, shard.step):
            return None
        return copy.content if not copy.is_partial or self.holds(shard.token, shard.step) else None


@dataclass
class _Durable:
    token: FencingToken
    parent: CheckpointId | None
    world: int
    shards: dict[int, tuple[ShardMetadata, Content]] = field(default_factory=dict)
    complete: bool = False
    lineage: tuple[EpochMetadata, ...] = ()


class DurableDirectory:
    """Shared storage with a fence: shards by (checkpoint, rank), the manifest last."""

    def __init__(self) -> None:
        self.checkpoints: dict[CheckpointId, _Durable] = {}
        self.fence = 0
        self.changed = False

    def write(self, shard: ShardMetadata, content: Content, parent: CheckpointId | None, token: FencingToken) -> bool:
        """Store a shard; False for a token that is fenced."""
        if token.epoch < self.fence:
            return False
        self.fence = token.epoch
        entry = self.checkpoints.setdefault(shard.checkpoint, _Durable(shard.token, parent, shard.world))
        if entry.token != shard.token:
            return False
        entry.shards[shard.rank] = (shard, content)
        self.changed = True
        return True

    def commit(
        self, checkpoint: CheckpointId, token: FencingToken, world: int, lineage: tuple[EpochMetadata, ...]
    ) -> bool:
        """Write the manifest; False when it is fenced or a shard is missing."""
        entry = self.checkpoints.get(checkpoint)
        if entry is None or token.epoch < self.fence or len(entry.shards) != world:
            return False
        entry.complete, entry.lineage = True, lineage
        return True

    def inventory(self) -> ShardInventory:
        """List the complete checkpoints and their manifests' lineage, as the storage package does."""
        shards, epochs = [], {}
        for entry in self.checkpoints.values():
            if entry.complete:
                epochs.update({metadata.token.epoch: metadata for metadata in entry.lineage})
                shards += [StoredShard(shard, ShardAddress("durable", "", {})) for shard, _ in entry.shards.values()]
        highest = max((checkpoint.step for checkpoint in self.checkpoints), default=0)
        return ShardInventory("", "", tuple(shards), tuple(epochs.values()), highest)

    def retain(
        self,
        to_delete: Callable[..., list[CheckpointId]],
        pinned: Sequence[CheckpointId],
        history: History,
        **more: Any,
    ) -> list[CheckpointId]:
        """Apply the storage package's retention policy."""
        listed = [
            DurableCheckpoint("job", checkpoint, "complete" if entry.complete else "incomplete", "")
            for checkpoint, entry in self.checkpoints.items()
        ]
        gone = to_delete(
            listed,
            keep_last=DURABLE_KEEP,
            pinned=pinned,
            abandoned=history.is_abandoned,
            current_epoch=history.epoch,
            **more,
        )
        for checkpoint in gone:
            del self.checkpoints[checkpoint]
            self.changed = True
        return gone
