"""Time a read from the device during a copy, with and without gaps, and choose the `device_copy_gaps` setting."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import NamedTuple

from baft_client.device._gaps import CHUNK_BYTES
from baft_client.device.runtime import Direction, pack
from baft_client.device.streams import DeviceStreams, Marker, poll_until
from baftd.errors import Degraded
from baftd.tools.selftest.protocol import Reads

CHUNKS = 16
REPEATS = 3
MIN_WAIT = 0.25
"""The share of a copy's time from which a read counts as having waited for it."""
MAX_SLOWDOWN = 1.5
"""The factor by which gaps may lengthen a copy."""


class Timing(NamedTuple):
    """The seconds that a read took, and the copy during which it began."""

    read: float
    copy: float


def measure_reads(streams: DeviceStreams, read: Callable[[], object], state_bytes: int, timeout: float) -> Reads:
    """Time `read` during copies of up to twice `state_bytes`. The device must be idle. Raises `Degraded`."""
    runtime = streams.runtime
    chunk_bytes = min(CHUNK_BYTES, 2 * state_bytes // CHUNKS)

    def wait_for(marker: Marker) -> None:
        if not poll_until(partial(streams.is_done, marker), timeout):
            raise Degraded(f"{runtime.name} did not finish a copy within {timeout:g} s.")

    def time_read() -> float:
        began = time.perf_counter()
        read()
        return time.perf_counter() - began

    def time_copy(*, with_gaps: bool) -> Timing:
        began = streams.mark(stream)
        with runtime.gap_launcher(scratch, stream) as launch_gap:
            for _ in range(CHUNKS):
                runtime.enqueue(chunk, Direction.TO_HOST, stream)
                if with_gaps:
                    launch_gap()
        ended = streams.mark(stream)
        wait_for(began)
        read_seconds = time_read()
        wait_for(ended)
        return Timing(read_seconds, streams.elapsed_ns(began, ended) * 1e-9)

    with runtime.current(), ExitStack() as allocations:
        stream = streams.stream("copy")
        source = runtime.allocate_device(chunk_bytes)
        allocations.callback(runtime.free_device, source)
        scratch = runtime.prepare_gaps()
        allocations.callback(runtime.free_device, scratch)
        target = runtime.allocate_host(chunk_bytes)
        allocations.callback(runtime.free_host, target)
        chunk = pack([(target, source.start, chunk_bytes)])
        idle_read = median(time_read() for _ in range(REPEATS))
        in_use = allocations.pop_all()  # after an error, the device may still write to them
        unbroken = [time_copy(with_gaps=False) for _ in range(REPEATS)]
        with_gaps = [time_copy(with_gaps=True) for _ in range(REPEATS)]
        in_use.close()
    return judge_reads(idle_read, _median_timing(unbroken), _median_timing(with_gaps))


def _median_timing(timings: list[Timing]) -> Timing:
    return Timing(median(timing.read for timing in timings), median(timing.copy for timing in timings))


def judge_reads(idle_read: float, unbroken: Timing, with_gaps: Timing) -> Reads:
    """Recommend gaps if they let a read pass a copy that it would otherwise wait for."""
    result = partial(
        Reads,
        idle_read_seconds=idle_read,
        read_seconds=unbroken.read,
        read_seconds_with_gaps=with_gaps.read,
        copy_seconds=unbroken.copy,
        copy_seconds_with_gaps=with_gaps.copy,
    )
    notable_wait = MIN_WAIT * unbroken.copy
    if idle_read > notable_wait:
        return result(use="auto", text="The copy was too short to show whether reads wait for it. Raise --size.")
    if unbroken.read - idle_read < notable_wait:
        return result(use="false", text="Reads do not wait for a copy on this device, so it needs no gaps.")
    if unbroken.read - with_gaps.read < notable_wait:
        return result(use="false", text="Reads wait for a copy even with gaps. Avoid them early in a step.")
    if with_gaps.copy > MAX_SLOWDOWN * unbroken.copy:
        return result(use="false", text="Gaps slow down the copy too much. Avoid reads early in a step.")
    return result(use="true", text="Without gaps, a read such as loss.item() waits for the rest of a snapshot's copy.")
