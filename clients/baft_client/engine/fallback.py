"""Pure-Python copy engine, used when the C extension is missing.

It implements all of `CopyEngine`, but more slowly. The thread needs the GIL between blocks, and a trainer that is busy
in Python releases it only every 5 ms, so copying 256 MiB can take seconds instead of 30 ms. Each block is copied with
`memmove`, checked for mutations and hashed with python-xxhash. `fallback_gate` decides when blocks may be copied. The
control page records only whether the copy is complete, unless a test uses the hold hook.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
import weakref
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import xxhash

from baft_client.engine.base import (
    CHUNK,
    NO_LIMIT,
    EngineHooks,
    EngineState,
    Segment,
    SegmentTable,
    check_addresses,
    check_timed,
    pack_segments,
)
from baft_client.engine.fallback_gate import BLOCK, BlockGrant, CopyGate, SpanLog
from baftd.checkpoint.serialization.fingerprints import hash_elements, sample_indices
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import UsageError
from baftd.memory.control import ControlPage, Gate
from baftd.scheduling.events import EventKind

__all__ = ["PythonEngine", "PythonTable", "digest_chunks"]

_FLUSH_BLOCK = 1 << 20
"""Block size in `flush`, in bytes."""
_CANARY_BYTES = 8
_NO_DIGEST = bytes(DIGEST_BYTES)
_SHORT_BLOCK = 64 << 10
"""Blocks of up to this many bytes are copied without releasing the GIL."""
_memcmp = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(
    ("memcmp", ctypes.PyDLL(None))
)
"""Keeps the GIL, because reacquiring it can take much longer than comparing a block."""


def _memory(address: int, nbytes: int) -> memoryview:
    """Return a view of the bytes at `address`."""
    return memoryview((ctypes.c_char * nbytes).from_address(address)).cast("B")


def digest_chunks(address: int, nbytes: int) -> bytes:
    """Return the 16-byte xxh3-128 digest of each chunk of a range."""
    chunks = (_memory(address + at, min(CHUNK, nbytes - at)) for at in range(0, nbytes, CHUNK))
    return b"".join(xxhash.xxh3_128_digest(chunk) for chunk in chunks)


class PythonTable:
    """A segment table stored as NumPy rows of (source, offset, nbytes, itemsize)."""

    def __init__(self, segments: Sequence[Segment]) -> None:
        self.rows = pack_segments(segments)
        self.count = len(segments)
        self.total = int(self.rows[:, 2].sum())
        self.extent = int((self.rows[:, 1] + self.rows[:, 2]).max(initial=0))
        self.order = [
            (index, at, min(CHUNK, s.nbytes - at))
            for index, s in enumerate(segments)
            for at in range(0, s.nbytes, CHUNK)
        ]
        """All chunks in copy order, as (segment, offset in the segment, length)."""
        self.users = 0
        self._samples: list[npt.NDArray[np.uint8]] | None = None
        self._picks = [np.array(sample_indices(s.nbytes // s.itemsize), np.intp) for s in segments]

    @property
    def chunks(self) -> int:
        """Number of digests."""
        return len(self.order)

    def update(self, addresses: npt.NDArray[np.uint64]) -> None:
        """Set the source addresses. Raises `UsageError` while the table is being copied."""
        addresses = check_addresses(addresses, self.count)
        if self.users:
            raise UsageError("cannot change the sources of a segment table: a copy is in progress.")
        if not np.array_equal(self.rows[:, 0], addresses):
            self.rows[:, 0] = addresses
            self._samples = None

    def _elements(self, segment: int, address: int) -> npt.NDArray[np.uint8]:
        _, _, nbytes, itemsize = self.rows[segment].tolist()
        return np.frombuffer(_memory(address, nbytes) if nbytes else b"", dtype=np.uint8).reshape(-1, itemsize)

    def canary(self, segment: int, copy: int | None = None) -> bytes:
        """Return the fingerprint of a segment's source, or of its copy at the address `copy`."""
        if self._samples is None:
            self._samples = [self._elements(index, source) for index, source in enumerate(self.rows[:, 0].tolist())]
        elements = self._samples[segment] if copy is None else self._elements(segment, copy)
        return hash_elements(elements[self._picks[segment]].tobytes(), elements.shape[1])


def _as_python_table(table: SegmentTable) -> PythonTable:
    if not isinstance(table, PythonTable):
        raise UsageError(
            f"the Python engine cannot use a {type(table).__name__}; build the table with its own prepare()."
        )
    return table


class PythonEngine:
    """A `CopyEngine` that runs in a Python thread. See the protocol for the full contract of each method.

    A thread holds `_block_lock` while it copies one block, and `_changed` guards all other state. Never acquire
    `_block_lock` while holding `_changed`.
    """

    name: Literal["native", "python"] = "python"
    digests: bool = True

    def __init__(self, control: ControlPage | None, *, hooks: EngineHooks | None = None) -> None:
        self._hooks = hooks or EngineHooks()
        self._control = control
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._block_lock = threading.Lock()
        self._flushing = self._quit = self._paused = self._held = self._copying = False
        self._gate = CopyGate()
        self._spans = SpanLog()
        self._not_before = self._pace = self._copies = 0
        self._changes = 0
        """Incremented on every state change, so that the thread does not miss a wakeup."""
        self._unpaced = False
        self._table: PythonTable | None = None
        self._destination = 0
        self._chunk = self._at = self._copied = self._unchanged = 0
        self._expected = bytearray()
        self._canary, self._mutated, self._salvageable = b"", -1, True
        self._hash: Any = None
        self._digests: list[bytes] = []
        self._thread = threading.Thread(
            target=_run, args=(weakref.ref(self), self._changed), name="baft-copy", daemon=True
        )
        self._thread.start()
        _install_fork_handlers()
        _engines.add(self)

    # ------------------------------------------------------------------ control

    @property
    def _absent(self) -> bool:
        return self._quit or os.getpid() != self._pid

    @property
    def _has_remaining(self) -> bool:
        return self._table is not None and self._chunk < self._table.chunks

    @property
    def state(self) -> EngineState:
        """Current state."""
        if self._absent:
            return EngineState.ABSENT
        if self._table is None:
            return EngineState.IDLE
        if not self._has_remaining:
            return EngineState.DONE
        if self._paused:
            return EngineState.PAUSED
        if self._copying:
            return EngineState.COPYING
        return EngineState.HELD if self._held else EngineState.WAITING

    @property
    def busy(self) -> bool:
        """Whether a thread is copying a block."""
        return self._copying

    def prepare(self, segments: Sequence[Segment]) -> PythonTable:
        """Build a segment table."""
        return PythonTable(segments)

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
        """Arm a copy. `populate` is ignored: page faults cost little compared with waiting for the GIL."""
        python_table = _as_python_table(table)
        if self._absent or self._has_remaining:
            raise UsageError(
                f"the copy engine ({self.state.name}) cannot start: it is stopped or has an unfinished copy."
            )
        if python_table.extent > capacity:
            raise UsageError(
                f"the segments end at byte {python_table.extent}, but the destination has only {capacity} bytes."
            )
        if expected and len(expected) != DIGEST_BYTES * python_table.chunks:
            raise UsageError(f"{len(expected)} bytes of expected digests for {python_table.chunks} chunks.")
        if canary and len(canary) != _CANARY_BYTES * python_table.count:
            raise UsageError(f"{len(canary)} bytes of canary for {python_table.count} segments.")
        with self._changed:
            self._table, self._destination = python_table, destination
            self._canary, self._mutated, self._salvageable = canary, -1, salvageable
            self._chunk = self._at = self._copied = self._unchanged = 0
            self._expected = bytearray(expected or _NO_DIGEST * python_table.chunks)
            self._digests = []
            self._held = False
            self._copies += 1
            self._gate.arm()
            python_table.users += bool(python_table.chunks)
            self._publish_total(0)
            if self._hooks.hold and self._control is not None:
                self._publish(self.state)
                self._control.set("copies", self._control.get("copies") + 1)
            self._notify()

    def open(self) -> None:
        """Open the gate."""
        if not self._absent:
            with self._changed:
                self._gate.mode = Gate.OPEN
                self._notify()

    def open_window(self, budget: int = NO_LIMIT) -> None:
        """Open a window."""
        if not self._absent:
            with self._changed:
                self._gate.open_window(budget)
                if budget and self._has_remaining:
                    self._notify()

    def close_window(self, outside: int = 0) -> None:
        """Close the window."""
        if not self._absent:
            with self._changed:
                self._gate.close_window(outside)
                if outside and self._has_remaining:
                    self._notify()

    def timed(self, windows: Sequence[tuple[int, int, int]]) -> None:
        """Schedule timed windows."""
        rows = check_timed(windows)
        if not self._absent:
            with self._changed:
                if self._has_remaining:
                    self._gate.set_timed(rows)
                    self._notify()

    def flush(self, deadline: float) -> bool:
        """Copy the rest in the calling thread, because the engine's thread would have to compete for the GIL."""
        if self._absent:
            return False
        table, until = self._table, time.monotonic() + deadline
        with self._changed:
            self._gate.reset()
            self._flushing = True
        try:
            while self._has_remaining and self._table is table:
                left = until - time.monotonic()
                if left <= 0:
                    return False
                if self._paused or not self._copy_block(fence=True):
                    with self._changed:
                        self._changed.wait(min(left, self._wait_time()))
            return self._table is table
        finally:
            with self._changed:
                self._gate.reset()
                self._flushing = False
                self._notify()

    def cancel(self) -> None:
        """Abort the copy."""
        if self._absent:
            return
        with self._changed:
            table, left = self._table, self._has_remaining
            self._table = None
            self._publish_total(0)
            self._gate.reset()
            self._notify()
        with self._block_lock:  # wait for the block in flight; no further block starts
            if table is not None and left and table.users:
                table.users -= 1

    def progress(self) -> int:
        """Return the number of bytes in the slot."""
        return self._copied if self._table is not None and not self._absent else 0

    def copied(self) -> tuple[int, int, int]:
        """Return the bytes copied inside windows, outside windows, and in `flush`."""
        inside, outside, fence = self._gate.copied.values()
        return inside, outside, fence

    def unchanged(self) -> int:
        """Return the bytes that matched their expected digests."""
        return self._unchanged

    def mutated(self) -> int:
        """Return the first segment that changed during the copy, or -1."""
        return self._mutated

    def retained(self) -> bytes:
        """Return the expected digests of the chunks that were not written."""
        if self._has_remaining:
            raise UsageError("no retained digests: a copy is in progress.")
        return bytes(self._expected)

    def spans(self) -> bytes:
        """Return the periods of copying since the last call."""
        if self._absent:
            return b""
        with self._changed:
            return self._spans.take()

    @property
    def spans_lost(self) -> int:
        """Number of spans dropped because the buffer was full."""
        return self._spans.lost

    def chunk_digests(self) -> bytes:
        """Return the chunk digests of the finished copy."""
        if self._table is None or self._has_remaining or self._absent:
            raise UsageError("no digests: the copy is not done.")
        return b"".join(self._digests)

    def canary(self, table: SegmentTable) -> bytes:
        """Return an 8-byte fingerprint per segment."""
        return b"".join(map(_as_python_table(table).canary, range(table.count)))

    def compare(self, table: SegmentTable, destination: int) -> tuple[int, int] | None:
        """Return the first (segment, byte offset) that differs, or None."""
        python_table = _as_python_table(table)
        for index, begin, length in python_table.order:
            source, offset = int(python_table.rows[index, 0]), int(python_table.rows[index, 1])
            original = np.frombuffer(_memory(source + begin, length), dtype=np.uint8)
            copy = np.frombuffer(_memory(destination + offset + begin, length), dtype=np.uint8)
            if not np.array_equal(original, copy):
                return index, begin + int(np.argmax(original != copy))
        return None

    def common_digests(self, first: bytes, second: bytes) -> bytes:
        """Return the digests that are equal in two tables, with zeros for the others."""
        if len(first) != len(second):
            return b""
        a, b = (np.frombuffer(table, dtype=f"S{DIGEST_BYTES}") for table in (first, second))
        return np.where(a == b, a, b"").tobytes()

    def put_digests(self, table: bytearray, indices: bytes, digests: bytes) -> None:
        """See `CopyEngine`."""
        dtype = f"V{DIGEST_BYTES}"
        np.frombuffer(table, dtype)[np.frombuffer(indices, np.uint64)] = np.frombuffer(digests, dtype)

    def copy_digest(self, source: int, destination: int, nbytes: int) -> bytes:
        """Copy a range synchronously and return its chunk digests."""
        ctypes.memmove(destination, source, nbytes)
        return digest_chunks(destination, nbytes)

    def digest(self, address: int, nbytes: int) -> bytes:
        """Return the chunk digests of a range."""
        return digest_chunks(address, nbytes)

    def stop(self) -> None:
        """Stop and join the thread."""
        if self._absent:
            return
        self.cancel()
        with self._changed:
            self._quit = True
            self._notify()
        self._thread.join()
        self._publish(EngineState.ABSENT)

    # ------------------------------------------------------------------ copying

    def _notify(self) -> None:
        self._changes += 1
        self._changed.notify_all()

    def _wait_time(self) -> float:
        """Return the seconds to sleep: until the rate limit or a timed window allows a block, or 1 ms for a hook."""
        wake = self._gate.wake
        return max(0.0, min((wake - time.monotonic_ns()) * 1e-9, 1.0)) if wake else 0.001

    def _publish(self, state: EngineState) -> None:
        if self._hooks.hold and self._control is not None and not self._control.closed:
            self._control.set("bytes_copied", self._copied)
            self._control.set("chunks_done", self._chunk)
            self._control.set("engine", state)

    def _publish_total(self, nbytes: int) -> None:
        """Publish whether the copy is complete, which the daemon needs to salvage the slot if this process dies."""
        if self._control is not None and not self._control.closed:
            self._control.set("bytes_copied", nbytes)
            self._control.set("bytes_total", nbytes)
            self._control.set("engine", EngineState.DONE if nbytes else EngineState.IDLE)

    def _can_copy(self) -> bool:
        return self._has_remaining and not self._paused and not self._quit and (self._flushing or not self._gate.idle)

    def _within_rate_limit(self, grant: BlockGrant, now: int) -> bool:
        """Return whether the rate limits allow the block to start. If not, set the gate's `wake` time."""
        pace = min((p for p in (self._hooks.throttle, grant.pace) if p), default=0)
        if not pace:
            self._unpaced = True
            return True
        # Time spent in a window earns no credit, and a delay owed from before the window still applies.
        if pace != self._pace or (self._unpaced and self._not_before < now):
            self._not_before = now
        self._pace, self._unpaced = pace, False
        if now < self._not_before:
            self._gate.wake = min(self._gate.wake or self._not_before, self._not_before)
            return False
        self._not_before = max(self._not_before, now - 10_000_000) + grant.nbytes * 10**9 // pace
        return True

    def _next_block(self, table: PythonTable, now: int, *, fence: bool) -> BlockGrant | None:
        """Return the next block of the current chunk that may be copied at `now`, or None."""
        want = table.order[self._chunk][2] - self._at
        if fence:
            self._gate.wake = 0
            limit = BLOCK if self._hooks.throttle else _FLUSH_BLOCK
            grant: BlockGrant | None = BlockGrant(EventKind.COPY_FENCE, -1, 0, min(want, limit), 0)
        else:
            grant = self._gate.next_block(now, min(want, BLOCK) if self._hooks.throttle else want)
        return grant if grant is not None and self._within_rate_limit(grant, now) else None

    def _is_intact(self, table: PythonTable, segment: int, copy: int | None = None) -> bool:
        """Return whether the samples of a source, or of its copy at the address `copy`, are those of the boundary."""
        return not self._canary or self._canary.startswith(table.canary(segment, copy), _CANARY_BYTES * segment)

    def _process(self, table: PythonTable, segment: int, start: int, nbytes: int, *, comparing: bool) -> bool:
        """Hash a block, after copying it unless `comparing`. Return False if its source was seen to change."""
        source, target = int(table.rows[segment, 0]) + start, self._destination + int(table.rows[segment, 1]) + start
        if comparing:
            intact = self._is_intact(table, segment)
            self._hash.update(_memory(source, nbytes))
            return intact and self._is_intact(table, segment)
        copy = _memory(target, nbytes)
        if nbytes <= _SHORT_BLOCK:
            copy[:] = _memory(source, nbytes)
        else:
            ctypes.memmove(target, source, nbytes)
        # A write that entered the copy is either still in the samples, or has been undone before the comparison.
        intact = not self._canary or (self._is_intact(table, segment) and not _memcmp(target, source, nbytes))
        self._hash.update(copy)
        return intact

    def _copy_block(self, *, fence: bool) -> bool:
        """Copy one block. Return False if the gate, budget, rate limit, test hook or a fork prevents that."""
        with self._block_lock:
            with self._changed:
                table = self._table
                if table is None or not self._can_copy():
                    return False
                if self._hooks.hold and self._at == 0 and self._control is not None:
                    self._held = self._chunk >= self._control.get("hold_at")
                    if self._held:
                        self._gate.wake = 0
                        self._publish(EngineState.HELD)
                        return False
                now = time.monotonic_ns()
                grant = self._next_block(table, now, fence=fence)
                if grant is None:
                    return False
                self._gate.spend(grant)
                segment, begin, length = table.order[self._chunk]
                _, offset, size, _ = table.rows[segment].tolist()
                at, n, copy = self._at, grant.nbytes, self._copies
                entry = slice(DIGEST_BYTES * self._chunk, DIGEST_BYTES * (self._chunk + 1))
                comparing = self._expected[entry] != _NO_DIGEST
                if at == 0:
                    self._hash = xxhash.xxh3_128()
                self._copying = True
            intact = self._process(table, segment, begin + at, n, comparing=comparing)
            with self._changed:
                self._copying = False
                self._spans.add(grant, copy, now, time.monotonic_ns())
                self._gate.copied[grant.kind] += n
                if self._table is not table:
                    return True  # canceled meanwhile
                self._at += n
                if not comparing:
                    self._copied += n
                elif self._at == length and self._hash.digest() == self._expected[entry]:
                    self._copied += length
                    self._unchanged += length
                elif self._at == length:  # copy the chunk in a second pass
                    self._expected[entry], self._at = _NO_DIGEST, 0
                if begin + self._at == size:
                    intact = intact and self._is_intact(table, segment, self._destination + offset)
                if not intact and self._mutated < 0:
                    self._mutated, self._salvageable = segment, False
                if self._at == length:
                    self._digests.append(self._hash.digest())
                    self._at = 0
                    self._chunk += 1
                    if not self._has_remaining:
                        table.users -= 1
                        self._publish_total(table.total if self._salvageable else 0)
                        self._notify()
                self._publish(self.state)
            return True


_engines: weakref.WeakSet[PythonEngine] = weakref.WeakSet()


def _run(reference: weakref.ref[PythonEngine], changed: threading.Condition) -> None:
    """Run the copy thread. It holds no reference while it sleeps, so that an unused engine can be collected."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    while True:
        engine = reference()
        if engine is None or engine._quit:
            return
        seen = engine._changes
        copied = not engine._flushing and engine._copy_block(fence=False)
        with changed:
            sleep = None
            if not copied and seen == engine._changes:
                if engine._flushing or not engine._can_copy() or not (engine._gate.wake or engine._held):
                    sleep = 1.0  # any change that ends this state notifies the condition
                else:
                    sleep = engine._wait_time()
            del engine
            if sleep is not None:
                changed.wait(sleep)


def _pause_all() -> None:
    for engine in list(_engines):
        engine._paused = True
    for engine in list(_engines):
        # Wait for the block in flight, with a timeout so that a fork cannot hang.
        if engine._block_lock.acquire(timeout=2.0):
            engine._block_lock.release()


def _resume_all() -> None:
    for engine in list(_engines):
        engine._paused = False
        with engine._changed:
            engine._notify()


_installed = False


def _install_fork_handlers() -> None:
    global _installed
    if not _installed:
        _installed = True
        os.register_at_fork(before=_pause_all, after_in_parent=_resume_all)
