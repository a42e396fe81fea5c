"""Helpers for testing the copy engines against a plain memory buffer."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt
import xxhash

from baft_client.engine.base import CHUNK, CopyEngine, EngineHooks, EngineState, Segment, SegmentTable
from baft_client.engine.factory import load_engine
from baft_client.engine.fallback import PythonEngine
from baft_client.engine.native import NativeEngine
from baftd.errors import UsageError
from baftd.memory.control import ControlPage

Bytes = npt.NDArray[np.uint8]
MIB = 1 << 20


def noise(nbytes: int, seed: int = 0) -> Bytes:
    """Return reproducible random bytes."""
    return np.random.default_rng(seed).integers(0, 256, nbytes, dtype=np.uint8)


def expected_digests(arrays: Sequence[Bytes]) -> bytes:
    """Return the chunk digests that an engine must produce for these sources."""
    return b"".join(
        xxhash.xxh3_128_digest(array[at : at + CHUNK].data) for array in arrays for at in range(0, array.nbytes, CHUNK)
    )


def soon(condition: Callable[[], bool], what: str, timeout: float = 20.0) -> None:
    """Wait for `condition`, at most `timeout` seconds."""
    until = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < until, f"not within {timeout} s: {what}"
        time.sleep(0.0005)


class Rig:
    """An engine with its control page and a destination buffer that has guard margins."""

    MARGIN = 4096

    def __init__(
        self, directory: Path, name: Literal["native", "python"], *, room: int = 0, hooks: EngineHooks | None = None
    ) -> None:
        self.control = ControlPage.create(directory / f"{time.monotonic_ns()}.control", rank=0)
        self.engine: CopyEngine = load_engine(self.control, prefer=name, hooks=hooks)
        self.arrays: list[Bytes] = []
        self._memory = np.full(room + 2 * self.MARGIN, 0xAA, dtype=np.uint8)
        self.image = self._memory[self.MARGIN : self.MARGIN + room]

    def table(self, arrays: Sequence[Bytes], *, gap: int = 0, itemsize: int = 1) -> SegmentTable:
        """Build a table that packs the arrays `gap` bytes apart, growing the destination as needed."""
        self.arrays = list(arrays)
        self.offsets = [0] * len(arrays)
        at = gap
        for index, array in enumerate(arrays):
            self.offsets[index] = at
            at += array.nbytes + gap
        if at > self.image.nbytes:
            self._memory = np.full(at + 2 * self.MARGIN, 0xAA, dtype=np.uint8)
            self.image = self._memory[self.MARGIN : self.MARGIN + at]
        return self.engine.prepare(
            [
                Segment(array.ctypes.data if array.nbytes else 0, offset, array.nbytes, itemsize)
                for array, offset in zip(arrays, self.offsets, strict=True)
            ]
        )

    def start(self, table: SegmentTable) -> None:
        """Wipe the destination and arm a copy into it."""
        self._memory[:] = 0xAA
        self.engine.start(self.image.ctypes.data, self.image.nbytes, table)

    def check(self) -> None:
        """Assert that every source was copied and hashed, and that no other byte was written."""
        assert self.engine.state == EngineState.DONE
        rest = self._memory.copy()
        for array, offset in zip(self.arrays, self.offsets, strict=True):
            region = slice(self.MARGIN + offset, self.MARGIN + offset + array.nbytes)
            assert np.array_equal(self._memory[region], array)
            rest[region] = 0xAA
        assert (rest == 0xAA).all()
        assert self.engine.chunk_digests() == (expected_digests(self.arrays) if self.engine.digests else b"")

    def close(self) -> None:
        """Stop the engine and remove the page."""
        self.engine.stop()
        self.control.close()
        self.control.path.unlink()


def copy_verify(engine: CopyEngine, source: int, destination: int, nbytes: int, digests: bytes) -> int:
    """Copy a range and return the index of the first chunk that does not match its digest, or -1."""
    found = engine.copy_digest(source, destination, nbytes)
    if found == digests:
        return -1
    if len(found) != len(digests):
        raise UsageError(f"{len(digests) // 16} digests for {len(found) // 16} chunks.")
    return next(i for i in range(len(found) // 16) if found[16 * i : 16 * i + 16] != digests[16 * i : 16 * i + 16])


def set_pace(engine: CopyEngine, bytes_per_second: int) -> None:
    """Limit the copy rate after `open()`; 0 means full speed. Windows and `flush` ignore the limit."""
    if isinstance(engine, NativeEngine):
        engine.native.pace(bytes_per_second)
    elif isinstance(engine, PythonEngine) and not engine._absent:
        with engine._changed:
            engine._gate.pace, engine._not_before = bytes_per_second, 0
            engine._notify()
