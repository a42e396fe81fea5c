"""Tensors on a device: copied by address into locked slot memory, on a stream of their own.

At the boundary the copy stream waits for the stream that the framework computes on: the state is complete there.
Without windows it then copies everything beside the next step; with windows (`gated`) each `anchor` lets a share travel
in the gap behind what was launched last. `rest` at the fence enqueues what is left and has the next update wait for the
last copy. What is volatile, and the canary's samples, are copied on the computing stream itself, before anything can
change them. How gaps share the bytes is said in `baft_client.adapter.device_budget`.

Two things may be missing, and cost time, never bytes:

- A handle of the computing stream. The host then waits instead of the device: at the boundary until all is computed, at
  the fence until all is copied.
- Locked slot memory. A copy into other memory holds the calling thread until it is done, so all of it is copied at the
  fence, and `flush` watches the deadline between blocks.

A refusal of the device ends a snapshot, never the training: what the session calls raises `Degraded`, which it counts
as a skip; what hooks call raises nothing. While nobody knows whether the device still writes to a slot, no other
snapshot begins, so that none is ever sealed that a late copy could reach.
"""

from __future__ import annotations

import ctypes
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from baft_client.adapter.device_budget import PIECE, Gaps, Remainder
from baft_client.source import Source
from baft_mindspore._runtime import Computing, DeviceRuntime
from baftd.errors import Degraded
from baftd.telemetry import get_logger

__all__ = ["StreamCopier"]

SAMPLED = 16
"""Elements of each tensor that the canary takes."""
POLL = 0.0002
"""Seconds between two looks at an event, where the host must wait."""
PATIENCE = 60.0
"""Seconds that the device may take for what was enqueued when a copy is given up."""
BLOCK = 64
"""Pieces that are copied between two looks at the clock, where a copy holds the calling thread."""
MOST_GAPS = 1024
"""Gaps whose length has not been read yet: older ones are forgotten."""
INSIDE, OUTSIDE, LATE = range(3)
"""How bytes were copied: in windows, outside of them, at the fence."""


class _Sample(NamedTuple):
    """Evenly spaced elements of a tensor: `rows` of `width` bytes, `pitch` apart; `offset`: where they are kept."""

    name: str
    address: int
    width: int
    pitch: int
    rows: int
    offset: int


class StreamCopier:
    """What a session calls `DeviceCopier`, for one device. `Source.address` is the tensor's address on it."""

    def __init__(
        self,
        runtime: DeviceRuntime,
        computing: Computing,
        *,
        piece: int = PIECE,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        """`piece`: see `baft_client.adapter.device_budget`; `clock` gives monotonic seconds, `pause` lets some of them pass."""
        self.lost = ""
        """Why nobody knows whether the device still writes to a slot; empty while it is known."""
        self._runtime = runtime
        self._computing = computing
        self._piece = piece
        self._clock = clock
        self._pause = pause
        self._registered: list[int] = []
        self._locked = False
        """All slot memory is registered."""
        self._stream = 0
        self._spare: list[int] = []
        """Events that stand for nothing any more."""
        self._memory = self._room = 0
        """Of the samples: address, and bytes of each half (before and after)."""
        self._stable: list[tuple[Source, int]] = []
        self._remainder = Remainder((), piece)
        self._samples: list[_Sample] = []
        self._marks: dict[int, int] = {}
        """Streams with copies that may not be done, and the event after them; 0: none was recorded yet."""
        self._copied = [0, 0, 0]
        self._at_fence = True
        self._open: list[tuple[int, int, int]] = []
        """Gaps that have begun: number, event, computing stream."""
        self._passed: deque[tuple[int, int, int]] = deque()
        """Gaps whose length is to be read: number and two events."""
        self._gaps = Gaps()
        self._windows = self._timed = True
        """The device has refused neither copies in windows nor the length of gaps."""
        self._said: set[str] = set()
        self._log = get_logger("mindspore")

    # ------------------------------------------------------------ slots

    def slots(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Register the memory of mapped slots, and give back all that belonged to those before. Raises nothing."""
        self.cancel()
        if self.lost:  # memory that the device may still write to stays locked
            return
        try:
            with self._runtime.current():
                self._release()
                refused = [address for address, nbytes in ranges if not self._register(address, nbytes)]
                self._locked = not refused
        except Degraded as error:
            self._locked = False
            self._say("no_device", error, "no snapshot of what lies on the device")

    def _register(self, address: int, nbytes: int) -> bool:
        try:
            self._runtime.register_host(address, nbytes)
        except Degraded as error:
            self._say("not_registered", error, "what lies on the device is copied at the fence and holds the training")
            return False
        self._registered.append(address)
        return True

    def _release(self) -> None:
        """Give back what the runtime holds for us, as far as it lets us."""
        runtime = self._runtime
        for _, begins, ends in self._passed:
            self._spare += begins, ends
        self._passed.clear()
        held: list[tuple[Callable[[int], None], int]] = []
        held += ((runtime.unregister_host, address) for address in self._registered)
        held += ((runtime.destroy_event, event) for event in self._spare)
        if self._stream:
            held.append((runtime.destroy_stream, self._stream))
        if self._memory:
            held.append((runtime.free_host, self._memory))
        self._registered, self._spare = [], []
        self._stream = self._memory = self._room = 0
        for give_back, handle in held:
            try:
                give_back(handle)
            except Degraded as error:
                self._say("not_released", error, "it is held until this process ends")

    # ------------------------------------------------------------ from boundary to fence

    def start(self, jobs: Sequence[tuple[Source, int]], *, gated: bool = False) -> None:
        """Enqueue the copy of every source to its address. `gated`: of volatile ones only; windows take the others.

        Raises:
            Degraded: the device refuses, or it has not said yet that a former copy is over.
        """
        self.cancel()
        if self.lost:
            raise Degraded(self.lost, hint="Restart the training process to take snapshots again.")
        self._copied = [0, 0, 0]
        with self._runtime.current():
            self._read_gaps()
            computing = self._computing.stream()
            if not computing:
                self._computing.synchronise()
            if not self._stream:
                self._stream = self._runtime.create_stream()
            stable = [job for job in jobs if job[0].entry.kind == "stable"]
            self._place_samples(source for source, _ in stable)
            on = computing or self._stream
            for source, address in jobs:
                if source.entry.kind == "volatile":
                    self._copy(address, source.address, source.entry.nbytes, on)
            self._sample(0, on)
            complete = self._mark(on)
            if computing:
                self._runtime.wait(self._stream, complete)
            elif not self._await([complete], self._clock() + PATIENCE):
                raise Degraded(f"The device has not copied what may change next within {PATIENCE:.0f} s.")
            self._stable, self._remainder = stable, Remainder([job[0].entry.nbytes for job in stable], self._piece)
            self._at_fence = False
            if self._locked and not gated:
                self._enqueue(None, OUTSIDE)

    def anchor(self, ordinal: int, budget: int) -> None:
        """A gap follows what was launched last: let its share travel once that is done. Waits for no copy, raises
        nothing: what the device refuses is said once, and left to the fence."""
        if self._at_fence or not (self._locked and self._windows):
            return
        try:
            with self._runtime.current():
                self._anchor(ordinal, budget)
        except Degraded as error:
            self._refuse(error)

    def _anchor(self, ordinal: int, budget: int) -> None:
        computing, begins = self._computing.stream(), 0
        if computing:
            begins = self._event(computing)
            self._open.append((ordinal, begins, computing))
            share = self._gaps.share(ordinal, self._remainder.left, self._piece)
            budget = budget if share is None else share
        if self._remainder.left and budget > 0:
            if begins:
                self._runtime.wait(self._stream, begins)
            self._enqueue(budget, INSIDE)

    def passed(self, ordinal: int) -> None:
        """What was waited for in that gap has been launched: the gap ends behind it. Raises nothing."""
        ended = [gap for gap in self._open if gap[0] == ordinal]
        if not (ended and self._timed and self._windows):
            return
        try:
            with self._runtime.current():
                self._computing.stream()  # for what it does first: launch what was called
                for gap in ended:
                    _, begins, computing = gap
                    self._passed.append((ordinal, begins, self._event(computing)))
                    self._open.remove(gap)
        except Degraded as error:
            self._refuse(error)

    def _refuse(self, error: Degraded) -> None:
        self._windows = False
        self._say("no_windows", error, "tensors on the device are copied at the fence")

    def rest(self) -> None:
        """The fence: enqueue what no window took, and order later work of the device behind the copies. Where there is
        no handle of the computing stream, or no locked memory, only `flush` does that. Raises Degraded."""
        if self._at_fence:
            return
        self._at_fence = True
        if self._locked:
            with self._runtime.current():
                self._finish()

    def _finish(self) -> None:
        self._enqueue(None, LATE)
        self._sample(self._room, self._stream)
        last = self._mark(self._stream)
        if computing := self._computing.stream():
            self._runtime.wait(computing, last)

    def flush(self, deadline: float) -> bool:
        """`rest`, and wait for the last byte; False after `deadline` seconds. Raises Degraded."""
        until = self._clock() + deadline
        self.rest()
        with self._runtime.current():
            if not self._locked:
                while self._remainder.left:
                    if self._clock() > until:
                        return False
                    self._enqueue(BLOCK * self._piece, LATE)
                self._finish()
            if not self._await(self._marks.values(), until):
                return False
        self._spare += self._marks.values()
        self._marks.clear()
        return True

    def copied(self) -> tuple[int, int, int]:
        """Bytes of stable tensors since `start`: enqueued in windows, outside of them, and at the fence."""
        inside, outside, late = self._copied
        return inside, outside, late

    def check(self) -> str | None:
        """Name of a tensor whose sampled elements changed between `start` and `flush`."""
        if not self._samples:
            return None
        before, after = (ctypes.string_at(self._memory + half, self._room) for half in (0, self._room))
        for sample in self._samples:
            kept = slice(sample.offset, sample.offset + sample.width * sample.rows)
            if before[kept] != after[kept]:
                return sample.name
        return None

    def cancel(self) -> None:
        """Wait until nothing writes to a slot any more: a copy that was enqueued cannot be taken back. Raises nothing.

        Where the device does not say within a minute that it is over, no other snapshot begins in this process."""
        if self._marks and not self.lost:
            try:
                with self._runtime.current():
                    running = [stream for stream, event in self._marks.items() if not self._over(stream, event)]
                over = not running
                why = f"the device has not finished its copies within {PATIENCE:.0f} s"
            except Degraded as error:
                over, why = False, error.message
            if not over:
                self.lost = f"It is not known whether the device still writes to a slot: {why}"
                self._log.error("copies_lost", why=why, note="this process takes no snapshots any more")
        self._forget()

    def _over(self, stream: int, event: int) -> bool:
        if event:
            try:
                return self._await([event], self._clock() + PATIENCE)
            except Degraded as error:
                self._say("event_failed", error, "waiting for its whole stream")
        return self._runtime.synchronise(stream, PATIENCE)

    # ------------------------------------------------------------ restore

    def load(self, ranges: Iterable[tuple[int, int, int]], deadline: float) -> None:
        """Write saved bytes into tensors on the device, in place.

        Args:
            ranges: (address on the device, address in host memory, bytes) of each.
            deadline: seconds that it may take.

        Raises:
            Degraded: the device refuses, or needs longer. The tensors then hold a part of what was saved.
        """
        self._computing.synchronise()  # nothing reads or writes them meanwhile
        with self._runtime.current():
            stream = self._runtime.create_stream()
            try:
                for device, host, nbytes in ranges:
                    self._runtime.copy_to_device(device, host, nbytes, stream)
            finally:  # the memory at `host` belongs to the caller again when this returns
                if over := self._runtime.synchronise(stream, deadline):
                    self._runtime.destroy_stream(stream)
            if not over:
                raise Degraded(f"The device has not taken the saved tensors within {deadline:.3g} s.")

    # ------------------------------------------------------------ within

    def _forget(self) -> None:
        """There is no copy in progress, nothing to compare, and no gap open."""
        self._spare += (event for event in self._marks.values() if event)
        self._spare += (begins for _, begins, _ in self._open)
        self._marks.clear()
        self._open.clear()
        self._samples, self._stable, self._remainder = [], [], Remainder((), self._piece)
        self._at_fence = True

    def _copy(self, host: int, device: int, nbytes: int, stream: int) -> None:
        self._unmark(stream)
        self._runtime.copy_to_host(host, device, nbytes, stream)

    def _enqueue(self, budget: int | None, how: int) -> None:
        """Enqueue up to `budget` bytes (None: all) of what is left, and count those that were, whatever happens."""
        before = self._remainder.left
        try:
            for index, begin, end in self._remainder.take(budget):
                source, address = self._stable[index]
                self._copy(address + begin, source.address + begin, end - begin, self._stream)
            if self._remainder.left < before:
                self._mark(self._stream)
        finally:
            self._copied[how] += before - self._remainder.left

    def _place_samples(self, sources: Iterable[Source]) -> None:
        samples, end = [], 0
        for source in sources:
            width = source.itemsize
            elements = source.entry.nbytes // width
            apart = max(1, elements // SAMPLED)
            rows = min(SAMPLED, -(-elements // apart))
            samples.append(_Sample(source.entry.name, source.address, width, apart * width, rows, end))
            end += width * rows
        if end > self._room:
            if self._memory:
                memory, self._memory, self._room = self._memory, 0, 0
                self._runtime.free_host(memory)
            self._memory = self._runtime.allocate_host(2 * end)
            self._room = end
        self._samples = samples

    def _sample(self, half: int, stream: int) -> None:
        self._unmark(stream)
        for sample in self._samples:
            place = self._memory + half + sample.offset
            self._runtime.copy_rows_to_host(place, sample.address, sample.width, sample.pitch, sample.rows, stream)

    def _event(self, stream: int) -> int:
        """An event after all that is on the stream now."""
        event = self._spare.pop() if self._spare else self._runtime.create_event()
        try:
            self._runtime.record(event, stream)
        except Degraded:
            self._spare.append(event)
            raise
        return event

    def _unmark(self, stream: int) -> None:
        """Copies follow on the stream that no event stands for."""
        if event := self._marks.get(stream, 0):
            self._spare.append(event)
        self._marks[stream] = 0

    def _mark(self, stream: int) -> int:
        event = self._event(stream)
        self._unmark(stream)
        self._marks[stream] = event
        return event

    def _await(self, events: Iterable[int], until: float) -> bool:
        """Wait until all events have passed; False at `until`."""
        for event in events:
            while not self._runtime.passed(event):
                if self._clock() > until:
                    return False
                self._pause(POLL)
        return True

    def _read_gaps(self) -> None:
        """Learn the length of the gaps that have gone by."""
        seen = []
        try:
            while self._passed and self._timed:
                number, begins, ends = self._passed[0]
                if not self._runtime.passed(ends):
                    break
                seen.append((number, self._runtime.milliseconds(begins, ends)))
                self._passed.popleft()
                self._spare += begins, ends
        except Degraded as error:
            self._timed = False
            self._say("gaps_unknown", error, "each takes what the copy plan says")
        while len(self._passed) > (MOST_GAPS if self._timed else 0):
            self._spare += self._passed.popleft()[1:]
        self._gaps.learn(seen)

    def _say(self, event: str, error: Degraded, note: str) -> None:
        """A refusal of the device: once for each kind."""
        if event not in self._said:
            self._said.add(event)
            self._log.warning(event, why=str(error), note=note)
