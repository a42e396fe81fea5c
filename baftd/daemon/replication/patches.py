"""Replicate sparsely updated tensors as patches against the previous replica.

The sender still has the last replicated step in a slot, so it compares the two slots directly. The holder applies each
patch to its previous replica's chunk and verifies the result. A chunk without a valid patch is fetched in full.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import accumulate

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.redundancy.replica_buffers import AUX_BUFFERS
from baftd.checkpoint.serialization.shard import DIGEST_BYTES, digest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.fetch import ShardTransfer
from baftd.errors import Degraded, ProtocolError, VerificationFailed
from baftd.memory.copy_files import ReplicaFiles, StoredReplica
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.file_range import GeneratedRange
from baftd.peers.frames import TICKET_BYTES
from baftd.peers.server import BulkServer
from baftd.storage.base.chunk_map import BLOCK_BYTES, MIN_PATCHED_BYTES, PATCH_ENTRY_BYTES, block_count
from baftd.storage.io.incremental_reader import ChunkBuffers
from baftd.storage.io.writer import run_niced
from baftd.wire.messages.nodes.transfer import FetchOffer, FetchRequest, PatchRequest

__all__ = ["PatchFetcher", "held_slot", "offer_patches"]

MIN_CANDIDATE_BYTES = 8 << 20
"""Less changed data than this is fetched in full, which is faster than the additional requests."""
MAX_PATCH_FRACTION = 0.25
"""The size of a patch, relative to its chunk."""
SAMPLED_BLOCKS = 8
"""Blocks of a chunk that are compared first. If more than half differ, the chunk is not read."""
OFFER_BYTES = 4 << 20
"""Bytes of patches, which the sender keeps in memory, after which an offer is complete."""
OFFER_SECONDS = 2.0
"""Seconds of comparing after which an offer is complete."""
REQUEST_CHUNKS = 1024
PROBED_CHUNKS = 256
"""Evenly spaced chunks of a shard that are tried first. The others are tried only next to one that had a patch, since
examining every chunk of a large, densely updated shard would leave the link idle for seconds.
"""


async def offer_patches(context: DaemonContext, bulk: BulkServer, job: LocalJob, request: FetchRequest) -> FetchOffer:
    """Offer the patches for a prefix of the requested chunks. There are none unless slots hold both shards."""
    wanted, rank = request.patches, request.rank
    assert wanted is not None
    patches: dict[int, bytes] = {}
    examined = len(wanted.chunks)
    with (
        held_slot(job, rank, CheckpointId(*wanted.base), preemptible=True) as old,
        held_slot(job, rank, CheckpointId(request.epoch, request.step), preemptible=True) as new,
    ):
        if old is not None and new is not None and old[1].tree_digest == new[1].tree_digest:
            try:
                layout = await asyncio.to_thread(job.files.layout_of, rank, new[0], new[1].tree_digest)
                table = layout.chunks(new[1].small_length)
                if max(wanted.chunks, default=0) >= len(table):
                    raise ProtocolError(f"the shard of rank {rank} has only {len(table)} chunks", field="patches")
                fds = job.files.get(rank, old[0]).fd, job.files.get(rank, new[0]).fd
                patches, examined = await asyncio.to_thread(_compare_slots, *fds, table, wanted.chunks)
            except OSError as error:
                raise Degraded(
                    f"node {context.node} cannot read the slots of rank {rank}: {error.strerror}."
                ) from error
    ticket = bytes(TICKET_BYTES)
    if patches:
        data = memoryview(b"".join(patches.values()))
        part = GeneratedRange(lambda offset, length: data[offset : offset + length], len(data))
        ticket = bulk.offer([part], lambda why: None, to=request.node, certificate=request.certificate)
    return FetchOffer(
        address=bulk.address,
        ticket=ticket,
        lengths=[len(patch) for patch in patches.values()],
        digests=b"".join(map(digest, patches.values())),
        certificate=bulk.public,
        examined=examined,
        patched=list(patches),
    )


@contextlib.contextmanager
def held_slot(
    job: LocalJob, rank: int, checkpoint: CheckpointId, *, preemptible: bool
) -> Iterator[tuple[int, ShardMetadata] | None]:
    """Yield the index and shard of the slot with a checkpoint, if any. See `NodeStateMachine.send`."""
    slot = job.machine.send(rank, checkpoint, preemptible=preemptible)
    if slot is None:
        yield None
        return
    generation = slot.generation
    try:
        yield (slot.index, slot.shard) if slot.shard is not None else None
    finally:
        job.apply(job.machine.sent(rank, slot.index, generation, preemptible=preemptible))


def _compare_slots(
    old_fd: int, new_fd: int, table: Sequence[tuple[int, int]], numbers: Sequence[int]
) -> tuple[dict[int, bytes], int]:
    """Return the patches by chunk index, and how many of `numbers` were examined. Blocks."""
    patches: dict[int, bytes] = {}
    examined = 0

    def work(stop: object) -> None:
        nonlocal examined
        deadline, size, buffers = time.monotonic() + OFFER_SECONDS, 0, (ChunkBuffers(), ChunkBuffers())
        for number in numbers:
            examined += 1
            offset, length = IMAGE_OFFSET + table[number][0], table[number][1]
            if _looks_sparse(old_fd, new_fd, offset, length):
                from baftd.storage.io.blocks import patch_between

                old, new = _read(old_fd, offset, length, buffers[0]), _read(new_fd, offset, length, buffers[1])
                if patch := patch_between(old, new, int(MAX_PATCH_FRACTION * length)):
                    patches[number] = patch
                    size += len(patch)
            if size >= OFFER_BYTES or time.monotonic() >= deadline:
                return

    run_niced(1, work)
    return patches, examined


def _looks_sparse(old_fd: int, new_fd: int, offset: int, length: int) -> bool:
    stride = length // SAMPLED_BLOCKS
    positions = (offset + stride * sample for sample in range(SAMPLED_BLOCKS))
    changed = sum(os.pread(old_fd, BLOCK_BYTES, at) != os.pread(new_fd, BLOCK_BYTES, at) for at in positions)
    return 2 * changed <= SAMPLED_BLOCKS


def _read(fd: int, offset: int, length: int, buffers: ChunkBuffers) -> memoryview:
    """Read a chunk and pad it with zeros to whole blocks. A short read is caught by the holder's verification."""
    data = buffers.chunk[: block_count(length) * BLOCK_BYTES]
    count = os.preadv(fd, [data[:length]], offset)
    data[count:] = bytes(len(data) - count)
    return data


class PatchFetcher:
    """Builds chunks of an incoming replica from patches.

    Args:
        offer: The offer of the whole shard, for its chunk table and digests.
        needed: The chunks that would otherwise be fetched.
        others: The rank's other replicas. The newest is the base.
    """

    def __init__(self, offer: FetchOffer, needed: Collection[int], others: Sequence[StoredReplica]) -> None:
        self._offer = offer
        self._offsets = tuple(accumulate(offer.lengths, initial=0))
        full = [replica for replica in others if replica.buffer not in AUX_BUFFERS]
        base = self._base = max(full, key=lambda replica: replica.shard.checkpoint, default=None)
        self.candidates: list[int] = []
        """The chunks for which `fetch` requests patches. Empty if that is not worthwhile."""
        if base is not None and base.lengths[:-1] == tuple(offer.lengths[:-1]):
            stored = (number for first, end in base.stored_runs for number in range(first, end))
            numbers = [number for number in stored if number in needed and offer.lengths[number] >= MIN_PATCHED_BYTES]
            if sum(offer.lengths[number] for number in numbers) >= MIN_CANDIDATE_BYTES:
                self.candidates = numbers

    def fetch(
        self,
        transfer: ShardTransfer,
        files: ReplicaFiles,
        fd: int,
        limiter: Callable[[int], float],
        on_chunk: Callable[[int, int], None],
    ) -> set[int]:
        """Write the candidates that have a valid patch to `fd`, and return their indices.

        `on_chunk` is called with the bytes received and reused for each. Blocks. Raises `OSError`, and like
        `ShardTransfer`.
        """
        assert self._base is not None
        checkpoint = self._base.shard.checkpoint
        done: set[int] = set()
        buffers = ChunkBuffers()

        def patch_chunks(remaining: list[int]) -> None:
            while remaining:
                batch = remaining[:REQUEST_CHUNKS]
                patches = transfer.for_patches(PatchRequest((checkpoint.epoch, checkpoint.step), batch))
                offer = patches.request_offer()
                if not offer.examined:  # a daemon without patches offers the whole shard
                    patches.decline(offer)
                    break
                for number, patch in _receive_patches(patches, offer, batch, limiter):
                    if self._apply(number, patch, base_fd, fd, buffers):
                        done.add(number)
                        on_chunk(len(patch), self._offer.lengths[number] - len(patch))
                if not offer.patched and offer.examined < len(batch):  # comparing takes long and saves nothing
                    break
                remaining = remaining[offer.examined :]

        stride = -(-len(self.candidates) // PROBED_CHUNKS)
        probes = self.candidates[::stride]
        # If the base was removed meanwhile, all chunks are fetched in full.
        with contextlib.suppress(FileNotFoundError), files.open(self._base) as base_fd:
            patch_chunks(probes)
            gaps = [gap for gap in range(len(probes)) if done.intersection(probes[gap : gap + 2])]
            patch_chunks([number for gap in gaps for number in self.candidates[gap * stride + 1 : (gap + 1) * stride]])
        return done

    def _apply(self, number: int, patch: bytes, base_fd: int, fd: int, buffers: ChunkBuffers) -> bool:
        """Patch the base's chunk and write it to `fd`. Return False if the result does not match its digest."""
        from baftd.storage.io.blocks import apply_patch

        offset, length = self._offsets[number], self._offer.lengths[number]
        data = _read(base_fd, offset, length, buffers)
        apply_patch(data, memoryview(patch), len(patch) // PATCH_ENTRY_BYTES)
        expected = self._offer.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]
        return digest(data[:length]) == expected and os.pwrite(fd, data[:length], offset) == length


def _receive_patches(
    transfer: ShardTransfer, offer: FetchOffer, requested: Collection[int], limiter: Callable[[int], float]
) -> list[tuple[int, bytes]]:
    """Return the offered patches with their chunk indices."""
    if len(offer.patched) != len(offer.lengths) or not set(offer.patched) <= set(requested):
        raise ProtocolError("the offered patches do not match the requested chunks", field="patched")
    received: dict[int, bytes] = {}
    if offer.patched:
        # After a lost connection, the new offer may differ. The missing chunks are then fetched in full.
        with contextlib.suppress(VerificationFailed):
            transfer.receive(offer, lambda patch, at: received.update({at: bytes(patch)}), limiter=limiter)
    offsets = accumulate(offer.lengths, initial=0)
    return [(number, received[at]) for number, at in zip(offer.patched, offsets, strict=False) if at in received]
