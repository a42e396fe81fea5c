"""A shard writer with private slots, for tests that need no daemon."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from baft_client.engine.base import CHUNK
from baft_client.engine.factory import load_engine
from baft_client.snapshot.shard_writer import Sealed, ShardWriter, Snapshot
from baft_client.source import Source
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.serialization.header import parse_shard_header, plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.memory.control import ControlPage
from baftd.memory.slot_file import SlotFile
from tests.support.engines import MIB, noise

SIZES = (3, 1000, 70_000, MIB + 1, CHUNK + 4096)
SLOTS = 3


class Rank:
    """A shard writer with its tensors, and the daemon's part of granting and releasing slots."""

    def __init__(self, directory: Path, engine: Literal["native", "python"]) -> None:
        self.arrays = [noise(size, size) for size in SIZES]
        self.sources = [
            Source(TensorEntry(f"t{i}", "U8", array.shape, array.nbytes), array.ctypes.data, array)
            for i, array in enumerate(self.arrays)
        ]
        self.layout = plan_shard([source.entry for source in self.sources], 4096, job="job", rank=0, world=1)
        self.files = {n: SlotFile.create(directory / f"slot{n}", self.layout.capacity) for n in range(SLOTS)}
        self.control = ControlPage.create(directory / "control", rank=0)
        self.engine = load_engine(self.control, prefer=engine)
        self.writer = ShardWriter(self.layout, self.sources, self.engine, self.files)
        self.generations = [0] * SLOTS
        self.step = 0

    def stage(self, slot: int, *, new_grant: bool = True) -> Snapshot:
        self.generations[slot] += new_grant
        self.step += 1
        return self.writer.stage(
            slot, self.generations[slot], FencingToken(1, "0" * 32), step=self.step, updates=self.step,
            sources=self.sources, small=b"x" * (self.step % 7), recheck=None, writer=(0, 0), now=0.0,
        )  # fmt: skip

    def complete(self, snapshot: Snapshot, *, audit: bool = False) -> int:
        """Copy and seal a staged snapshot, compare the slot with the tensors, and return the bytes copied."""
        self.writer.start_copy(snapshot, audit=audit)
        result = self.writer.seal(snapshot, updates=None, deadline=60.0)
        assert isinstance(result, Sealed)
        file = self.files[snapshot.slot]
        for array, placement in zip(self.arrays, self.layout.by_index, strict=True):
            assert file.pread(placement.offset, placement.nbytes) == array.tobytes()
        assert file.digest_chunks(self.layout.chunks(snapshot.header.small_length)) == result.digests
        assert parse_shard_header(file.pread(0, self.layout.data_offset)).step == self.step
        return sum(SIZES) - snapshot.bytes_unchanged

    def save(self, slot: int) -> int:
        return self.complete(self.stage(slot))

    def overwrite(self, slot: int) -> None:
        self.generations[slot] += 1
        self.files[slot].pwrite(b"\xff" * self.layout.capacity, 0)

    def close(self) -> None:
        self.writer.close()
        self.engine.stop()
        self.control.close()
