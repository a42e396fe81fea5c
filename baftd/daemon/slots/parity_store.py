"""The parity blocks that this node stores for one job: lookup, buffer allocation and cleanup."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections import Counter, deque
from collections.abc import Callable, Iterator

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardAddress, StoredShard
from baftd.checkpoint.node.leftovers import Buffer
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.redundancy.parity import ParityBlock, relevant_parity
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS, choose_buffer
from baftd.errors import Degraded, NoRoom
from baftd.memory import freeing
from baftd.memory.arena import JobArena
from baftd.memory.budget import MemoryBudget
from baftd.memory.copy_files import BufferFile, open_sized
from baftd.memory.memory_file import MemoryFile
from baftd.peers.xor import XorAccumulator
from baftd.system.threads import ThreadBudget

__all__ = ["ParityStore", "ScratchBuffer"]

BUFFER_ALIGNMENT = 1 << 20
"""Buffer sizes are rounded up to this many bytes, because the auxiliary state changes size at every step."""
DECODE_BATCH_BYTES = 32 << 20
"""Bytes reconstructed at a time for every four streams. Each batch costs several requests with a shard's whole chunk
table, so a fast link needs larger ones.
"""
MIN_BATCHES = 128
"""A batch grows only while a parity block has this many, which bounds the scratch memory."""


class ScratchBuffer:
    """Memory for one batch of a lost shard. `fd` stays open until `close`."""

    def __init__(self, fd: int, capacity: int) -> None:
        os.posix_fallocate(fd, 0, capacity)
        self.fd = fd
        self.fold = XorAccumulator(fd, capacity)

    def close(self) -> None:
        """Free the memory."""
        os.close(self.fd)
        freeing.release(self.fold.close, self.fold.capacity)


class ParityStore:
    """Stores one job's parity blocks. Use on the event loop, except for the methods marked as blocking."""

    def __init__(self, machine: NodeStateMachine, arena: JobArena, memory: MemoryBudget) -> None:
        self._arena = arena
        self._files = [BufferFile(arena.parity_path(index)) for index in range(NUM_BUFFERS)]
        self._machine = machine
        self._memory = memory
        loaded = (file.load(ParityBlock.from_record, lambda parity: parity.length) for file in self._files)
        self._blocks = {index: parity for index, parity in enumerate(loaded) if parity is not None}
        self._filling: int | None = None
        self._readers: Counter[int] = Counter()
        self._accumulators: dict[int, XorAccumulator] = {}
        self._scratch: deque[ScratchBuffer] = deque()
        self._closed = False

    def __iter__(self) -> Iterator[ParityBlock]:
        """Iterate over the complete parity blocks."""
        return iter(self._blocks.values())

    def get(self, checkpoint: CheckpointId, epoch: int) -> ParityBlock | None:
        """Return the parity of `checkpoint` that the attempt with this epoch encoded.

        There is at most one; see `ParityEncoder.encode`.
        """
        wanted = (checkpoint, epoch)
        return next((one for one in self._blocks.values() if (one.checkpoint, one.attempt_epoch) == wanted), None)

    def find(
        self, group: tuple[str, ...], checkpoint: CheckpointId, epoch: int, rank: int, root: bytes
    ) -> tuple[int, ParityBlock] | None:
        """Return the buffer index and the parity block that cover the shard with digest `root`."""
        for index, parity in self._blocks.items():
            same = (parity.group, parity.checkpoint, parity.attempt_epoch) == (group, checkpoint, epoch)
            found = parity.find(rank) if same else None
            if found is not None and found[1].shard.root_digest == root:
                return index, parity
        return None

    def inventory(self) -> tuple[StoredShard, ...]:
        """Return all shards covered by parity on this node.

        Each is recoverable only with data from the rest of its group, which `baftd.checkpoint.recovery.parity_sources`
        checks.
        """
        return tuple(
            StoredShard(one.shard, ShardAddress("peer", parity.holder, parity.location(node)))
            for _, parity in sorted(self._blocks.items())
            for node, shards in parity.shards.items()
            for one in shards
        )

    # ------------------------------------------------------------------ encoding

    def reserve_buffer(self) -> int:
        """Reserve a buffer for the next parity block, invalidating its contents, and return its index.

        The buffer that holds the valid parity of the newest replicated checkpoint is never chosen. Raises `Degraded`
        while another block is being encoded.
        """
        busy = () if self._filling is None else (self._filling,)
        safe = self._machine.newest_replicated
        index = choose_buffer(relevant_parity(self._blocks, safe), busy, safe, self._machine.history)
        if index is None:
            raise Degraded("another parity block is still being encoded.")
        self._filling = index
        self._blocks.pop(index, None)
        if self._readers[index]:  # readers keep the old memory; the new block gets its own
            self._accumulators.pop(index, None)
        return index

    def prepare_buffer(
        self, index: int, length: int, threads: ThreadBudget, on_allocated: Callable[[int], None]
    ) -> XorAccumulator:
        """Return a zeroed XOR accumulator of `length` bytes in a reserved buffer.

        `on_allocated` is called for each batch of new memory, and may raise. Blocks. Raises `NoRoom`, `OSError`.
        """
        self._files[index].invalidate()
        capacity = -(-max(1, length) // BUFFER_ALIGNMENT) * BUFFER_ALIGNMENT
        accumulator = self._accumulators.pop(index, None)
        # Shards vary a little between steps. A buffer from a smaller group would take the other buffer's memory.
        largest = capacity + max(BUFFER_ALIGNMENT, capacity // 100)
        if accumulator is None or not length <= accumulator.capacity <= largest:
            del accumulator
            fd = self._files[index].begin(capacity)
            try:
                with self._memory.allocating(self._arena.job, self._arena.parity_path(index), others=capacity):
                    MemoryFile(self._files[index].path, fd, capacity).prefault(pace=on_allocated, threads=threads)
                    accumulator = XorAccumulator(fd, capacity)
            except BaseException:
                self._files[index].remove()
                raise
            finally:
                os.close(fd)
        accumulator.clear()
        self._accumulators[index] = accumulator
        return accumulator

    def finish(self, index: int, parity: ParityBlock) -> None:
        """Mark the parity file as complete. Blocks. Raises `OSError`."""
        self._files[index].publish(parity.to_record())

    def release_buffer(self, index: int, parity: ParityBlock | None) -> None:
        """End the reservation. `parity` is None if encoding failed; the memory is then kept for the next block."""
        self._filling = None
        if parity is not None:
            self._blocks[index] = parity

    def prune(self) -> None:
        """Free scratch memory from a restore, and parity that the group has superseded without this node.

        Call while the job is training.
        """
        self._free_scratch()
        view = self._machine.last_view
        if view is None or view.peer is None or self._filling is not None:
            return
        if all(parity.checkpoint < view.peer for parity in self._blocks.values()):
            for index in range(NUM_BUFFERS):
                self.remove(index)

    def drop(self, checkpoint: CheckpointId) -> None:
        """Discard the parity of a checkpoint."""
        for index in [index for index, parity in self._blocks.items() if parity.checkpoint == checkpoint]:
            self.remove(index)

    def idle_buffers(self) -> Iterator[Buffer]:
        """Iterate over the buffers that are not being read or written."""
        for index in range(NUM_BUFFERS):
            if index == self._filling or self._readers[index]:
                continue
            parity, accumulator = self._blocks.get(index), self._accumulators.get(index)
            if parity is not None:
                yield Buffer("parity", -1, index, parity.length, parity.checkpoint, parity.attempt_epoch)
            elif accumulator is not None:
                yield Buffer("parity", -1, index, accumulator.capacity)

    def remove(self, index: int) -> None:
        """Free a buffer."""
        self._blocks.pop(index, None)
        self._unmap(index)
        self._files[index].remove()

    def _unmap(self, index: int) -> None:
        if (accumulator := self._accumulators.pop(index, None)) is not None:
            freeing.release(accumulator.close, accumulator.capacity)

    # ------------------------------------------------------------------ decoding

    @contextlib.contextmanager
    def reading(self, index: int, parity: ParityBlock) -> Iterator[memoryview]:
        """Yield a buffer's contents, which stay unchanged meanwhile. Raises `OSError`."""
        accumulator = self._accumulators.get(index)
        if accumulator is not None:
            view = accumulator.view(0, parity.length)
        else:  # encoded by a previous daemon process
            with self._files[index].open() as fd:
                view = memoryview(mmap.mmap(fd, parity.length, prot=mmap.PROT_READ))
        self._readers[index] += 1
        try:
            yield view
        finally:
            self._readers[index] -= 1

    def acquire_scratch(self, parity: ParityBlock, streams: float) -> ScratchBuffer:
        """Return scratch memory for one batch, whose size it decides. Blocks. Raises `NoRoom`, `OSError`."""
        with contextlib.suppress(IndexError):
            return self._scratch.pop()
        nbytes = min(int(DECODE_BATCH_BYTES * streams / 4), parity.length // MIN_BATCHES)
        if nbytes > DECODE_BATCH_BYTES:
            with contextlib.suppress(NoRoom, OSError):  # small batches are only slower
                return self._create_scratch(nbytes)
        return self._create_scratch(DECODE_BATCH_BYTES)

    def _create_scratch(self, nbytes: int) -> ScratchBuffer:
        self._memory.check_host(nbytes)  # a node at its `memory_limit` must still rebuild shards
        fd = open_sized(self._arena.path, os.O_TMPFILE, nbytes)
        try:
            return ScratchBuffer(fd, nbytes)
        except BaseException:
            os.close(fd)
            raise

    def release_scratch(self, scratch: ScratchBuffer) -> None:
        """Return scratch memory to the pool."""
        if self._closed:
            scratch.close()
        else:
            self._scratch.append(scratch)

    def close(self) -> None:
        """Free the scratch memory. Parity files are kept."""
        self._closed = True
        for index in range(NUM_BUFFERS):
            if index != self._filling:
                self._unmap(index)
        self._free_scratch()

    def _free_scratch(self) -> None:
        with contextlib.suppress(IndexError):  # worker threads pop concurrently
            while True:
                self._scratch.pop().close()
