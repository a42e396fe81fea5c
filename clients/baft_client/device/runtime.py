"""An accelerator's streams, events and asynchronous copies, and the framework's compute stream."""

from __future__ import annotations

from abc import abstractmethod
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from ctypes import byref, c_float
from enum import Enum
from functools import cache, partial
from itertools import accumulate, chain
from typing import NamedTuple, Protocol, TypeAlias

from baft_client.device.library import Library
from baftd.checkpoint.serialization.fingerprints import SAMPLE_WIDTH

__all__ = [
    "COPY_KINDS", "SAMPLE_WIDTH", "SIZE", "SOURCE", "TARGET", "ComputeStream", "Copies", "Device", "DeviceRuntime",
    "Direction", "Event", "Sample", "Stream", "pack",
]  # fmt: skip

Stream: TypeAlias = int
Event: TypeAlias = int
Copies: TypeAlias = "array[int]"
"""The target address, source address and size of each copy, from `pack`."""


def pack(rows: Iterable[Iterable[int]]) -> array[int]:
    """Return the rows as consecutive 64-bit integers, which C can read without a Python object for each."""
    return array("Q", chain.from_iterable(rows))


class Direction(Enum):
    """The kinds of memory that a copy connects."""

    TO_HOST = "to_host"
    TO_DEVICE = "to_device"
    ON_DEVICE = "on_device"


COPY_KINDS = {Direction.TO_DEVICE: 1, Direction.TO_HOST: 2, Direction.ON_DEVICE: 3}
"""cudaMemcpyKind and aclrtMemcpyKind."""
TARGET, SOURCE, SIZE, PITCH, ROWS = ~0, ~1, ~2, ~2, ~3
"""Arguments of `Library.call_each` that stand for a column of `Copies`, or of a sample."""
MAX_PITCH = 2**31 - 1
"""cudaDeviceProp::memPitch. The samples of a tensor above 30 GiB are further apart."""
QUEUE_DEPTH = 1000
"""Pending operations of one stream beyond which a launch blocks the host. Users have observed this with CUDA."""
GAP_BYTES = 64


class Sample(NamedTuple):
    """`rows` pieces of SAMPLE_WIDTH bytes, `pitch` bytes apart, from the start of a range of device addresses."""

    view: range
    pitch: int
    rows: int
    owner: object = None
    """The `Source.keep` of the memory."""

    def copies(self, host: int) -> list[tuple[int, int, int, int]]:
        """Return the target, source, pitch and rows of the 2D copies that gather the rows at a host address."""
        source = self.view.start
        if self.pitch <= MAX_PITCH:
            return [(host, source, max(self.pitch, SAMPLE_WIDTH), self.rows)]
        return [(host + row * SAMPLE_WIDTH, source + row * self.pitch, SAMPLE_WIDTH, 1) for row in range(self.rows)]


class DeviceRuntime(Library):
    """The runtime of one device. A subclass describes the vendor's library, whose handles are passed as integers.

    All other methods are called inside `current()`, from any thread but never in a forked child. On failure they raise
    `Degraded` with the runtime's message, and leave no error pending that the framework could attribute to a kernel.
    None of them waits for the device, except for a copy to or from host memory that is not pinned.
    """

    name: str
    """The device's name, such as "cuda:0"."""
    calls: Mapping[str, str]
    """The library's function for each method that makes a single call."""
    flags: Mapping[str, tuple[int, ...]]
    """The constant last arguments of the calls that create, allocate, pin or wait, by method."""
    memcpy: tuple[str, tuple[int, ...]]
    """The function that enqueues a copy, and its arguments before the kind and the stream."""
    memcpy_2d: str
    """The function that enqueues a strided copy."""

    @abstractmethod
    def current(self) -> AbstractContextManager[None]:
        """Make this device current for the calling thread, and restore the previous one on exit.

        Calls inside the block must not disturb a graph capture in another thread.
        """

    @abstractmethod
    def numa_node(self) -> int:
        """Return the NUMA node that the device is attached to, or -1 if it is unknown."""

    # ------------------------------------------------------------ streams and events

    def create_stream(self) -> Stream:
        """Create a stream that does not implicitly synchronize with any other."""
        return self.call_for_handle(self.calls["create_stream"], *self.flags.get("create_stream", ()))

    def destroy_stream(self, stream: Stream) -> None:
        """Destroy a stream that has no pending work."""
        self.call(self.calls["destroy_stream"], stream)

    def create_event(self) -> Event:
        """Create an event that records a timestamp.

        It may be recorded repeatedly. A wait applies to the latest record at the time of the call.
        """
        return self.call_for_handle(self.calls["create_event"], *self.flags.get("create_event", ()))

    def destroy_event(self, event: Event) -> None:
        """Destroy an event."""
        self.call(self.calls["destroy_event"], event)

    def record(self, event: Event, stream: Stream) -> None:
        """Record the event after all work that is now on the stream."""
        self.call(self.calls["record"], event, stream)

    def wait(self, stream: Stream, event: Event) -> None:
        """Make later work on the stream wait for the event."""
        self.call(self.calls["wait"], stream, event, *self.flags.get("wait", ()))

    @abstractmethod
    def query(self, event: Event) -> bool:
        """Return True if all work before the event's latest record is done."""

    def elapsed_ms(self, start: Event, end: Event) -> float:
        """Return the milliseconds between two completed events, which may be on different streams."""
        length = c_float()
        self.call(self.calls["elapsed_ms"], byref(length), start, end)
        return length.value

    # ------------------------------------------------------------ copies

    def enqueue(self, copies: Copies, direction: Direction, stream: Stream) -> None:
        """Enqueue copies, none of which is empty. This is the hot path: hundreds per call."""
        name, arguments = self.memcpy
        self.call_each(name, copies, 3, (*arguments, COPY_KINDS[direction], stream))

    def sampler(self, samples: Sequence[Sample]) -> Callable[[int, Stream], None]:
        """Return a function that enqueues a copy of all rows of `samples`, in order, to consecutive host memory.

        It takes the host address and the stream, which is the compute stream if there is one. It is reused for every
        snapshot, so do the per-sample work here.
        """
        arguments = (TARGET, SAMPLE_WIDTH, SOURCE, PITCH, SAMPLE_WIDTH, ROWS, COPY_KINDS[Direction.TO_HOST])

        @cache
        def table(host: int) -> array[int]:
            targets = accumulate((SAMPLE_WIDTH * each.rows for each in samples), initial=host)
            pairs = zip(targets, samples, strict=False)
            return pack(copy for at, each in pairs for copy in each.copies(at))

        return lambda host, stream: self.call_each(self.memcpy_2d, table(host), 4, (*arguments, stream))

    def resample(self, sample: Sample, host: int, stream: Stream) -> None:
        """Enqueue a copy of one sample's rows to a host address, on any stream and without launching a kernel."""
        kind = COPY_KINDS[Direction.TO_HOST]
        for target, source, pitch, rows in sample.copies(host):
            self.call(self.memcpy_2d, target, SAMPLE_WIDTH, source, pitch, SAMPLE_WIDTH, rows, kind, stream)

    # ------------------------------------------------------------ gaps between copies

    def benefits_from_gaps(self) -> bool:
        """Return True if a read is known to wait for another stream's copies unless these have gaps."""
        return False

    def queue_depth(self) -> int:
        """Return how many operations a stream is assumed to accept without blocking the host."""
        return QUEUE_DEPTH

    def prepare_gaps(self) -> range:
        """Return the scratch memory for `gap_launcher`, from `allocate_device`."""
        return self.allocate_device(2 * GAP_BYTES)

    def gap_launcher(self, scratch: range, stream: Stream) -> AbstractContextManager[Callable[[], None]]:
        """Provide a function that enqueues a tiny operation which does not use the link to the host.

        Without a framework's kernels, that is a copy within the device.
        """
        copy = pack([(scratch.start, scratch.start + GAP_BYTES, GAP_BYTES)])
        return nullcontext(partial(self.enqueue, copy, Direction.ON_DEVICE, stream))

    # ------------------------------------------------------------ memory

    def register_host(self, address: int, nbytes: int) -> None:
        """Pin existing host memory for all devices of this type. `address` is page-aligned."""
        self.call(self.calls["register_host"], address, nbytes, *self.flags.get("register_host", ()))

    def unregister_host(self, address: int) -> None:
        """Undo `register_host`."""
        self.call(self.calls["unregister_host"], address)

    def allocate_host(self, nbytes: int) -> int:
        """Allocate pinned host memory and return its address."""
        return self.call_for_handle(self.calls["allocate_host"], nbytes, *self.flags.get("allocate_host", ()))

    def free_host(self, address: int) -> None:
        """Free memory from `allocate_host`."""
        self.call(self.calls["free_host"], address)

    def allocate_device(self, nbytes: int) -> range:
        """Allocate device memory. A stream may use it after the work that is now on the compute stream."""
        address = self.call_for_handle(self.calls["allocate_device"], nbytes, *self.flags.get("allocate_device", ()))
        return range(address, address + nbytes)

    def free_device(self, view: range) -> None:
        """Free memory from `allocate_device` that no stream uses anymore."""
        self.call(self.calls["free_device"], view.start)


class ComputeStream(Protocol):
    """Access to the stream on which the framework computes. Its methods raise `Degraded` on failure."""

    def stream(self) -> Stream | None:
        """Return the stream, ordered after all operations issued so far, without waiting for the device.

        Return None if the framework exposes no stream at this point. The host then waits instead of the device.
        """

    def synchronize(self) -> None:
        """Wait until the device has finished all operations issued so far. Called only if there is no stream."""

    def is_capturing(self) -> bool:
        """Return True if the calling thread is capturing a graph, in which case nothing may be enqueued."""


class Device(NamedTuple):
    """One accelerator as an adapter sees it."""

    runtime: DeviceRuntime
    compute: ComputeStream
