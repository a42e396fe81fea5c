"""Copy device tensors by address into page-locked slot memory, on a dedicated stream.

At the step boundary, the copy stream waits for the compute stream, so that it sees the complete state. Without copy
windows, it then copies everything concurrently with the next step. With copy windows (`gated`), each `anchor` enqueues
a share of the bytes for the gap after the last launched kernel. At the staging barrier, the copier enqueues the
remainder and makes the next update wait for the last copy. Volatile tensors and the samples for the mutation check are
copied on the compute stream, before anything can modify them. `baft_client.adapter.device_budget` describes how bytes
are divided among the gaps.

Two features may be unavailable, which costs time but not correctness:

- Without a handle to the compute stream, the host waits instead of the device: for the computation at the step
  boundary, and for the copies at the staging barrier.
- Without page-locked slot memory, copies block the calling thread. Everything is then copied at the staging barrier,
  and `flush` checks the deadline between blocks.

A device error aborts the snapshot, never the training. Methods that the session calls raise `Degraded`, which counts as
a skipped snapshot; methods that hooks call never raise. While the device might still be writing to a slot, no new
snapshot starts, so a late copy can never corrupt a sealed one.
"""

from __future__ import annotations

import ctypes
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from baft_client.adapter.device_budget import PIECE, GapEstimator, RemainingBytes
from baft_client.source import Source
from baft_mindspore._runtime import ComputeStream, DeviceRuntime
from baftd.errors import Degraded
from baftd.telemetry import get_logger

__all__ = ["StreamCopier"]

SAMPLE_SIZE = 16
"""Number of elements per tensor sampled for the mutation check."""
POLL_INTERVAL = 0.0002
"""Seconds between event queries when the host has to wait."""
COPY_TIMEOUT = 60.0
"""Seconds to wait for enqueued copies of volatile tensors, or for those of a canceled snapshot."""
PIECES_PER_BLOCK = 64
"""Number of pieces copied between deadline checks when copies block the calling thread."""
MAX_PENDING_GAPS = 1024
"""Maximum number of gaps whose timing has not been read yet. Older ones are dropped."""
INSIDE, OUTSIDE, LATE = range(3)
"""Indices of the byte counters: copied in windows, outside windows, and at the staging barrier."""


class _Sample(NamedTuple):
    """Evenly spaced elements of a tensor: `rows` of `width` bytes, `pitch` apart, at `offset` in the sample buffer."""

    name: str
    address: int
    width: int
    pitch: int
    rows: int
    offset: int


class StreamCopier:
    """Implements `DeviceCopier` for one device. `Source.address` is the tensor's device address."""

    def __init__(
        self,
        runtime: DeviceRuntime,
        computing: ComputeStream,
        *,
        piece: int = PIECE,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        """Create a copier.

        Args:
            runtime: The device's runtime library.
            computing: The framework's compute stream.
            piece: Bytes per copy call; see `baft_client.adapter.device_budget`.
            clock: Returns monotonic time in seconds.
            pause: Sleeps for a number of seconds.
        """
        self.lost_reason = ""
        """Why the device might still be writing to a slot, or "" if its state is known."""
        self._runtime = runtime
        self._compute = computing
        self._piece = piece
        self._clock = clock
        self._pause = pause
        self._registered: list[int] = []
        self._locked = False
        """True if all slot memory is page-locked."""
        self._stream = 0
        self._free_events: list[int] = []
        """Events that can be reused."""
        self._sample_buffer = self._sample_capacity = 0
        """Address of the sample buffer, and the size in bytes of each half (before and after the copy)."""
        self._stable: list[tuple[Source, int]] = []
        self._remainder = RemainingBytes((), piece)
        self._samples: list[_Sample] = []
        self._last_events: dict[int, int] = {}
        """Maps each stream with possibly unfinished copies to the event after them, or 0 if none was recorded yet."""
        self._copied = [0, 0, 0]
        self._at_barrier = True
        self._open_gaps: list[tuple[int, int, int]] = []
        """(ordinal, start event, compute stream) of the gaps that have started."""
        self._closed_gaps: deque[tuple[int, int, int]] = deque()
        """(ordinal, start event, end event) of the gaps whose duration has not been read."""
        self._gaps = GapEstimator()
        self._windows_enabled = self._timing_enabled = True
        """Whether copy windows and gap timing are enabled. A device error disables each of them."""
        self._warned: set[str] = set()
        self._log = get_logger("mindspore")

    # ------------------------------------------------------------ slots

    def slots(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Page-lock the mapped slots, and release the resources of the previous ones. Never raises."""
        self.cancel()
        if self.lost_reason:  # keep memory locked while the device might still write to it
            return
        try:
            with self._runtime.current():
                self._release()
                failed = [address for address, nbytes in ranges if not self._register(address, nbytes)]
                self._locked = not failed
        except Degraded as error:
            self._locked = False
            self._warn_once("no_device", error, "device tensors cannot be snapshotted")

    def _register(self, address: int, nbytes: int) -> bool:
        try:
            self._runtime.register_host(address, nbytes)
        except Degraded as error:
            self._warn_once(
                "not_registered",
                error,
                "device tensors are copied just before the optimizer update, which blocks training",
            )
            return False
        self._registered.append(address)
        return True

    def _release(self) -> None:
        """Release all runtime resources. Failures are logged and skipped."""
        runtime = self._runtime
        for _, start_event, end_event in self._closed_gaps:
            self._free_events += start_event, end_event
        self._closed_gaps.clear()
        resources: list[tuple[Callable[[int], None], int]] = []
        resources += ((runtime.unregister_host, address) for address in self._registered)
        resources += ((runtime.destroy_event, event) for event in self._free_events)
        if self._stream:
            resources.append((runtime.destroy_stream, self._stream))
        if self._sample_buffer:
            resources.append((runtime.free_host, self._sample_buffer))
        self._registered, self._free_events = [], []
        self._stream = self._sample_buffer = self._sample_capacity = 0
        for release, handle in resources:
            try:
                release(handle)
            except Degraded as error:
                self._warn_once("not_released", error, "the resource stays allocated until this process exits")

    # ------------------------------------------------------------ from step boundary to staging barrier

    def start(self, jobs: Sequence[tuple[Source, int]], *, gated: bool = False) -> None:
        """Enqueue the copy of each source to its address.

        If `gated`, enqueue only the volatile sources and leave the stable ones to the copy windows.

        Raises:
            Degraded: A device call failed, or an earlier copy is not known to have finished.
        """
        self.cancel()
        if self.lost_reason:
            raise Degraded(self.lost_reason, hint="Restart the training process to take snapshots again.")
        self._copied = [0, 0, 0]
        with self._runtime.current():
            self._read_gaps()
            compute_stream = self._compute.stream()
            if not compute_stream:
                self._compute.synchronize()
            if not self._stream:
                self._stream = self._runtime.create_stream()
            stable = [job for job in jobs if job[0].entry.kind == "stable"]
            self._plan_samples(source for source, _ in stable)
            stream = compute_stream or self._stream
            for source, address in jobs:
                if source.entry.kind == "volatile":
                    self._copy(address, source.address, source.entry.nbytes, stream)
            self._sample(0, stream)
            complete = self._record_last_event(stream)
            if compute_stream:
                self._runtime.wait(self._stream, complete)
            elif not self._await([complete], self._clock() + COPY_TIMEOUT):
                raise Degraded(f"The device did not finish copying the volatile tensors within {COPY_TIMEOUT:.0f} s.")
            self._stable, self._remainder = stable, RemainingBytes([job[0].entry.nbytes for job in stable], self._piece)
            self._at_barrier = False
            if self._locked and not gated:
                self._enqueue(None, OUTSIDE)

    def anchor(self, ordinal: int, budget: int) -> None:
        """Enqueue this gap's share of the bytes after the last launched kernel. Never blocks on a copy or raises.

        A device error is logged once and defers the copy to the staging barrier.
        """
        if self._at_barrier or not (self._locked and self._windows_enabled):
            return
        try:
            with self._runtime.current():
                self._anchor(ordinal, budget)
        except Degraded as error:
            self._disable_windows(error)

    def _anchor(self, ordinal: int, budget: int) -> None:
        compute_stream, start_event = self._compute.stream(), 0
        if compute_stream:
            start_event = self._record_event(compute_stream)
            self._open_gaps.append((ordinal, start_event, compute_stream))
            share = self._gaps.share(ordinal, self._remainder.left, self._piece)
            budget = budget if share is None else share
        if self._remainder.left and budget > 0:
            if start_event:
                self._runtime.wait(self._stream, start_event)
            self._enqueue(budget, INSIDE)

    def passed(self, ordinal: int) -> None:
        """Record the end of a gap, after the awaited operation has been launched. Never raises."""
        ended = [gap for gap in self._open_gaps if gap[0] == ordinal]
        if not (ended and self._timing_enabled and self._windows_enabled):
            return
        try:
            with self._runtime.current():
                self._compute.stream()  # called for its side effect of launching pending operations
                for gap in ended:
                    _, start_event, compute_stream = gap
                    self._closed_gaps.append((ordinal, start_event, self._record_event(compute_stream)))
                    self._open_gaps.remove(gap)
        except Degraded as error:
            self._disable_windows(error)

    def _disable_windows(self, error: Degraded) -> None:
        self._windows_enabled = False
        self._warn_once(
            "no_windows", error, "copy windows are disabled: device tensors are copied just before the optimizer update"
        )

    def rest(self) -> None:
        """Run the staging barrier: enqueue the remaining bytes and order later device work after the copies.

        Without a compute stream handle or page-locked memory, only `flush` provides this ordering. Raises Degraded.
        """
        if self._at_barrier:
            return
        self._at_barrier = True
        if self._locked:
            with self._runtime.current():
                self._finish()

    def _finish(self) -> None:
        self._enqueue(None, LATE)
        self._sample(self._sample_capacity, self._stream)
        last = self._record_last_event(self._stream)
        if compute_stream := self._compute.stream():
            self._runtime.wait(compute_stream, last)

    def flush(self, deadline: float) -> bool:
        """Run the staging barrier and wait for the copies. Return False after `deadline` seconds. Raises Degraded."""
        until = self._clock() + deadline
        self.rest()
        with self._runtime.current():
            if not self._locked:
                while self._remainder.left:
                    if self._clock() > until:
                        return False
                    self._enqueue(PIECES_PER_BLOCK * self._piece, LATE)
                self._finish()
            if not self._await(self._last_events.values(), until):
                return False
        self._free_events += self._last_events.values()
        self._last_events.clear()
        return True

    def copied(self) -> tuple[int, int, int]:
        """Return the stable bytes enqueued since `start`: in windows, outside windows, and at the staging barrier."""
        inside, outside, late = self._copied
        return inside, outside, late

    def check(self) -> str | None:
        """Return the name of a tensor whose sampled elements changed between `start` and `flush`, or None."""
        if not self._samples:
            return None
        before, after = (
            ctypes.string_at(self._sample_buffer + half, self._sample_capacity) for half in (0, self._sample_capacity)
        )
        for sample in self._samples:
            kept = slice(sample.offset, sample.offset + sample.width * sample.rows)
            if before[kept] != after[kept]:
                return sample.name
        return None

    def cancel(self) -> None:
        """Wait until nothing writes to the slot, since an enqueued copy cannot be canceled. Never raises.

        If the device does not confirm this within COPY_TIMEOUT, this process takes no further snapshots.
        """
        if self._last_events and not self.lost_reason:
            try:
                with self._runtime.current():
                    running = [
                        stream
                        for stream, event in self._last_events.items()
                        if not self._wait_for_stream(stream, event)
                    ]
                finished = not running
                reason = f"the device did not finish its copies within {COPY_TIMEOUT:.0f} s"
            except Degraded as error:
                finished, reason = False, error.message
            if not finished:
                self.lost_reason = f"The device may still be writing to a slot: {reason}"
                self._log.error("copies_lost", why=reason, note="this process takes no further snapshots")
        self._reset()

    def _wait_for_stream(self, stream: int, event: int) -> bool:
        if event:
            try:
                return self._await([event], self._clock() + COPY_TIMEOUT)
            except Degraded as error:
                self._warn_once("event_failed", error, "synchronizing the whole stream instead")
        return self._runtime.synchronize(stream, COPY_TIMEOUT)

    # ------------------------------------------------------------ restore

    def load(self, ranges: Iterable[tuple[int, int, int]], deadline: float) -> None:
        """Write saved bytes into device tensors, in place.

        Args:
            ranges: (device address, host address, size in bytes) of each tensor.
            deadline: Timeout in seconds.

        Raises:
            Degraded: A device call failed or timed out. The tensors may then be partly loaded.
        """
        self._compute.synchronize()  # no kernel may use the tensors during the load
        with self._runtime.current():
            stream = self._runtime.create_stream()
            try:
                for device, host, nbytes in ranges:
                    self._runtime.copy_to_device(device, host, nbytes, stream)
            finally:  # the caller may reuse the host memory once this returns
                if finished := self._runtime.synchronize(stream, deadline):
                    self._runtime.destroy_stream(stream)
            if not finished:
                raise Degraded(f"Copying the saved tensors to the device did not finish within {deadline:.3g} s.")

    # ------------------------------------------------------------ internals

    def _reset(self) -> None:
        """Clear the state of the current snapshot: pending copies, samples and open gaps."""
        self._free_events += (event for event in self._last_events.values() if event)
        self._free_events += (begins for _, begins, _ in self._open_gaps)
        self._last_events.clear()
        self._open_gaps.clear()
        self._samples, self._stable, self._remainder = [], [], RemainingBytes((), self._piece)
        self._at_barrier = True

    def _copy(self, host: int, device: int, nbytes: int, stream: int) -> None:
        self._invalidate_last_event(stream)
        self._runtime.copy_to_host(host, device, nbytes, stream)

    def _enqueue(self, budget: int | None, counter: int) -> None:
        """Enqueue up to `budget` of the remaining bytes (all if None). Count the enqueued bytes even after an error."""
        before = self._remainder.left
        try:
            for index, begin, end in self._remainder.take(budget):
                source, address = self._stable[index]
                self._copy(address + begin, source.address + begin, end - begin, self._stream)
            if self._remainder.left < before:
                self._record_last_event(self._stream)
        finally:
            self._copied[counter] += before - self._remainder.left

    def _plan_samples(self, sources: Iterable[Source]) -> None:
        samples, end = [], 0
        for source in sources:
            width = source.itemsize
            elements = source.entry.nbytes // width
            stride = max(1, elements // SAMPLE_SIZE)
            rows = min(SAMPLE_SIZE, -(-elements // stride))
            samples.append(_Sample(source.entry.name, source.address, width, stride * width, rows, end))
            end += width * rows
        if end > self._sample_capacity:
            if self._sample_buffer:
                memory, self._sample_buffer, self._sample_capacity = self._sample_buffer, 0, 0
                self._runtime.free_host(memory)
            self._sample_buffer = self._runtime.allocate_host(2 * end)
            self._sample_capacity = end
        self._samples = samples

    def _sample(self, half: int, stream: int) -> None:
        self._invalidate_last_event(stream)
        for sample in self._samples:
            destination = self._sample_buffer + half + sample.offset
            self._runtime.copy_rows_to_host(
                destination, sample.address, sample.width, sample.pitch, sample.rows, stream
            )

    def _record_event(self, stream: int) -> int:
        """Record and return an event after all work that is now on the stream."""
        event = self._free_events.pop() if self._free_events else self._runtime.create_event()
        try:
            self._runtime.record(event, stream)
        except Degraded:
            self._free_events.append(event)
            raise
        return event

    def _invalidate_last_event(self, stream: int) -> None:
        """Note that the stream is getting copies that no recorded event covers."""
        if event := self._last_events.get(stream, 0):
            self._free_events.append(event)
        self._last_events[stream] = 0

    def _record_last_event(self, stream: int) -> int:
        event = self._record_event(stream)
        self._invalidate_last_event(stream)
        self._last_events[stream] = event
        return event

    def _await(self, events: Iterable[int], until: float) -> bool:
        """Wait until all events have completed. Return False if the clock reaches `until` first."""
        for event in events:
            while not self._runtime.passed(event):
                if self._clock() > until:
                    return False
                self._pause(POLL_INTERVAL)
        return True

    def _read_gaps(self) -> None:
        """Read the durations of the gaps that have completed."""
        durations = []
        try:
            while self._closed_gaps and self._timing_enabled:
                number, start_event, end_event = self._closed_gaps[0]
                if not self._runtime.passed(end_event):
                    break
                durations.append((number, self._runtime.milliseconds(start_event, end_event)))
                self._closed_gaps.popleft()
                self._free_events += start_event, end_event
        except Degraded as error:
            self._timing_enabled = False
            self._warn_once(
                "gaps_unknown", error, "gap durations cannot be measured, so each gap uses the copy plan's budget"
            )
        while len(self._closed_gaps) > (MAX_PENDING_GAPS if self._timing_enabled else 0):
            self._free_events += self._closed_gaps.popleft()[1:]
        self._gaps.record(durations)

    def _warn_once(self, event: str, error: Degraded, note: str) -> None:
        """Log a device error once per event name."""
        if event not in self._warned:
            self._warned.add(event)
            self._log.warning(event, why=str(error), note=note)
