"""Interface of the copy engine, which copies a rank's tensors into a slot concurrently with training.

    table = engine.prepare(segments)          once per layout
    engine.start(address, capacity, table)    at the step boundary: arm the copy and return
    engine.open_window(budget)                copy up to `budget` bytes at full speed
    engine.close_window(outside)              stop, or copy at `outside` bytes/s until the next window
    engine.timed(windows)                     alternative: windows that open at given times
    engine.open()                             alternative: copy continuously
    engine.flush(deadline)                    at the staging barrier: copy the rest at full speed
    engine.mutated()                          the segment that was written to during its copy, if any
    engine.chunk_digests()                    16 bytes per chunk, for the `Seal` message
    engine.copied(), engine.spans()           copy statistics and timeline
    engine.cancel()                           abort; no source is read after it returns

The *gate* is the engine's current permission to copy: closed, open, inside a window, or rate-limited between windows.

`factory.load_engine` chooses between two implementations: `native` (a pthread in the `baft_client._engine` extension,
which never takes the GIL) and `fallback` (a Python thread).

The caller must keep all source storage alive from `start` until `flush` returns True or `cancel` returns. Addresses are
plain integers and are not validated.
"""

from __future__ import annotations

import enum
from array import array
from collections.abc import Sequence
from typing import Literal, Protocol

import numpy as np
import numpy.typing as npt
from msgspec import Struct

from baftd.checkpoint.serialization.shard import CHUNK
from baftd.errors import UsageError

__all__ = [
    "CHUNK",
    "MAX_SPANS",
    "NO_LIMIT",
    "CopyEngine",
    "DeviceGate",
    "EngineGate",
    "EngineHooks",
    "EngineState",
    "Segment",
    "SegmentTable",
    "check_addresses",
    "check_timed",
    "first_difference",
    "pack_segments",
]

NO_LIMIT = (1 << 64) - 1
"""Budget of an unlimited window."""
MAX_SPANS = 1024
"""Maximum number of spans buffered for `spans()`. Further spans are dropped and counted."""


class Segment(Struct, frozen=True):
    """A contiguous range of source bytes and its offset in the serialized shard."""

    source: int
    """Address of the first byte."""
    offset: int
    """Byte offset from the destination address that is passed to `start`."""
    nbytes: int
    itemsize: int = 1
    """Element size in bytes. The canary samples whole elements."""


class EngineState(enum.IntEnum):
    """State of the engine. It is also published in the control page."""

    IDLE = 0
    """No copy is armed."""
    WAITING = 1
    """A copy is armed, but the gate is closed, the window's budget is spent, or the rate limit applies."""
    COPYING = 2
    DONE = 3
    """All bytes of the armed table are in the slot."""
    PAUSED = 4
    """Paused while this process forks."""
    HELD = 5
    """Stopped at a chunk boundary by a test hook."""
    ABSENT = 6
    """There is no thread: the engine was stopped, or this is a forked child."""


class EngineHooks(Struct, frozen=True):
    """Fault injection for tests. It cannot be enabled through settings.

    If either hook is set, the calling thread does not help in `flush`, so that chunks are copied in order.
    """

    throttle: int = 0
    """Rate limit in bytes per second, which also applies to `flush`. 0 means unlimited."""
    hold: bool = False
    """Stop before chunk number `ControlPage.hold_at` until that field is raised (state HELD)."""


class SegmentTable(Protocol):
    """Segments prepared for an engine, reusable at every step."""

    @property
    def count(self) -> int:
        """Number of segments."""

    @property
    def total(self) -> int:
        """Total size of the segments in bytes."""

    @property
    def chunks(self) -> int:
        """Number of digests: ceil(nbytes / CHUNK) per segment."""

    def update(self, addresses: npt.NDArray[np.uint64]) -> None:
        """Set all source addresses from a uint64 array of shape (count,). Raises `UsageError` during a copy."""


class CopyEngine(Protocol):
    """A copy engine. Only `cancel` and the properties are thread-safe."""

    name: Literal["native", "python"]
    digests: bool
    """Whether the engine computes digests. If not, `chunk_digests` is empty and the daemon computes them."""

    @property
    def state(self) -> EngineState:
        """Current state. ABSENT after `stop` and in a forked child."""

    @property
    def busy(self) -> bool:
        """Whether a thread is copying a block right now, which can be the case just after a window closes."""

    def prepare(self, segments: Sequence[Segment]) -> SegmentTable:
        """Build a table for `start`, `canary` and `compare`. Raises `UsageError` for overlaps or invalid sizes."""

    def start(
        self,
        destination: int,
        capacity: int,
        table: SegmentTable,
        *,
        expected: bytes = b"",
        canary: bytes = b"",
        populate: bool = False,
        salvageable: bool = True,
    ) -> None:
        """Arm a copy of `table` to `capacity` writable bytes at `destination`. Does not block or change the gate.

        Args:
            destination: Address that the segments' offsets are relative to.
            capacity: Size of the destination in bytes.
            table: The segments to copy.
            expected: Empty, or 16 bytes per chunk: the digest of what the destination holds, or zeros. A chunk with a
                digest is hashed first, and copied in a second pass only if it differs. Budgets, rate limits, `copied`
                and `spans` count the bytes of both passes. Ignored by an engine without `digests`.
            canary: Empty, or the result of `canary` at the step boundary. Each source is then compared with it while
                its blocks are read, and so is each segment's finished copy. See `mutated`.
            populate: The destination is not in the page tables yet. Map it in batches instead of taking page faults.
            salvageable: Report a finished copy without mutations in the control page, so that the daemon can use it if
                this process dies before the seal.

        Raises:
            UsageError: A copy is unfinished, an argument does not fit the table, or the engine is ABSENT.
        """

    def open(self) -> None:
        """Open the gate indefinitely, so that the armed copy runs without windows."""

    def open_window(self, budget: int = NO_LIMIT) -> None:
        """Open a window in which up to `budget` bytes are copied at full speed. Does not block.

        The budget is never exceeded, but up to 4 KiB of it may stay unused because blocks are not split more finely.
        Windows are numbered from 0 after `start`, including those with nothing to copy or a zero budget (which do not
        wake the thread). A window that is already open is closed first.
        """

    def close_window(self, outside: int = 0) -> None:
        """Close the gate, or continue at `outside` bytes per second until the next window. Does not block.

        The change takes effect within 256 KiB, or within 1 MiB for the Python engine after `open`. Timed windows stay
        in effect.
        """

    def timed(self, windows: Sequence[tuple[int, int, int]]) -> None:
        """Schedule windows for the armed copy, each as (begin, end, bytes) with times in CLOCK_MONOTONIC ns.

        The copy thread runs them regardless of the gate, but a window from `open_window` takes priority while it has
        budget left. `start`, `flush` and `cancel` clear them, and another call replaces them. Ignored if no copy is
        armed.

        Raises:
            UsageError: The windows overlap, are out of order, or end before they begin.
        """

    def flush(self, deadline: float) -> bool:
        """Copy the rest at full speed, ignoring the gate and rate limit, then close the gate. Releases the GIL.

        Returns:
            True if every byte is in the slot or no copy is armed. False if `deadline` seconds passed (the copy stays
            armed), the copy was canceled meanwhile, or the engine is ABSENT.
        """

    def cancel(self) -> None:
        """Abort the armed copy and close the gate. No source or slot memory is accessed after this returns."""

    def progress(self) -> int:
        """Return how many bytes of the armed copy are in the slot."""

    def copied(self) -> tuple[int, int, int]:
        """Return the bytes of the latest copy that were processed inside windows, outside windows, and in `flush`.

        The counts remain valid after the copy finishes or is canceled. `start` resets them.
        """

    def unchanged(self) -> int:
        """Return the bytes of the latest copy that matched their expected digests and were not written."""

    def mutated(self) -> int:
        """Return the first segment that was seen to change during the latest copy, or -1. The copy still finishes."""

    def retained(self) -> bytes:
        """Return the latest copy's `expected` digests, with zeros for each chunk that it may have written.

        They describe the destination even if the copy was canceled. Raises `UsageError` while it is unfinished.
        """

    def spans(self) -> bytes:
        """Return the periods of copying since the last call, as `baftd.scheduling.events` records sorted by start.

        The kind is COPY_INSIDE, COPY_OUTSIDE or COPY_FENCE, `stage` is -1 and `amount` is in bytes. `micro` is the
        window number, or -2 - index for a timed window, or -1 outside windows. A span ends with its window, after 5 ms
        without a block, or after 20 ms of rate-limited copying. Once the state is DONE, all spans of the copy are
        available. Spans from `flush` can overlap because two threads copy.
        """

    @property
    def spans_lost(self) -> int:
        """Total number of spans dropped because the buffer was full."""

    def chunk_digests(self) -> bytes:
        """Return the 16-byte xxh3-128 digest of each chunk, in segment order.

        They describe the destination, even if a source changed meanwhile. Raises `UsageError` until the copy is done.
        """

    def canary(self, table: SegmentTable) -> bytes:
        """Return a fixed-size fingerprint per segment, computed from up to 16 elements including the first and last."""

    def compare(self, table: SegmentTable, destination: int) -> tuple[int, int] | None:
        """Return the first (segment, byte offset) at which a source differs from its copy at `destination`, or None."""

    def common_digests(self, first: bytes, second: bytes) -> bytes:
        """Return the digests that are equal in two tables, with zeros for the others. Empty if their sizes differ."""

    def put_digests(self, table: bytearray, indices: bytes, digests: bytes) -> None:
        """Write each digest into `table` at its index. `indices` are packed 64-bit integers."""

    def copy_digest(self, source: int, destination: int, nbytes: int) -> bytes:
        """Copy a range synchronously and return the 16-byte digest of each chunk."""

    def digest(self, address: int, nbytes: int) -> bytes:
        """Return the 16-byte digest of each chunk of a range."""

    def stop(self) -> None:
        """Cancel the copy and join the thread. Called automatically at interpreter exit."""


class EngineGate(Protocol):
    """The part of `CopyEngine` that windows use. Safe to call from any thread, even if no copy is armed."""

    def open_window(self, budget: int, /) -> None:
        """Copy up to `budget` bytes. Windows are numbered from 0 in each step."""

    def close_window(self, outside: int, /) -> None:
        """Stop within 256 KiB, or continue at `outside` bytes per second if that is nonzero."""


class DeviceGate(Protocol):
    """The part of a device copy that windows use."""

    def anchor(self, ordinal: int, budget: int) -> None:
        """Enqueue a copy of up to `budget` bytes after the last launched operation. Never blocks or raises."""

    def passed(self, ordinal: int) -> None:
        """Mark the end of window `ordinal`: the device's idle gap ends with the operation that was just launched."""


def pack_segments(segments: Sequence[Segment]) -> npt.NDArray[np.uint64]:
    """Validate segments and return them as rows of (source, offset, nbytes, itemsize)."""
    rows = np.array([(s.source, s.offset, s.nbytes, s.itemsize) for s in segments], dtype=np.uint64).reshape(
        len(segments), 4
    )
    for index, s in enumerate(segments):
        if s.itemsize < 1 or s.nbytes % s.itemsize:
            raise UsageError(f"segment {index}: size {s.nbytes} is not a multiple of the element size {s.itemsize}.")
        if s.source == 0 and s.nbytes:
            raise UsageError(f"segment {index}: {s.nbytes} bytes at address 0.")
    filled = rows[rows[:, 2] > 0]
    order = np.argsort(filled[:, 1], kind="stable")
    begins, ends = filled[order, 1], filled[order, 1] + filled[order, 2]
    if (ends < begins).any() or (ends[:-1] > begins[1:]).any():
        raise UsageError("two segments have overlapping destinations.")
    return rows


def check_timed(windows: Sequence[tuple[int, int, int]]) -> npt.NDArray[np.uint64]:
    """Return timed windows as uint64 rows of (begin, end, bytes). Raises `UsageError` if they are invalid."""
    try:
        flat = array("Q", (value for begin, end, nbytes in windows for value in (begin, end, nbytes)))
    except (OverflowError, ValueError, TypeError) as error:
        raise UsageError(
            f"timed windows must be (begin, end, bytes) tuples of non-negative integers: {error}."
        ) from error
    rows = np.frombuffer(flat, dtype=np.uint64).reshape(-1, 3)
    wrong = rows[:, 1] <= rows[:, 0]
    wrong[1:] |= rows[1:, 0] < rows[:-1, 1]
    if wrong.any():
        index = int(np.argmax(wrong))
        raise UsageError(f"timed window {index} ends before it begins, or overlaps the previous window.")
    return rows


def check_addresses(addresses: npt.NDArray[np.uint64], count: int) -> npt.NDArray[np.uint64]:
    """Return `addresses` as a contiguous array. Raises `UsageError` unless it holds `count` uint64 values."""
    if addresses.dtype != np.uint64 or addresses.shape != (count,):
        raise UsageError(f"addresses are {addresses.dtype}{addresses.shape}, not uint64({count},).")
    return np.ascontiguousarray(addresses)


def first_difference(before: bytes, after: bytes, count: int) -> int:
    """Return the index of the first of `count` segments whose canary differs, or -1."""
    if before == after:
        return -1
    if len(before) != len(after) or count < 1:
        return 0
    a = np.frombuffer(before, dtype=np.uint8).reshape(count, -1)
    b = np.frombuffer(after, dtype=np.uint8).reshape(count, -1)
    return int(np.nonzero((a != b).any(axis=1))[0][0])
