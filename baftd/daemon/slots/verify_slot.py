"""Verification of a slot: checks that its header, serialized shard and digests agree.

Trainers write the slots, so their contents are not trusted. Every length is checked against the file. The functions
block and run in worker threads.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import xxhash

from baftd.checkpoint.health.equality import is_optimizer_state
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.serialization.fingerprints import Fingerprints
from baftd.checkpoint.serialization.header import ShardHeader, header_length, parse_shard_header
from baftd.checkpoint.serialization.shard import DIGEST_BYTES, ShardMap, TensorPlacement, root_digest
from baftd.errors import Degraded, FormatError, VerificationFailed
from baftd.memory.header import NO_DIGEST, SlotHeader
from baftd.system.threads import CALLING_THREAD, ThreadBudget

if TYPE_CHECKING:
    from baftd.memory.slot_file import SlotFile

__all__ = [
    "GROUP_BYTES",
    "VerifiedSlot",
    "check_fetched_shard",
    "metadata_from_header",
    "read_fingerprints",
    "read_image_header",
    "read_sealed",
    "replica_digests",
    "shard_metadata",
    "verify_slot",
]

GROUP_BYTES = 8
"""The part of a key in `ShardMetadata.replicas` that identifies the tensors. See `replica_digests.py`."""


@dataclass(frozen=True)
class VerifiedSlot:
    """A slot whose header, shard header and data agree."""

    header: SlotHeader
    image: ShardHeader
    metadata: ShardMetadata


def read_image_header(slot: SlotFile) -> ShardHeader:
    """Parse the header of the serialized shard in a slot. Raises `FormatError`."""
    length = header_length(slot.pread(0, 8))
    if length > slot.capacity:
        raise FormatError(f"{slot.path}: the shard header claims {length} bytes, but the slot has {slot.capacity}.")
    return parse_shard_header(slot.pread(0, length))


def read_fingerprints(slot: SlotFile, shard: ShardMetadata | SlotHeader) -> Fingerprints | None:
    """Return the fingerprints that the trainer has stored with the slot's shard, if any."""
    return Fingerprints.read(slot.pread, range(shard.image_length, slot.capacity), shard.token.incarnation, shard.step)


def read_sealed(
    slot: SlotFile, states: Collection[SlotState] = (SlotState.SEALED, SlotState.VERIFIED)
) -> tuple[SlotHeader, ShardHeader]:
    """Return the slot header and the shard header, after checking that they agree and the slot is in one of `states`.

    Raises `FormatError` with the slot's path and the mismatch.
    """
    header = slot.read_header()
    if header is None or header.state not in states:
        state = "free" if header is None else header.state.name.lower()
        raise FormatError(f"{slot.path}: the slot is {state}, not {next(iter(states)).name.lower()}.")
    image = read_image_header(slot)
    pairs = {
        "job": (header.job, image.job),
        "rank": (header.rank, image.rank),
        "world": (header.world, image.world),
        "token": (header.token, image.token),
        "step": (header.step, image.step),
        "updates": (header.updates, image.updates),
        "small_length": (header.small_length, image.aux_length),
        "image_length": (header.image_length, image.length),
        "tree_digest": (header.tree_digest, image.tree_digest),
    }
    for name, (in_slot, in_shard) in pairs.items():
        if in_slot != in_shard:
            raise FormatError(
                f"{slot.path}: slot header and shard header disagree about {name}: {in_slot!r}, {in_shard!r}."
            )
    if image.length > slot.capacity:
        raise FormatError(f"{slot.path}: the shard claims {image.length} bytes, but the slot has {slot.capacity}.")
    return header, image


def verify_slot(
    slot: SlotFile,
    *,
    cancel: threading.Event | None = None,
    pace: Callable[[int], object] | None = None,
    threads: ThreadBudget = CALLING_THREAD,
) -> VerifiedSlot:
    """Check that the contents of a sealed slot match its header.

    Every chunk is read and digested. See `MemoryFile` for `pace`.

    Raises `FormatError` for bad headers, `VerificationFailed` for bad data, and `Degraded` if cancelled.
    """
    header, image = read_sealed(slot)
    chunks = image.all_chunks()
    digests = slot.digest_chunks(chunks, None if cancel is None else cancel.is_set, pace, threads)
    if len(digests) != DIGEST_BYTES * len(chunks):
        raise Degraded(f"{slot.path}: verification was canceled.")
    root = root_digest(digests, image.length)
    if header.root_digest not in (root, NO_DIGEST):
        raise VerificationFailed(
            f"{slot.path} (step {header.step}, fencing epoch {header.token.epoch}): digest mismatch: the header has "
            f"{header.root_digest.hex()}, the data has {root.hex()}."
        )
    if header.root_digest == NO_DIGEST and header.state is SlotState.VERIFIED:
        raise VerificationFailed(f"{slot.path}: the slot is marked as verified but has no digest.")
    return VerifiedSlot(header, image, shard_metadata(header, image, root, digests))


def metadata_from_header(header: SlotHeader) -> ShardMetadata:
    """Return the unverified shard metadata in a header. Not meaningful for a free slot."""
    return ShardMetadata(
        token=header.token,
        rank=header.rank,
        world=header.world,
        step=header.step,
        updates=header.updates,
        tree_digest=header.tree_digest,
        root_digest=header.root_digest,
        image_length=header.image_length,
        small_length=header.small_length,
    )


def shard_metadata(header: SlotHeader, image: ShardMap, root: bytes, digests: bytes) -> ShardMetadata:
    """Build the shard metadata that the state machines use."""
    replicas = replica_digests(image, header.tree_digest, digests)
    return replace(metadata_from_header(header), root_digest=root, digests=digests, replicas=replicas, plan=image.plan)


@dataclass(frozen=True)
class ReplicaGroup:
    """Stable tensor ranges that other ranks may also hold: their identity and their chunks."""

    key: bytes
    """For optimizer state, only the first `GROUP_BYTES`."""
    chunks: tuple[tuple[int, int], ...]
    """(start, end) byte offsets of each entry's digests within the chunk digests."""


def replica_groups(placements: tuple[TensorPlacement, ...]) -> tuple[ReplicaGroup, ...]:
    """Split the stable ranges of a layout into full tensors and tensor shards, and each into weights and state.

    Two ranks with the same key hold the same ranges, so their digests must agree before the step commits. Full tensors
    form their own group because ranks often replicate those while sharding others, as sharded optimizers do.
    """
    groups: dict[bool, list[TensorPlacement]] = {True: [], False: []}
    for placement in placements:
        entry = placement.entry
        if entry.kind != "stable" or entry.global_shape is None or entry.ranges is None:
            continue
        is_full = all(span == (0, size) for span, size in zip(entry.ranges, entry.global_shape, strict=False))
        groups[is_full].append(placement)
    found: list[ReplicaGroup] = []
    for group in groups.values():
        if not group:
            continue
        key = xxhash.xxh3_128()
        weights: list[tuple[int, int]] = []
        state: list[tuple[int, int]] = []
        for placement in sorted(group, key=lambda p: (p.entry.name, p.entry.ranges)):
            entry = placement.entry
            key.update(repr((entry.name, entry.dtype, entry.global_shape, entry.ranges, entry.strides)).encode())
            first = DIGEST_BYTES * placement.first_chunk
            chunks = state if is_optimizer_state(entry.name) else weights
            chunks.append((first, first + DIGEST_BYTES * placement.chunk_count))
        if state:
            key.update(b"state")  # Stored shards of releases before 0.5.0 have both kinds under the plain key.
            found.append(ReplicaGroup(key.digest()[GROUP_BYTES:], tuple(state)))
        if weights:
            found.append(ReplicaGroup(key.digest(), tuple(weights)))
    return tuple(found)


_MAX_CACHED_LAYOUTS = 256
_groups: dict[bytes, tuple[ReplicaGroup, ...]] = {}


def replica_digests(image: ShardMap, tree: bytes, digests: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Return (key, digest) for each group of stable ranges. `tree` is the digest of the layout.

    The key of optimizer state is completed with its own digest, so that it conflicts with no other rank's yet.
    """
    groups = _groups.get(tree)
    if groups is None:  # cached: computing the groups would dominate the cost of a seal
        if len(_groups) >= _MAX_CACHED_LAYOUTS:
            _groups.clear()
        groups = _groups[tree] = replica_groups(image.placements)
    found = (xxhash.xxh3_128_digest(b"".join(digests[first:end] for first, end in group.chunks)) for group in groups)
    return tuple((group.key + value[len(group.key) :], value) for group, value in zip(groups, found, strict=True))


def check_fetched_shard(slot: SlotFile, expected: ShardMetadata, digests: bytes) -> ShardHeader:
    """Return the header of a newly fetched shard. `digests` were verified during the transfer.

    Raises `FormatError` or `VerificationFailed` if it is not the `expected` shard.
    """
    image = read_image_header(slot)
    actual = (image.token, image.rank, image.step, image.length, image.tree_digest)
    wanted = (expected.token, expected.rank, expected.step, expected.image_length, expected.tree_digest)
    if actual != wanted:
        raise FormatError(
            f"fetched the wrong shard: expected (token, rank, step, bytes) {wanted[:4]}, got {actual[:4]}."
        )
    root = root_digest(digests, image.length)
    if root != expected.root_digest:
        raise VerificationFailed(
            f"digest mismatch in the fetched shard: expected {expected.root_digest.hex()}, got {root.hex()}."
        )
    return image
