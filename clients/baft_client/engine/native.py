"""The native copy engine: a Python wrapper for the C extension `baft_client._engine`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np
import numpy.typing as npt

from baft_client.engine.base import (
    NO_LIMIT,
    EngineHooks,
    EngineState,
    Segment,
    SegmentTable,
    check_addresses,
    check_timed,
    pack_segments,
)
from baft_client.engine.fallback import digest_chunks
from baftd.errors import UsageError
from baftd.memory.control import ControlPage

_INTERFACE = 3
"""The version of the bindings in csrc/_engine.c. An editable install can have an older build of them."""

try:
    from baft_client import _engine
except ImportError as error:  # built without a compiler, or installed for another interpreter
    AVAILABLE = False
    UNAVAILABLE_REASON = str(error)
else:
    AVAILABLE = getattr(_engine, "INTERFACE", 1) == _INTERFACE
    UNAVAILABLE_REASON = "" if AVAILABLE else f"{_engine.__file__} was built from another version of baftd"

__all__ = ["AVAILABLE", "UNAVAILABLE_REASON", "NativeEngine", "NativeTable"]


class NativeTable:
    """A segment table in C memory."""

    def __init__(self, segments: Sequence[Segment]) -> None:
        self.native = _engine.Table(pack_segments(segments).tobytes())

    @property
    def count(self) -> int:
        """Number of segments."""
        return self.native.count

    @property
    def total(self) -> int:
        """Total size of the segments in bytes."""
        return self.native.total

    @property
    def chunks(self) -> int:
        """Number of digests."""
        return self.native.chunks

    def update(self, addresses: npt.NDArray[np.uint64]) -> None:
        """Set the source addresses. Raises `UsageError` while the table is being copied."""
        addresses = check_addresses(addresses, self.native.count)
        try:
            self.native.update(addresses.ctypes.data, len(addresses))
        except RuntimeError as error:
            raise UsageError(f"cannot change the sources of a segment table: {error}.") from error


def _as_native_table(table: SegmentTable) -> _engine.Table:
    if not isinstance(table, NativeTable):
        raise UsageError(
            f"the native engine cannot use a {type(table).__name__}; build the table with its own prepare()."
        )
    return table.native


class NativeEngine:
    """A `CopyEngine` that runs in a pthread. See the protocol for the full contract of each method."""

    name: Literal["native", "python"] = "native"

    def __init__(self, control: ControlPage | None, *, nice: int = 0, hooks: EngineHooks | None = None) -> None:
        hooks = hooks or EngineHooks()
        self.digests: bool = _engine.digests
        self.native = _engine.Engine(control.fd if control else -1, nice, hooks.throttle, hooks.hold)
        """The C object. `Windows` calls its `open_window` and `close_window` directly."""

    @property
    def state(self) -> EngineState:
        """Current state."""
        return EngineState(self.native.state)

    @property
    def busy(self) -> bool:
        """Whether a thread is copying a block."""
        return self.native.busy

    def prepare(self, segments: Sequence[Segment]) -> NativeTable:
        """Build a segment table."""
        return NativeTable(segments)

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
        """Arm a copy."""
        try:
            self.native.start(destination, capacity, _as_native_table(table), expected, canary, populate, salvageable)
        except (RuntimeError, ValueError) as error:
            raise UsageError(f"the copy engine ({self.state.name}) cannot start: {error}.") from error

    def open(self) -> None:
        """Open the gate."""
        self.native.open()

    def open_window(self, budget: int = NO_LIMIT) -> None:
        """Open a window."""
        self.native.open_window(budget)

    def close_window(self, outside: int = 0) -> None:
        """Close the window."""
        self.native.close_window(outside)

    def timed(self, windows: Sequence[tuple[int, int, int]]) -> None:
        """Schedule timed windows."""
        rows = check_timed(windows)
        self.native.timed(rows.ctypes.data, len(rows))

    def flush(self, deadline: float) -> bool:
        """Copy the rest, with help from the calling thread."""
        return self.native.flush(deadline, True)

    def cancel(self) -> None:
        """Abort the copy."""
        self.native.cancel()

    def progress(self) -> int:
        """Return the number of bytes in the slot."""
        return self.native.progress

    def copied(self) -> tuple[int, int, int]:
        """Return the bytes copied inside windows, outside windows, and in `flush`."""
        return self.native.copied()

    def unchanged(self) -> int:
        """Return the bytes that matched their expected digests."""
        return self.native.unchanged

    def mutated(self) -> int:
        """Return the first segment that changed during the copy, or -1."""
        return self.native.mutated

    def retained(self) -> bytes:
        """Return the expected digests of the chunks that were not written."""
        try:
            return self.native.retained()
        except RuntimeError as error:
            raise UsageError(f"no retained digests: {error}.") from error

    def spans(self) -> bytes:
        """Return the periods of copying since the last call."""
        return self.native.spans()

    @property
    def spans_lost(self) -> int:
        """Number of spans dropped because the buffer was full."""
        return self.native.spans_lost

    def chunk_digests(self) -> bytes:
        """Return the chunk digests of the finished copy."""
        try:
            return self.native.digests()
        except RuntimeError as error:
            raise UsageError(f"no digests: {error}.") from error

    def canary(self, table: SegmentTable) -> bytes:
        """Return an 8-byte fingerprint per segment."""
        return _engine.canary(_as_native_table(table))

    def compare(self, table: SegmentTable, destination: int) -> tuple[int, int] | None:
        """Return the first (segment, byte offset) that differs, or None."""
        return _engine.compare(_as_native_table(table), destination)

    def common_digests(self, first: bytes, second: bytes) -> bytes:
        """Return the digests that are equal in two tables, with zeros for the others."""
        return _engine.common_digests(first, second)

    def put_digests(self, table: bytearray, indices: bytes, digests: bytes) -> None:
        """See `CopyEngine`."""
        _engine.put_digests(table, indices, digests)

    def copy_digest(self, source: int, destination: int, nbytes: int) -> bytes:
        """Copy a range synchronously and return its chunk digests."""
        digests = _engine.bulk(source, destination, nbytes)
        return digests if self.digests else digest_chunks(destination, nbytes)

    def digest(self, address: int, nbytes: int) -> bytes:
        """Return the chunk digests of a range."""
        return _engine.bulk(address, 0, nbytes) if self.digests else digest_chunks(address, nbytes)

    def stop(self) -> None:
        """Stop and join the thread."""
        self.native.stop()
