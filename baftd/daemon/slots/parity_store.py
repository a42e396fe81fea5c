"""The parity blocks that this node stores for one job: lookup, buffer allocation and cleanup."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
from collections import Counter, deque

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import Held, Source
from baftd.checkpoint.node.machine import NodeJob
from baftd.checkpoint.redundancy.parity import Parity, counting
from baftd.checkpoint.redundancy.replica_buffers import PLACES, place_for
from baftd.errors import Degraded
from baftd.memory import preflight
from baftd.memory.arena import JobArena
from baftd.memory.parity_files import ParityFiles
from baftd.peers.folding import Fold
from baftd.settings import Settings

__all__ = ["PORTION", "KeptParity", "Scratch"]

ROUND = 1 << 20
"""Buffer sizes are rounded up to this many bytes, because the auxiliary state changes size at every step."""
PORTION = 32 << 20
"""Bytes reconstructed at a time, unless a single chunk is larger."""
TURNS = 4
"""Number of parts of lost shards that are fetched concurrently."""


class Scratch:
    """Memory for one batch of a lost shard. `fd` stays open until `close`."""

    def __init__(self, fd: int, room: int) -> None:
        self.fd = fd
        self.fold = Fold(fd, room)

    def close(self) -> None:
        """Free the memory."""
        os.close(self.fd)


class KeptParity:
    """Stores one job's parity blocks. Use on the event loop, except for the methods marked as blocking."""

    def __init__(self, core: NodeJob, arena: JobArena, settings: Settings) -> None:
        self._files = ParityFiles(arena)
        self._core = core
        self._settings = settings
        self._kept = self._files.load()
        self._filling: int | None = None
        self._read: Counter[int] = Counter()
        self._folds: dict[int, Fold] = {}
        self._scratch: deque[Scratch] = deque()
        self._closed = False
        self.turns = asyncio.Semaphore(TURNS)
        """Limits concurrent fetches of lost shards' parts, so that parts prepared on other nodes do not wait long."""

    def made(self, checkpoint: CheckpointId, start: int) -> Parity | None:
        """Return the parity of `checkpoint` that the attempt with this epoch encoded.

        There is at most one; see `ParityEncoder.encode`.
        """
        wanted = (checkpoint, start)
        return next((one for one in self._kept.values() if (one.checkpoint, one.start) == wanted), None)

    def find(
        self, group: tuple[str, ...], checkpoint: CheckpointId, start: int, rank: int, root: bytes
    ) -> tuple[int, Parity] | None:
        """Return the buffer index and the parity block that cover the shard with digest `root`."""
        for index, parity in self._kept.items():
            same = (parity.group, parity.checkpoint, parity.start) == (group, checkpoint, start)
            found = parity.find(rank) if same else None
            if found is not None and found[1].shard.root_digest == root:
                return index, parity
        return None

    def inventory(self) -> tuple[Held, ...]:
        """Return all shards covered by parity on this node.

        Each is recoverable only with data from the rest of its group, which `baftd.checkpoint.recovery.parity_sources`
        checks.
        """
        return tuple(
            Held(one.shard, Source("peer", parity.keeper, parity.place(node)))
            for _, parity in sorted(self._kept.items())
            for node, shards in parity.shards.items()
            for one in shards
        )

    # ------------------------------------------------------------------ encoding

    def begin(self) -> int:
        """Reserve a buffer for the next parity block, invalidating its contents, and return its index.

        The buffer that holds the valid parity of the newest replicated checkpoint is never chosen. Raises `Degraded`
        while another block is being encoded.
        """
        busy = () if self._filling is None else (self._filling,)
        safe = self._core.newest_copied
        index = place_for(counting(self._kept, safe), busy, safe, self._core.history)
        if index is None:
            raise Degraded("another parity block is still being encoded.")
        self._filling = index
        self._kept.pop(index, None)
        if self._read[index]:  # readers keep the old memory; the new block gets its own
            self._folds.pop(index, None)
        return index

    def fold(self, place: int, length: int) -> Fold:
        """Return a zeroed XOR accumulator of `length` bytes in a reserved buffer. Blocks. Raises `NoRoom`,
        `OSError`.
        """
        self._files.begin(place)
        capacity = -(-max(1, length) // ROUND) * ROUND
        accumulator = self._folds.pop(place, None)
        if accumulator is None or not length <= accumulator.room <= 2 * capacity:
            del accumulator
            fd = self._files.make(place, capacity)
            try:
                self._check_room(capacity)
                accumulator = Fold(fd, capacity)
            finally:
                os.close(fd)
        accumulator.clear()
        self._folds[place] = accumulator
        return accumulator

    def finish(self, place: int, parity: Parity) -> None:
        """Mark the parity file as complete. Blocks. Raises `OSError`."""
        self._files.finish(place, parity)

    def end(self, place: int, parity: Parity | None) -> None:
        """End the reservation. `parity` is None if encoding failed; the memory is then kept for the next block."""
        self._filling = None
        if parity is not None:
            self._kept[place] = parity

    def look(self) -> None:
        """Free scratch memory from a restore, and parity that the group has superseded without this node.

        Call while the job is training.
        """
        self._free_scratch()
        view = self._core.last_view
        if view is None or view.peer is None or self._filling is not None:
            return
        if all(parity.checkpoint < view.peer for parity in self._kept.values()):
            for index in range(PLACES):
                self._kept.pop(index, None)
                self._folds.pop(index, None)
                self._files.remove(index)

    def drop(self, checkpoint: CheckpointId) -> None:
        """Discard the parity of a checkpoint."""
        for index in [index for index, parity in self._kept.items() if parity.checkpoint == checkpoint]:
            del self._kept[index]
            self._folds.pop(index, None)
            self._files.remove(index)

    def _check_room(self, need: int) -> None:
        preflight.check(self._settings.shm_dir, own=0, others=need, reserve=self._settings.memory_reserve)

    # ------------------------------------------------------------------ decoding

    def read(self, place: int, parity: Parity) -> memoryview:
        """Return a buffer's contents, which stay unchanged until `release_view`. Raises `OSError`."""
        accumulator = self._folds.get(place)
        if accumulator is not None:
            view = accumulator.view(0, parity.length)
        else:  # encoded by a previous daemon process
            fd = self._files.open(place)
            try:
                view = memoryview(mmap.mmap(fd, parity.length, prot=mmap.PROT_READ))
            finally:
                os.close(fd)
        self._read[place] += 1
        return view

    def was_read(self, place: int) -> None:
        """Release a view returned by `acquire_view`."""
        self._read[place] -= 1

    def scratch(self) -> Scratch:
        """Return scratch memory for one batch. Blocks. Raises `NoRoom`, `OSError`."""
        try:
            return self._scratch.pop()
        except IndexError:
            self._check_room(PORTION)
            fd = self._files.scratch(PORTION)
            try:
                return Scratch(fd, PORTION)
            except BaseException:
                os.close(fd)
                raise

    def give_back(self, scratch: Scratch) -> None:
        """Return scratch memory to the pool."""
        if self._closed:
            scratch.close()
        else:
            self._scratch.append(scratch)

    def close(self) -> None:
        """Free the scratch memory. Parity files are kept."""
        self._closed = True
        self._free_scratch()

    def _free_scratch(self) -> None:
        with contextlib.suppress(IndexError):  # worker threads pop concurrently
            while True:
                self._scratch.pop().close()
