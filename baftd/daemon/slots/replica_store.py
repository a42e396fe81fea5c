"""Copies of other nodes' shards that this node keeps, for one job: which there are, where the next one goes, when they
go.

A copy holds only those chunks that no slot of this node has at the same step. So it rests on those slots, which are
kept for as long as the step is the newest with copies, or is being copied (`SlotTable.reason`).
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
"""Bytes of a shard, at most, that a light copy takes: some milliseconds of a core. See `commit_copies`."""
SAMPLED = 64
"""Chunks by which nodes find out who holds the same tensors."""


def digests_of(shard: ShardFacts) -> Iterator[bytes]:
    """Of its chunks, in order."""
    return (shard.digests[at : at + DIGEST_BYTES] for at in range(0, len(shard.digests), DIGEST_BYTES))


@dataclass(frozen=True)
class OwnShard:
    """A verified shard in a slot of this node."""

    shard: ShardFacts
    slot: int


@dataclass(frozen=True)
class ChunkPlace:
    """Where a chunk lies in a slot: `offset` from the image's first byte."""

    rank: int
    slot: int
    offset: int


class KeptCopies:
    """Belongs to the event loop, but for `chunks`, `sample` and `parts`, which may block."""

    def __init__(self, core: NodeJob, arena: JobArena, slots: SlotFiles) -> None:
        self.files = CopyFiles(arena)
        self._core = core
        self._slots = slots
        self._copies: dict[tuple[int, int], Copy] = {(c.shard.rank, c.place): c for c in self.files.load()}
        self._filling: set[tuple[int, int]] = set()
        self._lent: Counter[tuple[int, int]] = Counter()
        self._known: tuple[frozenset[bytes], frozenset[bytes]] = (frozenset(), frozenset())
        """Of some shards: their own digests, and those of all their chunks."""

    def __iter__(self) -> Iterator[Copy]:
        """Those that are whole: the slots that they rest on are there."""
        return (copy for copy in self._copies.values() if self._is_whole(copy))

    def _is_whole(self, copy: Copy) -> bool:
        return all(self._core.holding(rank, copy.shard.checkpoint) is not None for rank in copy.rests_on)

    @property
    def nbytes(self) -> int:
        """Bytes of memory that they take: chunks that slots hold too are not counted."""
        return sum(sum(copy.lengths[first:end]) for copy in self for first, end in copy.kept)

    def find(self, rank: int, checkpoint: CheckpointId, root: bytes, *, light: bool = True) -> Copy | None:
        """The copy of that very shard. light: one of its small state alone will do, beside the tensors here."""
        for copy in self:
            shard = copy.shard
            same = (shard.rank, shard.checkpoint, shard.root_digest) == (rank, checkpoint, root)
            if same and (light or copy.place not in LIGHT_PLACES):
                return copy
        return None

    def inventory(self, node: str) -> tuple[Held, ...]:
        """All copies that are whole, as sources for a restore."""
        return tuple(
            Held(copy.shard, Source("peer", node, {"copy": copy.place}))
            for copy in sorted(self, key=lambda one: (one.shard.rank, one.place))
        )

    # ------------------------------------------------------------------ taking one in

    def begin(self, shard: ShardFacts, *, light: bool = False) -> tuple[int, Copy | None]:
        """The place where the next copy of this rank goes: see `place_for`. What lay there counts for nothing any more;
        it is returned if nobody reads it. light: of its small state. Raises `Degraded` while there is no place."""
        rank, core = shard.rank, self._core
        places = LIGHT_PLACES if light else range(PLACES)
        held = {place: found for place, found in self._held(rank).items() if place in places}
        busy = [place for place in self._busy(rank) if place in places]
        place = place_for(held, busy, None if light else core.newest_copied, core.history, places)
        if place is None:
            raise Degraded(f"another copy of rank {rank} is still coming in.")
        self._filling.add((rank, place))
        old = self._copies.pop((rank, place), None)
        return place, old if not self._lent[rank, place] else None

    def end(self, rank: int, place: int, copy: Copy | None) -> None:
        """The copy is complete, or (None) will not be."""
        self._filling.discard((rank, place))
        if copy is not None:
            self._copies[rank, place] = copy
        else:
            self.files.remove(rank, place)

    def look(self) -> None:
        """Free the copies of ranks whose newest ones lie on other nodes by now, and those of small state of steps whose
        tensors have gone."""
        view = self._core.last_view
        for (_, place), copy in list(self._copies.items()):
            if place in LIGHT_PLACES and not self._is_whole(copy):
                self.drop(copy)
        for rank in {rank for rank, _ in self._copies}:
            if view is None or self._busy(rank) or not are_left(self._held(rank).values(), view.peer):
                continue
            for place in (*range(PLACES), *LIGHT_PLACES):
                self._copies.pop((rank, place), None)
                self.files.remove(rank, place)

    def drop(self, copy: Copy) -> bool:
        """Remove a copy that is damaged. False: another one is in its place by now."""
        rank, place = copy.shard.rank, copy.place
        if self._copies.get((rank, place)) is not copy:
            return False
        del self._copies[rank, place]
        self.files.remove(rank, place)
        return True

    def _held(self, rank: int) -> dict[int, CheckpointId]:
        """Place -> what lies there, of that rank."""
        return {place: copy.shard.checkpoint for (owner, place), copy in self._copies.items() if owner == rank}

    def _busy(self, rank: int) -> list[int]:
        return [place for owner, place in self._filling if owner == rank]

    # ------------------------------------------------------------------ chunks that lie in slots

    def own(self, checkpoint: CheckpointId) -> list[OwnShard]:
        """The verified shards of a step in this node's slots."""
        held = [self._core.holding(rank, checkpoint) for rank in self._core.tables]
        return [OwnShard(slot.shard, slot.index) for slot in held if slot is not None and slot.shard is not None]

    def alike(self, checkpoint: CheckpointId, chunks: Sequence[bytes]) -> int:
        """How many chunks with these digests lie in this node's slots at that step. All nodes ask for it, of each step
        that is copied."""
        shards = [one.shard for one in self.own(checkpoint)]
        roots = frozenset(shard.root_digest for shard in shards)
        if self._known[0] != roots:
            self._known = roots, frozenset(digest for shard in shards for digest in digests_of(shard))
        return sum(digest in self._known[1] for digest in chunks)

    def chunks(self, own: Sequence[OwnShard], *, tensors: bool = False) -> dict[tuple[bytes, int], ChunkPlace]:
        """(digest, length) of each chunk of these shards, or of their `tensors` only, and where it lies. Raises
        `FormatError`, `OSError`."""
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
        """Digests of some of the largest chunks of tensors in these shards, spread over all of them: by these other
        nodes can tell how much of the shards they hold themselves. Blocks. Raises `FormatError`, `OSError`."""
        chunks = list(self.chunks(own, tensors=True))
        largest = max((length for _, length in chunks), default=0)
        large = [digest for digest, length in chunks if 2 * length >= largest]
        return large[:: -(-len(large) // SAMPLED) or 1]

    # ------------------------------------------------------------------ sending one

    def lend(self, copy: Copy) -> None:
        """Somebody reads the copy's file."""
        self._lent[copy.shard.rank, copy.place] += 1

    def returned(self, copy: Copy) -> None:
        """That has ended."""
        self._lent[copy.shard.rank, copy.place] -= 1

    def parts(self, copy: Copy, fd: int, known: Mapping[tuple[bytes, int], ChunkPlace]) -> list[Part]:
        """The image of a copy, out of its file `fd` and this node's slots. Raises `Degraded` if a part of it is
        gone."""
        kept = {number for first, end in copy.kept for number in range(first, end)}
        parts: list[Part] = []
        for number, (offset, length) in enumerate(zip(accumulate(copy.lengths, initial=0), copy.lengths, strict=False)):
            if number in kept:
                part = Part(fd, offset, length)
            else:
                place = known.get((copy.shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)], length))
                if place is None:
                    raise Degraded(
                        f"the copy of rank {copy.shard.rank}, step {copy.shard.step}, rests on slots that are gone."
                    )
                part = Part(self._slots.get(place.rank, place.slot).fd, IMAGE_OFFSET + place.offset, length)
            last = parts[-1] if parts else None
            if last is not None and last.fd == part.fd and last.offset + last.length == part.offset:
                parts[-1] = replace(last, length=last.length + length)
            else:
                parts.append(part)
        return parts
