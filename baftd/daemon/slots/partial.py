"""The bytes of a snapshot that its training process left half done: what is there, and putting the rest beside it.

Everything here blocks, and runs in worker threads. The process is dead, so nobody else writes to the slot. A daemon
that is killed meanwhile leaves it FILLING, and whoever looks at it next compares the mark again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import xxhash

from baftd.checkpoint.model.metadata import ShardFacts
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.recovery.salvage import RescuePlan, boundary_chunks, boundary_digest, digests_of
from baftd.checkpoint.serialization.header import ParsedImage
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, Chunk, root_digest
from baftd.daemon.slots.verify import facts_of, read_sealed
from baftd.errors import VerificationFailed
from baftd.memory.header import SlotHeader
from baftd.memory.slot_file import SlotFile

__all__ = ["Begun", "complete_from", "complete_here", "complete_with", "read_begun"]


@dataclass(frozen=True)
class Begun:
    """A slot with all that its rank alone had of a step."""

    slot: SlotFile
    header: SlotHeader
    image: ParsedImage
    chunks: tuple[Chunk, ...]
    there: tuple[int, ...]
    """Numbers of the chunks that were written at the boundary."""
    digests: bytearray
    """Of all chunks; those of stable tensors are zero so far."""

    @property
    def stable_bytes(self) -> int:
        """Of the tensors that were to follow."""
        return sum(place.nbytes for place in self.image.placements if place.entry.kind == "stable")

    @property
    def missing(self) -> tuple[int, ...]:
        """Numbers of the chunks that were to follow."""
        return tuple(sorted(set(range(len(self.chunks))) - set(self.there)))

    def put_digests(self, numbers: tuple[int, ...], found: bytes) -> None:
        """Note digests of some chunks, 16 bytes each."""
        for place, number in enumerate(numbers):
            one = found[DIGEST_BYTES * place : DIGEST_BYTES * (place + 1)]
            self.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)] = one

    def verified(self) -> ShardFacts:
        """All digests are there: mark the slot VERIFIED."""
        root = root_digest(self.digests, self.image.length)
        header = self.header.with_state(SlotState.VERIFIED, root_digest=root)
        self.slot.write_header(header)
        return facts_of(header, self.image, root, bytes(self.digests))


def read_begun(slot: SlotFile) -> Begun:
    """What a training process had written at the boundary, compared with the mark that it left.

    Raises `FormatError` or `VerificationFailed`, naming the slot."""
    header, image = read_sealed(slot, (SlotState.FILLING,))
    chunks = image.all_chunks()
    there = tuple(boundary_chunks(image, image.small_length))
    begun = Begun(slot, header, image, chunks, there, bytearray(DIGEST_BYTES * len(chunks)))
    begun.put_digests(there, slot.digest_chunks([chunks[number] for number in there]))
    if boundary_digest(begun.digests, image.length) != header.root_digest:
        raise VerificationFailed(f"{slot.path}: what was copied at the boundary of step {header.step} is not there.")
    return begun


def complete_here(begun: Begun) -> ShardFacts:
    """Its copy was over: only digests are missing. Raises `FormatError`."""
    rest = begun.missing
    begun.put_digests(rest, begun.slot.digest_chunks([begun.chunks[number] for number in rest]))
    return begun.verified()


def complete_from(begun: Begun, plan: RescuePlan, replicas: Mapping[int, tuple[SlotFile, bytes]]) -> ShardFacts:
    """Take the stable tensors out of other ranks' slots (file and digests by rank); each chunk must be what its digest
    says. Raises `VerificationFailed`, `FormatError`, `OSError`."""
    view = memoryview(bytearray(CHUNK))
    for one in plan.taken:
        file, known = replicas[one.rank]
        expected = digests_of(known, one.there)
        for number, done in enumerate(range(0, one.here.nbytes, CHUNK)):
            part = view[: min(CHUNK, one.here.nbytes - done)]
            file.pread_into(part, one.there.offset + done)
            if xxhash.xxh3_128_digest(part) != expected[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]:
                raise VerificationFailed(f"{file.path}: {one.there.entry.name!r} is not what its digest says.")
            begun.slot.pwrite(part, one.here.offset + done)
        first = one.here.first_chunk
        begun.put_digests(tuple(range(first, first + one.here.chunk_count)), expected)
    return begun.verified()


def complete_with(begun: Begun, digests: bytes) -> ShardFacts:
    """The stable tensors were brought from a replica with the same layout; `digests`: of the replica's chunks."""
    rest = begun.missing
    begun.put_digests(rest, b"".join(digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)] for number in rest))
    return begun.verified()
