"""The shard of a rank that died while it was copied: completed from what replicas saved of the same step.

At the boundary the training process writes what it alone has (header, volatile tensors, small state) into its slot, and
says in the slot's header that this is there: the *mark*, a digest of the digests of these chunks. Stable tensors
follow until the fence. Of those that other ranks hold too, the verified shard of any of them has the same bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from baftd.checkpoint.serialization.shard import DIGEST_BYTES, BytesLike, ImageMap, Placement, TensorEntry, root_digest

__all__ = ["RescuePlan", "Taken", "boundary_chunks", "boundary_digest", "digests_of", "plan_rescue"]


def boundary_digest(digests: BytesLike, image_length: int) -> bytes:
    """The mark. `digests`: 16 bytes a chunk, those of stable tensors zero."""
    return root_digest(digests, image_length)


def _key(entry: TensorEntry) -> tuple[object, ...] | None:
    """What two ranks that hold the same stable range agree in; None: the tensor belongs to its rank alone."""
    if entry.kind != "stable" or entry.global_shape is None or entry.ranges is None:
        return None
    return (entry.name, entry.dtype, entry.shape, entry.nbytes, entry.global_shape, entry.ranges, entry.strides)


@dataclass(frozen=True)
class Taken:
    """A tensor that is taken from a replica."""

    rank: int
    """Whose shard has it."""
    there: Placement
    here: Placement


@dataclass(frozen=True)
class RescuePlan:
    """Where the stable tensors of a shard come from."""

    taken: tuple[Taken, ...]
    own: tuple[Placement, ...]
    """No other rank has them."""

    @property
    def nbytes(self) -> int:
        """Bytes that are taken."""
        return sum(one.here.nbytes for one in self.taken)


def plan_rescue(image: ImageMap, replicas: Mapping[int, ImageMap]) -> RescuePlan:
    """Find each stable tensor of `image` in the shards of other ranks. As few ranks as will do are read.

    Shards that were saved under a plan of who saves what have no replicas: then all tensors are `own`."""
    wanted = {p.index: (p, _key(p.entry)) for p in image.placements if p.entry.kind == "stable" and p.nbytes}
    taken: list[Taken] = []
    for rank, other in sorted(replicas.items()):
        if not wanted:
            break
        if image.plan or other.plan:
            continue
        places = {key: p for p in other.placements if (key := _key(p.entry)) is not None}
        for index, (here, key) in list(wanted.items()):
            there = places.get(key) if key is not None else None
            if there is not None:
                taken.append(Taken(rank, there, here))
                del wanted[index]
    return RescuePlan(tuple(taken), tuple(place for place, _ in wanted.values()))


def boundary_chunks(image: ImageMap, small_length: int) -> Sequence[int]:
    """Numbers of the chunks that the mark covers: all but those of stable tensors."""
    stable = {
        number
        for place in image.placements
        if place.entry.kind == "stable"
        for number in range(place.first_chunk, place.first_chunk + place.chunk_count)
    }
    return [number for number in range(len(image.chunks(small_length))) if number not in stable]


def digests_of(digests: bytes, place: Placement) -> bytes:
    """A tensor's part of the digests of all chunks."""
    return digests[DIGEST_BYTES * place.first_chunk : DIGEST_BYTES * (place.first_chunk + place.chunk_count)]
