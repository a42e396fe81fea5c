"""Fixed-width step events, recorded by the training thread and read by the daemon and the CLI.

An event is 32 bytes, little-endian:

    kind u8 | 0 u8 | stage i16 | micro-batch i32 | begin u64 | end u64 | amount u64

`begin` and `end` are CLOCK_MONOTONIC nanoseconds. `stage` and `micro` are -1 where they do not apply. `EventKind`
documents their other uses, and the meaning of `amount`, for each kind.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from baftd.errors import FormatError

__all__ = ["EVENT_BYTES", "OPERATIONS", "WAITS", "Event", "EventKind", "pack_event", "pack_event_into", "pack_order",
           "raw_events", "unpack_events", "unpack_order"]  # fmt: skip


class EventKind(enum.IntEnum):
    """The type of an event. The values are part of the wire format."""

    FORWARD = 1
    BACKWARD = 2
    """Full backward pass: input and weight gradients."""
    INPUT_GRAD = 3
    WEIGHT_GRAD = 4
    REDUCE = 5
    """Data-parallel reduction of a stage's gradients."""

    WAIT_RECV = 16
    WAIT_SEND = 17
    WAIT_MIXED = 18
    """Wait for a batch of both sends and receives."""
    WAIT_COLLECTIVE = 19
    """Wait for a collective such as all-reduce, all-gather, reduce-scatter or barrier. `amount` is the bytes, if
    known.
    """
    WAIT_DATA = 20
    """Wait for the next data batch."""
    TAIL = 21
    """From the end of the schedule (or of the backward pass) to the staging barrier."""

    SCHEDULE = 32
    """A call to `schedule.step()`."""
    BOUNDARY = 33
    """The training thread's stall in `ckpt.step()`."""
    FENCE = 34
    """The staging barrier. `amount` is the number of bytes not yet copied when it began."""
    SYNCHRONIZE = 35
    """The part of a device-wide synchronization that waited only for a copy. A step's first one may be empty."""

    WINDOW = 48
    """A copy window was opened. `stage` is the EventKind of the wait, `micro` is the window's index in the step, and
    `amount` is its budget in bytes (2**64 - 1 for no limit).
    """
    COPY_INSIDE = 49
    """The copy engine ran inside a window. `amount` is the bytes copied."""
    COPY_OUTSIDE = 50
    """The copy engine ran while no window was open. `amount` is the bytes copied."""
    COPY_FENCE = 51
    """The copy engine ran at the staging barrier. `amount` is the bytes copied."""


OPERATIONS = frozenset(
    {EventKind.FORWARD, EventKind.BACKWARD, EventKind.INPUT_GRAD, EventKind.WEIGHT_GRAD, EventKind.REDUCE}
)
"""Kinds that occupy the device."""
WAITS = frozenset(
    {EventKind.WAIT_RECV, EventKind.WAIT_SEND, EventKind.WAIT_MIXED, EventKind.WAIT_COLLECTIVE, EventKind.WAIT_DATA}
)
"""Kinds in which the training thread is blocked on communication or data."""

_EVENT = struct.Struct("<BxhiQQQ")
EVENT_BYTES = _EVENT.size
pack_event_into = _EVENT.pack_into
"""`pack_event_into(buffer, offset, *event)` writes a record in place."""
raw_events = _EVENT.iter_unpack
"""`raw_events(batch)` yields plain tuples (kind, stage, micro, begin, end, amount), five times faster than
`unpack_events`.
"""
_ORDER = struct.Struct("<Bxhi")
_KINDS = {int(kind): kind for kind in EventKind}


class Event(NamedTuple):
    """One event.

    `micro` is the micro-batch, `begin` and `end` are CLOCK_MONOTONIC ns, and `amount` depends on `kind`.
    """

    kind: EventKind
    stage: int
    micro: int
    begin: int
    end: int
    amount: int = 0


def pack_event(event: Event) -> bytes:
    """Serialize an event to its 32-byte record."""
    return _EVENT.pack(*event)


def unpack_events(data: bytes) -> Iterator[Event]:
    """Yield the events of a batch, skipping unknown kinds. Raise FormatError if the batch is truncated."""
    if len(data) % EVENT_BYTES:
        raise FormatError(f"invalid event batch: expected a multiple of {EVENT_BYTES} bytes, got {len(data)}.")
    for kind, stage, micro, begin, end, amount in _EVENT.iter_unpack(data):
        known = _KINDS.get(kind)
        if known is not None:
            yield tuple.__new__(Event, (known, stage, micro, begin, end, amount))  # a third of the time of `Event()`


def pack_order(operations: Iterable[tuple[int, int, int]]) -> bytes:
    """Serialize a rank's (kind, stage, micro-batch) operations in order, 8 bytes each."""
    return b"".join(_ORDER.pack(*operation) for operation in operations)


def unpack_order(data: bytes) -> tuple[tuple[EventKind, int, int], ...]:
    """Parse the output of `pack_order`. Raise FormatError if it is truncated or contains a non-operation kind."""
    if len(data) % _ORDER.size:
        raise FormatError(f"invalid operation order: expected a multiple of {_ORDER.size} bytes, got {len(data)}.")
    operations = []
    for kind, stage, micro in _ORDER.iter_unpack(data):
        known = _KINDS.get(kind)
        if known not in OPERATIONS:
            raise FormatError(f"invalid operation order: event kind {kind} is not an operation.")
        operations.append((EventKind(kind), stage, micro))
    return tuple(operations)
