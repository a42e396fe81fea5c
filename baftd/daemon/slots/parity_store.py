"""Parity that this node keeps for one job: which there is, where the next one goes, when it goes."""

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
"""Places are made in multiples of so many bytes: small states have another length at each step."""
PORTION = 32 << 20
"""Bytes that are rebuilt at once, if one chunk is not longer."""
TURNS = 4
"""Parts of lost shards that are fetched at once."""


class Scratch:
    """Memory for a portion of a lost shard. `fd` is open until `close`."""

    def __init__(self, fd: int, room: int) -> None:
        self.fd = fd
        self.fold = Fold(fd, room)

    def close(self) -> None:
        """Free it."""
        os.close(self.fd)


class KeptParity:
    """Belongs to the event loop, but for methods that block."""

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
        """For who fetches parts of lost shards: what waits elsewhere to be fetched does not wait for long."""

    def made(self, checkpoint: CheckpointId, start: int) -> Parity | None:
        """The parity of that checkpoint which the start of that epoch had made. There is one at most: see
        `Encoder.encode`."""
        wanted = (checkpoint, start)
        return next((one for one in self._kept.values() if (one.checkpoint, one.start) == wanted), None)

    def find(
        self, group: tuple[str, ...], checkpoint: CheckpointId, start: int, rank: int, root: bytes
    ) -> tuple[int, Parity] | None:
        """Place and parity that protect that very shard."""
        for place, parity in self._kept.items():
            same = (parity.group, parity.checkpoint, parity.start) == (group, checkpoint, start)
            found = parity.find(rank) if same else None
            if found is not None and found[1].shard.root_digest == root:
                return place, parity
        return None

    def inventory(self) -> tuple[Held, ...]:
        """All shards that are protected here. Each is a source only with what the rest of the group has:
        `baftd.checkpoint.recovery.parity_sources` finds out."""
        return tuple(
            Held(one.shard, Source("peer", parity.keeper, parity.place(node)))
            for _, parity in sorted(self._kept.items())
            for node, shards in parity.shards.items()
            for one in shards
        )

    # ------------------------------------------------------------------ making one

    def begin(self) -> int:
        """The place where the next parity goes: never the one with what counts of the newest checkpoint that is safe.
        What lies there counts for nothing from now on. Raises `Degraded` while another one is made."""
        busy = () if self._filling is None else (self._filling,)
        safe = self._core.newest_copied
        place = place_for(counting(self._kept, safe), busy, safe, self._core.history)
        if place is None:
            raise Degraded("other parity is still being made.")
        self._filling = place
        self._kept.pop(place, None)
        if self._read[place]:  # that goes on; the next parity gets other memory
            self._folds.pop(place, None)
        return place

    def fold(self, place: int, length: int) -> Fold:
        """The memory of a place that was begun, for `length` bytes. Blocks. Raises `NoRoom`, OSError."""
        self._files.begin(place)
        room = -(-max(1, length) // ROUND) * ROUND
        fold = self._folds.pop(place, None)
        if fold is None or not length <= fold.room <= 2 * room:
            del fold
            fd = self._files.make(place, room)
            try:
                self._check_room(room)
                fold = Fold(fd, room)
            finally:
                os.close(fd)
        fold.clear()
        self._folds[place] = fold
        return fold

    def finish(self, place: int, parity: Parity) -> None:
        """All of it is there. Blocks. Raises OSError."""
        self._files.finish(place, parity)

    def end(self, place: int, parity: Parity | None) -> None:
        """The parity is complete, or (None) will not be: then its memory is kept for the next one."""
        self._filling = None
        if parity is not None:
            self._kept[place] = parity

    def look(self) -> None:
        """The job trains: free what a restore took, and the parity of a group that has gone on without this node."""
        self._free_scratch()
        view = self._core.last_view
        if view is None or view.peer is None or self._filling is not None:
            return
        if all(parity.checkpoint < view.peer for parity in self._kept.values()):
            for place in range(PLACES):
                self._kept.pop(place, None)
                self._folds.pop(place, None)
                self._files.remove(place)

    def drop(self, checkpoint: CheckpointId) -> None:
        """Discard the parity of a checkpoint."""
        for place in [place for place, parity in self._kept.items() if parity.checkpoint == checkpoint]:
            del self._kept[place]
            self._folds.pop(place, None)
            self._files.remove(place)

    def _check_room(self, need: int) -> None:
        preflight.check(self._settings.shm_dir, own=0, others=need, reserve=self._settings.memory_reserve)

    # ------------------------------------------------------------------ reading one

    def read(self, place: int, parity: Parity) -> memoryview:
        """What lies in a place. It stays as it is until `was_read`. Raises OSError."""
        fold = self._folds.get(place)
        if fold is not None:
            view = fold.view(0, parity.length)
        else:  # made before the daemon started
            fd = self._files.open(place)
            try:
                view = memoryview(mmap.mmap(fd, parity.length, prot=mmap.PROT_READ))
            finally:
                os.close(fd)
        self._read[place] += 1
        return view

    def was_read(self, place: int) -> None:
        """That has ended."""
        self._read[place] -= 1

    def scratch(self) -> Scratch:
        """Memory for a portion. Blocks. Raises `NoRoom`, OSError."""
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
        """It can be used again."""
        if self._closed:
            scratch.close()
        else:
            self._scratch.append(scratch)

    def close(self) -> None:
        """Nothing more is rebuilt: free what that took. Places stay."""
        self._closed = True
        self._free_scratch()

    def _free_scratch(self) -> None:
        with contextlib.suppress(IndexError):  # threads take some, too
            while True:
                self._scratch.pop().close()
