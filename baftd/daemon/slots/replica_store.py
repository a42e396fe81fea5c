"""The replicas of other nodes' shards that this node stores for one job: lookup, buffer allocation and cleanup.

A replica stores only the chunks that no local slot has at the same step, so it depends on those slots. They are
retained while the step is being replicated or is the newest replicated one (`SlotTable.reason`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import Held, ShardFacts, Source
from baftd.checkpoint.node.machine import NodeJob
from baftd.checkpoint.redundancy.replica_buffers import LIGHT_PLACES, PLACES, are_left, place_for
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import Degraded
from baftd.memory.arena import JobArena
from baftd.memory.copy_files import Copy, CopyFiles
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.part import Part

__all__ = ["LIGHT", "ChunkPlace", "KeptCopies", "OwnShard", "digests_of"]

LIGHT = 8 << 20
"""Maximum bytes per shard in an auxiliary-state replica, which costs a few milliseconds of CPU."""
SAMPLED = 64
"""Number of chunk digests that nodes exchange to find out which of them hold the same tensors."""


def digests_of(shard: ShardFacts) -> Iterator[bytes]:
    """Iterate over a shard's chunk digests in order."""
    return (shard.digests[at : at + DIGEST_BYTES] for at in range(0, len(shard.digests), DIGEST_BYTES))


@dataclass(frozen=True)
class OwnShard:
    """A verified shard in a slot of this node."""

    shard: ShardFacts
    slot: int


@dataclass(frozen=True)
class ChunkPlace:
    """The location of a chunk in a slot. `offset` is relative to the start of the serialized shard."""

    rank: int
    slot: int
    offset: int


class KeptCopies:
    """Stores one job's peer replicas. Use on the event loop, except for `chunks`, `sample` and `parts`, which block."""

    def __init__(self, core: NodeJob, arena: JobArena, slots: SlotFiles) -> None:
        self.files = CopyFiles(arena)
        self._core = core
        self._slots = slots
        self._copies: dict[tuple[int, int], Copy] = {(c.shard.rank, c.place): c for c in self.files.load()}
        self._filling: set[tuple[int, int]] = set()
        self._lent: Counter[tuple[int, int]] = Counter()
        self._known: tuple[frozenset[bytes], frozenset[bytes]] = (frozenset(), frozenset())
        """The root digests of the shards last examined, and the digests of all their chunks."""

    def __iter__(self) -> Iterator[Copy]:
        """Iterate over the complete replicas, those whose local slots still exist."""
        return (copy for copy in self._copies.values() if self._is_whole(copy))

    def _is_whole(self, copy: Copy) -> bool:
        return all(self._core.holding(rank, copy.shard.checkpoint) is not None for rank in copy.rests_on)

    @property
    def nbytes(self) -> int:
        """Return the bytes that the replicas occupy, excluding chunks shared with local slots."""
        return sum(sum(copy.lengths[first:end]) for copy in self for first, end in copy.kept)

    def find(self, rank: int, checkpoint: CheckpointId, root: bytes, *, light: bool = True) -> Copy | None:
        """Return the replica of the shard with digest `root`. With `aux`, an auxiliary-state replica also matches."""
        for copy in self:
            shard = copy.shard
            same = (shard.rank, shard.checkpoint, shard.root_digest) == (rank, checkpoint, root)
            if same and (light or copy.place not in LIGHT_PLACES):
                return copy
        return None

    def inventory(self, node: str) -> tuple[Held, ...]:
        """Return all complete replicas as restore sources."""
        return tuple(
            Held(copy.shard, Source("peer", node, {"copy": copy.place}))
            for copy in sorted(self, key=lambda one: (one.shard.rank, one.place))
        )

    # ------------------------------------------------------------------ receiving

    def begin(self, shard: ShardFacts, *, light: bool = False) -> tuple[int, Copy | None]:
        """Reserve a buffer for the next replica of this rank (see `place_for`), invalidating its contents.

        Return the buffer's index, and the replica that it held if that has no readers. `aux` selects the
        auxiliary-state buffers. Raises `Degraded` if no buffer is available.
        """
        rank, machine = shard.rank, self._core
        buffers = LIGHT_PLACES if light else range(PLACES)
        held = {index: found for index, found in self._held(rank).items() if index in buffers}
        busy = [index for index in self._busy(rank) if index in buffers]
        index = place_for(held, busy, None if light else machine.newest_copied, machine.history, buffers)
        if index is None:
            raise Degraded(f"another replica of rank {rank} is still being received.")
        self._filling.add((rank, index))
        old = self._copies.pop((rank, index), None)
        return index, old if not self._lent[rank, index] else None

    def end(self, rank: int, place: int, copy: Copy | None) -> None:
        """End the reservation. `copy` is the finished replica, or None if the transfer failed."""
        self._filling.discard((rank, place))
        if copy is not None:
            self._copies[rank, place] = copy
        else:
            self.files.remove(rank, place)

    def look(self) -> None:
        """Free replicas of ranks that now replicate to other nodes, and auxiliary-state replicas whose tensors are
        gone.
        """
        view = self._core.last_view
        for (_, index), copy in list(self._copies.items()):
            if index in LIGHT_PLACES and not self._is_whole(copy):
                self.drop(copy)
        for rank in {rank for rank, _ in self._copies}:
            if view is None or self._busy(rank) or not are_left(self._held(rank).values(), view.peer):
                continue
            for index in (*range(PLACES), *LIGHT_PLACES):
                self._copies.pop((rank, index), None)
                self.files.remove(rank, index)

    def drop(self, copy: Copy) -> bool:
        """Remove a corrupt replica. Return False if it has already been replaced."""
        rank, index = copy.shard.rank, copy.place
        if self._copies.get((rank, index)) is not copy:
            return False
        del self._copies[rank, index]
        self.files.remove(rank, index)
        return True

    def _held(self, rank: int) -> dict[int, CheckpointId]:
        """Return buffer index -> checkpoint for a rank's replicas."""
        return {index: copy.shard.checkpoint for (owner, index), copy in self._copies.items() if owner == rank}

    def _busy(self, rank: int) -> list[int]:
        return [index for owner, index in self._filling if owner == rank]

    # ------------------------------------------------------------------ chunks in local slots

    def own(self, checkpoint: CheckpointId) -> list[OwnShard]:
        """Return the verified shards of a checkpoint in this node's slots."""
        held = [self._core.holding(rank, checkpoint) for rank in self._core.tables]
        return [OwnShard(slot.shard, slot.index) for slot in held if slot is not None and slot.shard is not None]

    def alike(self, checkpoint: CheckpointId, chunks: Sequence[bytes]) -> int:
        """Count the digests in `chunks` that occur in local slots of `checkpoint`.

        The result is cached, because every node asks for every replicated step.
        """
        shards = [one.shard for one in self.own(checkpoint)]
        roots = frozenset(shard.root_digest for shard in shards)
        if self._known[0] != roots:
            self._known = roots, frozenset(digest for shard in shards for digest in digests_of(shard))
        return sum(digest in self._known[1] for digest in chunks)

    def chunks(self, own: Sequence[OwnShard], *, tensors: bool = False) -> dict[tuple[bytes, int], ChunkPlace]:
        """Map (digest, length) to the location of each chunk of these shards, or of their tensors only.

        Raises `FormatError`, `OSError`.
        """
        found: dict[tuple[bytes, int], ChunkPlace] = {}
        for one in own:
            shard = one.shard
            layout = self._slots.layout_of(shard.rank, one.slot, shard.tree_digest)
            for number, chunk in enumerate(layout.chunks(shard.small_length)):
                if tensors and not layout.header_chunks <= number < layout.small_first_chunk:
                    continue
                digest = shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]
                found[digest, chunk.length] = ChunkPlace(shard.rank, one.slot, chunk.offset)
        return found

    def sample(self, own: Sequence[OwnShard]) -> list[bytes]:
        """Return an evenly spaced sample of the digests of the largest tensor chunks in these shards.

        Other nodes use it to estimate how much of the data they already hold. Blocks. Raises `FormatError`, `OSError`.
        """
        chunks = list(self.chunks(own, tensors=True))
        largest = max((length for _, length in chunks), default=0)
        large = [digest for digest, length in chunks if 2 * length >= largest]
        return large[:: -(-len(large) // SAMPLED) or 1]

    # ------------------------------------------------------------------ sending

    def lend(self, copy: Copy) -> None:
        """Record that the replica's file is being read."""
        self._lent[copy.shard.rank, copy.place] += 1

    def returned(self, copy: Copy) -> None:
        """Record that a read has ended."""
        self._lent[copy.shard.rank, copy.place] -= 1

    def parts(self, copy: Copy, fd: int, known: Mapping[tuple[bytes, int], ChunkPlace]) -> list[Part]:
        """Return the byte ranges, in the replica's file `fd` and in local slots, that make up its serialized shard.

        Raises `Degraded` if a chunk is no longer available.
        """
        kept = {number for first, end in copy.kept for number in range(first, end)}
        parts: list[Part] = []
        for number, (offset, length) in enumerate(zip(accumulate(copy.lengths, initial=0), copy.lengths, strict=False)):
            if number in kept:
                part = Part(fd, offset, length)
            else:
                location = known.get((copy.shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)], length))
                if location is None:
                    raise Degraded(
                        f"the replica of rank {copy.shard.rank}, step {copy.shard.step}, depends on slots that no "
                        "longer exist."
                    )
                part = Part(self._slots.get(location.rank, location.slot).fd, IMAGE_OFFSET + location.offset, length)
            last = parts[-1] if parts else None
            if last is not None and last.fd == part.fd and last.offset + last.length == part.offset:
                parts[-1] = replace(last, length=last.length + length)
            else:
                parts.append(part)
        return parts
