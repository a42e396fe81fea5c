"""Completion of a snapshot that a dead trainer left partially written.

All functions block and run in worker threads. The trainer is dead, so the slot has no other writer. If the daemon is
killed meanwhile, the slot stays FILLING, and the next daemon checks the boundary digest again.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from dataclasses import dataclass

import xxhash

from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.recovery.salvage import SalvagePlan, boundary_chunks, boundary_digest, tensor_digests
from baftd.checkpoint.serialization.fingerprints import sample_stored, tensor_id
from baftd.checkpoint.serialization.header import ShardHeader
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, ShardChunk, root_digest
from baftd.daemon.slots.verify_slot import read_fingerprints, read_sealed, shard_metadata
from baftd.errors import VerificationFailed
from baftd.memory.header import SlotHeader
from baftd.memory.slot_file import SlotFile
from baftd.system.threads import ThreadBudget

__all__ = ["PartialSnapshot", "complete_after_fetch", "complete_from_slots", "complete_in_place", "read_partial"]


@dataclass(frozen=True)
class PartialSnapshot:
    """A slot that contains at least the state that only its rank had at a step."""

    slot: SlotFile
    header: SlotHeader
    image: ShardHeader
    chunks: tuple[ShardChunk, ...]
    present: tuple[int, ...]
    """Numbers of the chunks that were written at the step boundary."""
    digests: bytearray
    """Digests of all chunks. Those of stable tensors start as zeros."""

    @property
    def stable_bytes(self) -> int:
        """Return the size of the stable tensors, which are copied after the step boundary."""
        return sum(place.nbytes for place in self.image.placements if place.entry.kind == "stable")

    @property
    def missing(self) -> tuple[int, ...]:
        """Return the numbers of the chunks that are copied after the step boundary."""
        return tuple(sorted(set(range(len(self.chunks))) - set(self.present)))

    def put_digests(self, numbers: tuple[int, ...], digests: bytes) -> None:
        """Store the digests of the given chunks, 16 bytes each."""
        for position, number in enumerate(numbers):
            digest = digests[DIGEST_BYTES * position : DIGEST_BYTES * (position + 1)]
            self.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)] = digest

    def check_samples(self) -> None:
        """Raise `VerificationFailed` if another rank's tensors differ from the samples that the trainer has stored."""
        own = read_fingerprints(self.slot, self.header)
        if own is None:  # Slots that releases before 0.5.0 have left have none.
            return
        places = {tensor_id(place.entry): place for place in self.image.placements}
        for (key, expected), itemsize in zip(own.samples_by_id.items(), own.itemsizes, strict=True):
            if sample_stored(self.slot.pread, places[key].offset, places[key].nbytes, itemsize) != expected:
                raise VerificationFailed(f"its {places[key].entry.name!r} differed from the other rank's replica.")

    def mark_verified(self) -> ShardMetadata:
        """Mark the slot VERIFIED. All digests must be set."""
        root = root_digest(self.digests, self.image.length)
        header = self.header.with_state(SlotState.VERIFIED, root_digest=root)
        self.slot.write_header(header)
        return shard_metadata(header, self.image, root, bytes(self.digests))


def read_partial(slot: SlotFile) -> PartialSnapshot:
    """Read what the trainer wrote at the step boundary and check it against the boundary digest in the header.

    Raises `FormatError` or `VerificationFailed` with the slot's path.
    """
    header, image = read_sealed(slot, (SlotState.FILLING,))
    chunks = image.all_chunks()
    present = tuple(boundary_chunks(image, image.aux_length))
    partial = PartialSnapshot(slot, header, image, chunks, present, bytearray(DIGEST_BYTES * len(chunks)))
    partial.put_digests(present, slot.digest_chunks([chunks[number] for number in present]))
    if boundary_digest(partial.digests, image.length) != header.root_digest:
        raise VerificationFailed(
            f"{slot.path}: the data copied at the boundary of step {header.step} does not match its digest."
        )
    return partial


def complete_in_place(partial: PartialSnapshot, threads: ThreadBudget) -> ShardMetadata:
    """Compute the missing digests of a snapshot whose copy had finished. Raises `FormatError`."""
    rest = partial.missing
    partial.put_digests(rest, partial.slot.digest_chunks([partial.chunks[number] for number in rest], threads=threads))
    return partial.mark_verified()


def complete_from_slots(
    partial: PartialSnapshot, plan: SalvagePlan, replicas: Mapping[int, tuple[SlotFile, bytes]]
) -> ShardMetadata:
    """Copy the stable tensors from other ranks' slots, verifying each chunk.

    `replicas` maps each rank to its slot file and chunk digests. Raises `VerificationFailed`, `FormatError`, `OSError`.
    """
    view = memoryview(mmap.mmap(-1, CHUNK, flags=mmap.MAP_PRIVATE))
    for source in plan.reads:
        file, known = replicas[source.rank]
        expected = tensor_digests(known, source.source)
        for number, done in enumerate(range(0, source.target.nbytes, CHUNK)):
            part = view[: min(CHUNK, source.target.nbytes - done)]
            file.pread_into(part, source.source.offset + done)
            if xxhash.xxh3_128_digest(part) != expected[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]:
                raise VerificationFailed(f"{file.path}: {source.source.entry.name!r} does not match its digest.")
            partial.slot.pwrite(part, source.target.offset + done)
        first = source.target.first_chunk
        partial.put_digests(tuple(range(first, first + source.target.chunk_count)), expected)
    partial.check_samples()
    return partial.mark_verified()


def complete_after_fetch(partial: PartialSnapshot, digests: bytes) -> ShardMetadata:
    """Finish a snapshot whose stable tensors were fetched from a replica with the same layout and these `digests`."""
    rest = partial.missing
    partial.put_digests(rest, b"".join(digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)] for number in rest))
    partial.check_samples()
    return partial.mark_verified()
