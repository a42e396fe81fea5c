"""A fake CUDA device that runs its streams in any order that their events allow. It needs no GPU.

Inside `Device.installed`, tensor copies and clones are queued on the current stream instead of executed, as on a device
that lags behind its host. `step` runs the next operation of a random unblocked stream, so a missing wait produces wrong
bytes for some seed.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes


class Token:
    """A position in a stream."""

    def __init__(self) -> None:
        self.passed_at = -1


class Stream:
    """An ordered queue of operations."""

    def __init__(self, world: Device) -> None:
        self.world = world
        self.queue: deque[Callable[[], bool]] = deque()
        """Each operation returns False if it is still blocked."""
        world.streams.append(self)

    def put(self, work: Callable[[], object]) -> None:
        """Enqueue an operation."""

        def run() -> bool:
            work()
            return True

        self.queue.append(run)

    def mark(self) -> Token:
        """Enqueue and return a marker."""
        token = Token()
        self.put(lambda: setattr(token, "passed_at", self.world.done))
        return token

    def hold(self, token: Token) -> None:
        """Block all later operations until the marker has been reached."""
        self.queue.append(lambda: token.passed_at >= 0)

    def wait_stream(self, other: Stream) -> None:
        """Mimic `torch.cuda.Stream.wait_stream`."""
        self.hold(other.mark())

    def wait_event(self, event: Event) -> None:
        """Mimic `torch.cuda.Stream.wait_event`, which ignores an event that was never recorded."""
        if event.token is not None:
            self.hold(event.token)


class Event:
    """A fake `torch.cuda.Event`."""

    def __init__(self, world: Device) -> None:
        self.world = world
        self.token: Token | None = None

    def record(self, stream: Stream) -> None:
        """Record the event, replacing any earlier record."""
        self.token = stream.mark()

    def query(self) -> bool:
        """Run one device operation, and return True if the event has completed."""
        self.world.step()
        return self.token is None or self.token.passed_at >= 0

    def synchronize(self) -> None:
        """Run the device until the event has completed."""
        while not self.query():
            pass

    def elapsed_time(self, other: Event) -> float:
        """Return the elapsed time, counting one millisecond per operation."""
        assert self.token is not None
        assert other.token is not None
        return float(other.token.passed_at - self.token.passed_at)


class _Lagging(TorchDispatchMode):
    """Queues copies and clones on the current stream."""

    def __init__(self, world: Device) -> None:
        super().__init__()
        self.world = world

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if name == "copy_":
            target, source = args[:2]
            self.world.enqueue("copy", lambda: target.copy_(source))
            return target
        if name == "clone":
            made = torch.empty_like(args[0], memory_format=torch.contiguous_format)
            self.world.enqueue("clone", lambda: made.copy_(args[0]))
            return made
        return func(*args, **(kwargs or {}))


class Device:
    """The subset of `torch.cuda` that the copier uses, for one device."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.streams: list[Stream] = []
        self.compute = Stream(self)
        self.current = self.compute
        self.capturing = False
        self.done = 0
        """Number of operations executed."""
        self.launched = 0
        """Number of compute operations started with `launch`."""
        self.computed = 0
        """Number of those operations that have finished."""
        self.early: list[str] = []
        """Copies that ran before a compute operation that was launched earlier had finished."""
        self.watched = False

    def launch(self, work: Callable[[], object]) -> None:
        """Enqueue a user operation on the compute stream."""
        self.launched += 1

        def run() -> None:
            with torch.no_grad(), _disable_current_modes():
                work()
            self.computed += 1

        self.compute.put(run)

    def enqueue(self, what: str, work: Callable[[], object]) -> None:
        """Enqueue an operation on the current stream."""
        launched, watched = self.launched, self.watched

        def run() -> None:
            if watched and what == "copy" and self.computed < launched:
                self.early.append(f"{what} after {self.computed} of {launched}")
            with torch.no_grad(), _disable_current_modes():
                work()

        self.current.put(run)

    def step(self) -> bool:
        """Run one operation. Return False if none is left."""
        order = [stream for stream in self.streams if stream.queue]
        self.random.shuffle(order)
        for stream in order:
            if stream.queue[0]():
                stream.queue.popleft()
                self.done += 1
                return True
        assert not order, "the streams are deadlocked"
        return False

    def drain(self) -> None:
        """Run all enqueued operations."""
        while self.step():
            pass

    # ------------------------------------------------------------ torch.cuda

    def current_stream(self, device: object = None) -> Stream:
        """Mimic `torch.cuda.current_stream`."""
        return self.current

    def Stream(self, device: object = None) -> Stream:  # noqa: N802  torch's name
        """Mimic `torch.cuda.Stream`."""
        return Stream(self)

    def Event(self, enable_timing: bool = False) -> Event:  # noqa: N802  torch's name
        """Mimic `torch.cuda.Event`."""
        return Event(self)

    @contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        """Mimic `torch.cuda.stream`."""
        before, self.current = self.current, stream
        try:
            yield
        finally:
            self.current = before

    @contextmanager
    def device(self, device: object) -> Iterator[None]:
        """Mimic `torch.cuda.device`."""
        yield

    def is_current_stream_capturing(self) -> bool:
        """Mimic `torch.cuda.is_current_stream_capturing`."""
        return self.capturing

    def cudart(self) -> Device:
        """Mimic `torch.cuda.cudart`."""
        return self

    def cudaHostRegister(self, address: int, nbytes: int, flags: int) -> int:  # noqa: N802  torch's name
        """Report success."""
        return 0

    def cudaHostUnregister(self, address: int) -> int:  # noqa: N802  torch's name
        """Report success."""
        return 0

    @contextmanager
    def installed(self) -> Iterator[Device]:
        """Defer copies and clones inside the block."""
        with _Lagging(self):
            yield self
