"""Streams, events and copies on NVIDIA and AMD GPUs, through `torch.cuda`.

Views are uint8 tensors, so one `_foreach_copy_` enqueues a whole batch of copies and one `cat` gathers all samples.

Streams and pinned memory come from the runtime library instead. torch hands out 32 shared streams in rotation, also to
NCCL, so a collective could queue behind a snapshot. It rounds pinned memory up to a power of two and never returns it.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import wraps
from threading import get_ident
from typing import Any, ParamSpec, TypeVar

import torch

from baft_client.device.cuda import CudaRuntime, HipRuntime
from baft_client.device.runtime import SAMPLE_WIDTH, Direction, Sample
from baft_client.source import Source
from baftd.errors import Degraded

__all__ = ["TorchCudaRuntime", "raises_degraded"]

MAX_SAMPLE_SPAN = 1 << 30
"""Most bytes between the rows of one input of `cat`. If any needs 64-bit indices, it launches a kernel per input."""

_CUDA: Any = torch.cuda
"""Typed as Any because the stubs omit most of the functions used here."""

_NOTHING = nullcontext()

P = ParamSpec("P")
R = TypeVar("R")


def raises_degraded(method: Callable[P, R]) -> Callable[P, R]:
    """Convert the RuntimeError with which torch reports a device error to `Degraded`."""

    @wraps(method)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(*args, **kwargs)
        except RuntimeError as error:
            raise _to_degraded(method.__name__, error) from error

    return wrapper


def _isolated(method: Callable[P, R]) -> Callable[P, R]:
    """Like `raises_degraded`, and hide the tensor operations from autograd, a default device and the script's modes."""

    @wraps(method)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch(), torch._C._InferenceMode(True):
                return method(*args, **kwargs)
        except RuntimeError as error:
            raise _to_degraded(method.__name__, error) from error

    return wrapper


def _to_degraded(operation: str, error: RuntimeError) -> Degraded:
    message = str(error).partition("\n")[0].rstrip(".")
    return Degraded(f"The device failed in {operation}: {message}.")


class TorchCudaRuntime:
    """Implements `DeviceRuntime` for one GPU."""

    def __init__(self, device: torch.device) -> None:
        self.name = str(device)
        self._device = device
        self._training_thread = get_ident()
        self._library = library = _load_runtime(device.index)
        self.numa_node = library.numa_node
        self.register_host, self.unregister_host = library.register_host, library.unregister_host
        self.allocate_host, self.free_host = library.allocate_host, library.free_host
        self._streams: list[Any] = []
        self._idle_streams: list[Any] = []
        self._allocated: Any = None
        """Event after the work that may still use the memory that `allocate_device` returned last."""

    def current(self) -> AbstractContextManager[None]:
        """See `DeviceRuntime`. This runs twice per window, so the training thread usually takes a shortcut."""
        if get_ident() == self._training_thread and _CUDA.current_device() == self._device.index:
            return _NOTHING
        return self._switch()

    @contextmanager
    def _switch(self) -> Iterator[None]:
        try:
            with _CUDA.device(self._device.index), self._library.relaxed_capture():
                yield
        except RuntimeError as error:
            raise _to_degraded(f"a call on {self.name}", error) from error

    # ------------------------------------------------------------ streams and events

    @raises_degraded
    def create_stream(self) -> Any:
        """See `DeviceRuntime`. It has the default priority, which is the lowest."""
        if self._idle_streams:
            stream = self._idle_streams.pop()
        else:
            stream = _CUDA.ExternalStream(self._library.create_stream(), self._device)
        if self._allocated is not None:
            stream.wait_event(self._allocated)
        self._streams.append(stream)
        return stream

    def destroy_stream(self, stream: Any) -> None:
        """See `DeviceRuntime`. It is kept for reuse, because torch's allocators assume that streams live forever."""
        self._streams.remove(stream)
        self._idle_streams.append(stream)

    @raises_degraded
    def create_event(self) -> Any:
        """See `DeviceRuntime`."""
        return _CUDA.Event(enable_timing=True)

    def destroy_event(self, event: Any) -> None:
        """See `DeviceRuntime`. torch destroys the event with its last reference."""

    @raises_degraded
    def record(self, event: Any, stream: Any) -> None:
        """See `DeviceRuntime`."""
        event.record(stream)

    @raises_degraded
    def wait(self, stream: Any, event: Any) -> None:
        """See `DeviceRuntime`."""
        stream.wait_event(event)

    @raises_degraded
    def query(self, event: Any) -> bool:
        """See `DeviceRuntime`."""
        return bool(event.query())

    @raises_degraded
    def elapsed_ms(self, start: Any, end: Any) -> float:
        """See `DeviceRuntime`."""
        return float(start.elapsed_time(end))

    # ------------------------------------------------------------ copies

    @_isolated
    def device_view(self, source: Source) -> torch.Tensor:
        """See `DeviceRuntime`. `source.keep` must be the tensor's storage."""
        storage = source.keep
        assert isinstance(storage, torch.UntypedStorage)
        view = torch.empty(0, dtype=torch.uint8, device=self._device)
        return view.set_(storage, source.address - storage.data_ptr(), (source.entry.nbytes,), (1,))

    @_isolated
    def host_view(self, address: int, nbytes: int) -> torch.Tensor:
        """See `DeviceRuntime`."""
        return torch.frombuffer((ctypes.c_char * nbytes).from_address(address), dtype=torch.uint8)

    @_isolated
    def copy(
        self, targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], direction: Direction, stream: Any
    ) -> None:
        """See `DeviceRuntime`."""
        with _CUDA.stream(stream):
            if direction is Direction.ON_DEVICE:  # _foreach_copy_ would launch kernels that compete with training
                for target, source in zip(targets, sources, strict=True):
                    target.copy_(source, non_blocking=True)
            elif targets:
                torch._foreach_copy_(list(targets), list(sources), non_blocking=True)

    @_isolated
    def sampler(self, samples: Sequence[Sample]) -> Callable[[int, Any], None]:
        """See `DeviceRuntime`."""
        blocks = [block for sample in samples for block in _sample_blocks(sample)]
        nbytes = SAMPLE_WIDTH * sum(sample.rows for sample in samples)

        @_isolated
        def copy_samples(host: int, stream: Any) -> None:
            # The caching allocator reuses the result of cat() only for later work on this stream.
            with _CUDA.stream(stream):
                self.host_view(host, nbytes).copy_(torch.cat(blocks).view(-1), non_blocking=True)

        return copy_samples

    # ------------------------------------------------------------ memory

    @_isolated
    def allocate_device(self, nbytes: int) -> torch.Tensor:
        """See `DeviceRuntime`."""
        buffer = torch.empty(nbytes, dtype=torch.uint8, device=self._device)
        # Kernels on the current stream may still use the block, and deterministic mode fills it there.
        self._allocated = self.create_event()
        self._allocated.record(_CUDA.current_stream(self._device))
        for stream in self._streams:
            stream.wait_event(self._allocated)
        return buffer

    def free_device(self, view: torch.Tensor) -> None:
        """See `DeviceRuntime`. The memory returns to torch's cache with its last view."""


def _sample_blocks(sample: Sample) -> Iterator[torch.Tensor]:
    """Yield the rows of a sample as 2-D views, each of which spans at most MAX_SAMPLE_SPAN bytes."""
    view, pitch, rows = sample
    step = max(1, MAX_SAMPLE_SPAN // pitch)
    for first in range(0, rows, step):
        count = min(step, rows - first)
        strides = (pitch if count > 1 else SAMPLE_WIDTH, 1)
        yield view.as_strided((count, SAMPLE_WIDTH), strides, view.storage_offset() + first * pitch)


def _load_runtime(index: int) -> CudaRuntime:
    """Return the runtime library that torch uses, or another one if torch has linked it statically.

    Streams and pinned memory belong to the device's primary context, which all runtimes of a process share.
    """
    runtime, stem, version = CudaRuntime, "libcudart.so", torch.version.cuda
    if torch.version.hip:
        runtime, stem, version = HipRuntime, "libamdhip64.so", torch.version.hip
    try:  # a search in torch's extension covers the libraries that it links to
        return runtime(index, libraries=[torch._C.__file__])
    except Degraded:
        return runtime(index, libraries=[f"{stem}.{version.partition('.')[0]}", stem] if version else [stem])
