"""Compute copy bandwidth, overlap and stall from device counters or from the daemon's step timings."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from baft_client.source import DeviceCounters
from baftd.scheduling.events import EventKind, unpack_events
from baftd.tools.selftest.protocol import JOB, Measurements
from baftd.wire.client import Connection
from baftd.wire.messages import TraceReply, TraceRequest

__all__ = ["measure_device", "measure_host"]

_GIB = 1 << 30
_COPIES = (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE)


def measure_device(counters: DeviceCounters, before: DeviceCounters) -> Measurements | None:
    """Summarize the copies that device events have timed since `before`. Return None if there were none."""
    return _summarize(
        counters.snapshots - before.snapshots,
        (
            counters.bytes_in_windows - before.bytes_in_windows,
            counters.bytes_overlapped - before.bytes_overlapped,
            counters.bytes_at_barrier - before.bytes_at_barrier,
        ),
        counters.copy_seconds - before.copy_seconds,
        counters.stall_seconds - before.stall_seconds,
        counters.enqueue_seconds - before.enqueue_seconds,
    )


def measure_host(socket: Path, rank: int, warmup: int) -> Measurements | None:
    """Summarize the host copies that a rank has reported after its first `warmup`. Return None if there were none."""
    with Connection(socket) as connection:
        trace = connection.request(TraceRequest(job=JOB))
    assert isinstance(trace, TraceReply)
    # The first step boundary allocates the slots.
    steps = [step for step in trace.steps if step.copied and step.rank == rank][max(1, warmup) :]
    nbytes: Counter[EventKind] = Counter()
    nanoseconds: Counter[EventKind] = Counter()
    for step in steps:
        for event in unpack_events(step.events):
            nbytes[event.kind] += event.amount
            nanoseconds[event.kind] += event.end - event.begin
    inside, outside, at_barrier = (nbytes[kind] for kind in _COPIES)
    return _summarize(
        len(steps),
        (inside, outside, at_barrier),
        sum(nanoseconds[kind] for kind in _COPIES) * 1e-9,
        (nanoseconds[EventKind.BOUNDARY] + nanoseconds[EventKind.FENCE]) * 1e-9,
    )


def _summarize(
    snapshots: int,
    nbytes: tuple[int, int, int],
    copy_seconds: float,
    stall_seconds: float,
    enqueue_seconds: float | None = None,
) -> Measurements | None:
    in_windows, overlapped, _ = nbytes
    total = sum(nbytes)
    if not (snapshots and total and copy_seconds > 0):
        return None
    return Measurements(
        bytes_per_second=total / copy_seconds,
        overlap=(in_windows + overlapped) / total,
        in_windows=in_windows / total,
        stall_seconds=stall_seconds / snapshots,
        copy_seconds=copy_seconds / snapshots,
        enqueue_seconds_per_gib=None if enqueue_seconds is None else enqueue_seconds * _GIB / total,
    )
