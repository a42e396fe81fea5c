"""Conversion of a step's report from host time, which shows only launches, to device time. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from baft_client.device.interface import WindowTiming
from baftd.scheduling.events import OPERATIONS, WAITS, Event, EventKind, pack_event, unpack_events
from baftd.wire.messages import Timings

__all__ = ["DeviceStep", "Span", "retime"]

Span = tuple[int, int, int]
"""Begin and end in ns after the step boundary, and the number of a window or the bytes of a copy."""


@dataclass(frozen=True)
class DeviceStep:
    """One period as the device ran it."""

    begun: int
    """CLOCK_MONOTONIC ns at which the device passed the step boundary."""
    period: int
    copied: bool = False
    """Whether the fields below describe a snapshot."""
    windows: Sequence[Span] = ()
    copies: Sequence[Span] = ()
    barrier: Span | None = None
    """The wait at the staging barrier, or None if there was no barrier."""
    boundary_stall: int | None = None
    """The ns that the compute stream lost at the step boundary, or None if it was waiting for the host."""
    boundary_overlap: int = 0
    """The ns of the host's time at the step boundary during which the device was still computing."""
    barrier_host_wait: int = 0
    """The ns for which the copy blocked the host at the staging barrier. `barrier` shows what the device lost."""
    synchronizations: Sequence[Span] = ()
    """The times, possibly empty, for which device-wide synchronizations awaited only the copy."""
    timing: WindowTiming = WindowTiming.SAMPLED
    enqueue_ns: int = 0
    """The host's time for enqueuing `copies`."""
    exposed_enqueue_ns: Mapping[int, int] = field(default_factory=dict)
    """See `Transfer.exposed_enqueue_ns`."""


def retime(message: Timings, step: DeviceStep) -> Timings:
    """Replace the host's measurements in `message` with the device's."""
    host_stall = max(0, message.held_ns - message.fence_ns - step.boundary_overlap)
    copies = list(_classify(step))
    # With some windows missing, the events would mislead the planner and the search for stragglers.
    message.events = b"" if step.timing is WindowTiming.COPYING_ONLY else _pack_events(message, step, copies)
    message.off_sample = step.timing is not WindowTiming.SAMPLED
    message.begun, message.period, message.device_timed, message.overruns = step.begun, step.period, True, 0
    if step.copied:
        message.in_windows, message.outside, message.at_fence = (
            sum(copy.amount for copy in copies if copy.kind is kind)
            for kind in (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE)
        )
    if step.barrier is not None:
        message.fence_ns = max(message.fence_ns - step.barrier_host_wait, step.barrier[1] - step.barrier[0])
    message.fence_ns += sum(end - begin for begin, end, _ in step.synchronizations) + _stall_in_windows(step)
    message.held_ns = message.fence_ns + (host_stall if step.boundary_stall is None else step.boundary_stall)
    return message


def _stall_in_windows(step: DeviceStep) -> int:
    """Return the ns for which windows stayed open only because the host was still enqueuing their copies.

    No event shows when a window would have ended. One that ends with the host's work counts in full, and one that lasts
    twice as long has hidden that work.
    """
    stall = 0
    for begin, end, number in step.windows:
        length, enqueuing = end - begin, step.exposed_enqueue_ns.get(number, 0)
        stall += max(0, min(length, 2 * enqueuing - length))
    return stall


def _pack_events(host: Timings, step: DeviceStep, copies: Sequence[Event]) -> bytes:
    host_events = list(unpack_events(host.events)) if step.copied else []
    events = [*_map_events(host_events, host, step), *_clip(copies, step)]
    events += (
        Event(EventKind.SYNCHRONIZE, -1, -1, step.begun + begin, step.begun + min(end, step.period))
        for begin, end, _ in step.synchronizations
        if 0 <= begin <= step.period
    )
    return b"".join(map(pack_event, events))


def _map_events(events: Sequence[Event], host: Timings, step: DeviceStep) -> Iterator[Event]:
    """Yield the windows and the barrier at their device times, with operations and waits stretched between them."""
    measured = {number: (begin, end) for begin, end, number in step.windows}
    knots = [(host.begun, 0), (host.begun + host.period, step.period)]
    others = []
    for event in events:
        times = None
        if event.kind is EventKind.WINDOW:
            times = measured.get(event.micro)
        elif event.kind is EventKind.FENCE and step.barrier is not None:
            times = step.barrier[:2]
        elif event.kind in OPERATIONS or event.kind is EventKind.SCHEDULE or (measured and event.kind in WAITS):
            others.append(event)
        if times is not None:
            knots += zip((event.begin, event.end), times, strict=True)
            yield event._replace(begin=step.begun + times[0], end=step.begun + times[1])
    if others:
        knots.sort()
        on_host = np.array([time - host.begun for time, _ in knots])
        on_device = np.maximum.accumulate([time for _, time in knots])
        spans = np.array([(event.begin - host.begun, event.end - host.begun) for event in others])
        for event, (begin, end) in zip(others, np.interp(spans, on_host, on_device).tolist(), strict=True):
            yield event._replace(begin=step.begun + int(begin), end=step.begun + int(end))


def _classify(step: DeviceStep) -> Iterator[Event]:
    """Split each copy into the parts that ran in a window, during computation, and while training waited for it."""
    phases = [(begin, end, EventKind.COPY_INSIDE, number) for begin, end, number in step.windows]
    phases += [(*wait[:2], EventKind.COPY_FENCE, -1) for wait in (*step.synchronizations, step.barrier) if wait]
    phases.sort()
    first = 0
    for begin, end, nbytes in step.copies:
        end = max(end, begin + 1)
        while first < len(phases) and phases[first][1] <= begin:
            first += 1
        cuts = []  # the end, kind and window of each part
        for opens, closes, kind, number in phases[first:]:
            if opens >= end:
                break
            cuts += [(opens, EventKind.COPY_OUTSIDE, -1), (min(closes, end), kind, number)]
        at, counted = begin, 0
        for until, kind, number in [*cuts, (end, EventKind.COPY_OUTSIDE, -1)]:
            if until > at:
                total = nbytes * (until - begin) // (end - begin)
                yield Event(kind, -1, number, at, until, total - counted)
                at, counted = until, total


def _clip(copies: Sequence[Event], step: DeviceStep) -> Iterator[Event]:
    """Yield the parts of the copies that lie in the period, at the same rate. Staged bytes can take longer."""
    for copy in copies:
        begin, end = max(0, copy.begin), min(step.period, copy.end)
        if begin < end:
            amount = copy.amount * (end - begin) // (copy.end - copy.begin)
            yield copy._replace(begin=step.begun + begin, end=step.begun + end, amount=amount)
