"""The device module of the simulated PyTorch backend: `torch.cuda`, `torch.npu` or `torch.other`."""

# ruff: noqa: N801, N802

from __future__ import annotations

import ctypes
import os
import sys
import types
from collections.abc import Callable
from typing import Any

import torch

from scripts.harness.device.simulator import Simulator
from scripts.harness.device.torch_task_queue import TaskQueue

__all__ = ["register_module"]

DEVICES = 2


def register_module(flavor: str, simulator: Simulator, queue: TaskQueue, reseeded: set[int]) -> None:
    """Replace the functions of `torch.cuda`, or register a new device module.

    Args:
        flavor: The device type.
        simulator: The simulated runtime.
        queue: The task queue, which only the "npu" flavor uses.
        reseeded: Receives the index of each device whose RNG state is set.
    """
    generators = tuple(torch.Generator(f"{flavor}:{index}") for index in range(DEVICES))
    for generator in generators:
        torch.ops.simulated.set_default_generator(generator)
    members = _device_members(flavor) | _random_members(generators, reseeded)
    if flavor != "other":
        members |= _stream_members(flavor)
    if flavor == "npu":
        _add_task_queue(members, queue)
    if flavor == "cuda":
        runtime = _Cudart(simulator.path)
        vars(torch.cuda).update(members, _initialized=True, _cudart=runtime, cudart=lambda: runtime)
        vars(torch._C).update(
            _cuda_getDevice=_index, _cuda_memoryStats=lambda device: {}, _cuda_resetPeakMemoryStats=lambda device: None
        )
        torch._C._cuda_getCurrentRawStream = lambda index: torch._C._accelerator_getStream(index).native_handle
        torch.cuda.nvtx._nvtx = types.SimpleNamespace(rangePushA=lambda message: 0, rangePop=lambda: 0)
        _patch_storage()
        if torch.version.cuda:
            _hide_nvidia_libraries(simulator)
    else:
        module = types.ModuleType(f"torch.{flavor}")
        vars(module).update(members)
        torch._register_device_module(flavor, module)
        torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)


def _hide_nvidia_libraries(simulator: Simulator) -> None:
    """Keep Python code away from the runtime and cuDNN that a CUDA build of torch has loaded."""
    torch.version.cuda = None
    vars(torch._C).update(__file__=simulator.path, _has_cudnn=False)  # baftd finds the runtime through this file


def _index(device: Any = None) -> int:
    if isinstance(device, str):
        device = torch.device(device)
    index = device.index if isinstance(device, torch.device) else device
    return torch._C._accelerator_getDeviceIndex() if index is None else index


def _by_name(*members: Callable[..., object]) -> dict[str, Any]:
    return {member.__name__: member for member in members}


def _device_members(flavor: str) -> dict[str, Any]:
    owner = os.getpid()

    def _lazy_init() -> None:
        if os.getpid() != owner:
            raise RuntimeError(f"Cannot re-initialize {flavor.upper()} in forked subprocess.")

    def current_device() -> int:
        _lazy_init()
        return _index()

    def set_device(device: Any) -> None:
        _lazy_init()
        torch._C._accelerator_setDeviceIndex(_index(device))

    def _exchange_device(index: int) -> int:
        if index < 0:
            return -1
        previous = current_device()
        torch._C._accelerator_setDeviceIndex(index)
        return previous

    class device:
        def __init__(self, device: Any) -> None:
            self.idx = _index(device)

        def __enter__(self) -> None:
            self.prev_idx = _exchange_device(self.idx)

        def __exit__(self, *exception: object) -> None:
            _exchange_device(self.prev_idx)

    # Like the originals, these look up the extension's function at each call. Emptying the cache calls cudaFree.
    extension = torch._C
    if flavor == "npu":
        extension = sys.modules.setdefault("torch_npu._C", types.ModuleType("torch_npu._C"))
    synchronize_device = torch._C._accelerator_synchronizeDevice
    for name in ("synchronize", "emptyCache"):
        setattr(extension, f"_{flavor}_{name}", lambda: synchronize_device(_index()))

    def synchronize(target: Any = None) -> None:
        with device(target):
            getattr(extension, f"_{flavor}_synchronize")()

    def empty_cache() -> None:
        getattr(extension, f"_{flavor}_emptyCache")()

    def get_device_properties(device: Any = None) -> types.SimpleNamespace:
        return types.SimpleNamespace(
            name=f"Simulated {flavor}",
            major=8,
            minor=0,
            total_memory=16 << 30,
            multi_processor_count=1,
            pci_domain_id=0xFFFF,
            pci_bus_id=_index(device),
            pci_device_id=0,
        )

    return _by_name(_lazy_init, current_device, set_device, _exchange_device, device, get_device_properties) | {
        "init": _lazy_init,
        "_maybe_exchange_device": _exchange_device,
        "_is_in_bad_fork": lambda: os.getpid() != owner,
        "is_available": lambda: True,
        "is_initialized": lambda: os.getpid() == owner,
        "device_count": lambda: DEVICES,
        "synchronize": synchronize,
        "get_device_name": lambda device=None: get_device_properties(device).name,
        "get_amp_supported_dtype": lambda: [torch.float16, torch.bfloat16],
        "is_bf16_supported": lambda including_emulation=True: True,
        "empty_cache": empty_cache,
    }


def _random_members(generators: tuple[torch.Generator, ...], reseeded: set[int]) -> dict[str, Any]:
    def get_rng_state(device: Any = None) -> torch.Tensor:
        return generators[_index(device)].get_state()

    def set_rng_state(new_state: torch.Tensor, device: Any = None) -> None:
        generators[_index(device)].set_state(new_state)
        reseeded.add(_index(device))

    def get_rng_state_all() -> list[torch.Tensor]:
        return [generator.get_state() for generator in generators]

    def set_rng_state_all(new_states: list[torch.Tensor]) -> None:
        for index, state in enumerate(new_states):
            set_rng_state(state, index)

    def manual_seed(seed: int) -> None:
        generators[_index()].manual_seed(seed)

    def manual_seed_all(seed: int) -> None:
        for generator in generators:
            generator.manual_seed(seed)

    functions = _by_name(
        get_rng_state, set_rng_state, get_rng_state_all, set_rng_state_all, manual_seed, manual_seed_all
    )
    return functions | {"default_generators": generators}


def _stream_members(flavor: str) -> dict[str, Any]:
    get_stream, set_stream = torch._C._accelerator_getStream, torch._C._accelerator_setStream

    class Event:
        """Wraps a `torch.Event`, whose `elapsed_time` rejects subclasses."""

        def __init__(self, enable_timing: bool = False, blocking: bool = False, interprocess: bool = False) -> None:
            self._event = torch.Event(flavor, enable_timing=enable_timing)
            self.query, self.synchronize = self._event.query, self._event.synchronize

        def record(self, stream: torch.Stream | None = None) -> None:
            self._event.record(get_stream(_index()) if stream is None else stream)

        def wait(self, stream: torch.Stream | None = None) -> None:
            self._event.wait(get_stream(_index()) if stream is None else stream)

        def elapsed_time(self, end_event: Event) -> float:
            return self._event.elapsed_time(end_event._event)

    class Stream(torch.Stream):
        def __new__(cls, device: Any = None, priority: int = 0, **identity: int) -> Any:
            if identity:
                return super().__new__(cls, **identity)
            return super().__new__(cls, torch.device(flavor, _index(device)), priority=priority)

        def wait_event(self, event: Any) -> None:
            event.wait(self)

        def record_event(self, event: Any = None) -> Any:
            event = Event() if event is None else event
            event.record(self)
            return event

    setattr(Stream, f"{flavor}_stream", property(lambda self: self.native_handle))
    setattr(Event, f"{flavor}_event", property(lambda self: self._event.event_id))

    def current_stream(device: Any = None) -> Any:
        found = get_stream(_index(device))
        return Stream(stream_id=found.stream_id, device_index=found.device_index, device_type=found.device_type)

    def ExternalStream(stream_ptr: int, device: Any = None) -> Any:
        return Stream(stream_id=stream_ptr, device_index=_index(device), device_type=current_stream(device).device_type)

    def default_stream(device: Any = None) -> Any:
        return Stream(stream_id=0, device_index=_index(device), device_type=current_stream(device).device_type)

    class stream:
        def __init__(self, stream: torch.Stream | None) -> None:
            self._stream = stream
            self._previous: tuple[torch.Stream, ...] = ()

        def __enter__(self) -> None:
            if self._stream is not None:
                self._previous = get_stream(self._stream.device_index), get_stream(_index())
                set_stream(self._stream)

        def __exit__(self, *exception: object) -> None:
            for each in self._previous:
                set_stream(each)

    return _by_name(Event, Stream, ExternalStream, current_stream, default_stream, stream) | {
        "set_stream": set_stream,
        "is_current_stream_capturing": lambda: get_stream(_index()).is_capturing(),
    }


def _add_task_queue(members: dict[str, Any], queue: TaskQueue) -> None:
    """Make streams and events pass through the queue, holding the GIL where torch_npu does."""
    stream_class, event_class = members["Stream"], members["Event"]

    def npu_stream(self: Any) -> Any:
        if queue.serves(self):
            queue.drain(holds_gil=True)
        return self.native_handle

    def synchronize(self: Any) -> None:
        if queue.serves(self):
            queue.drain(holds_gil=False)
        torch.Stream.synchronize(self)

    extension: Any = sys.modules["torch_npu._C"]

    def synchronize_device(wait: Any = extension._npu_synchronize) -> None:
        queue.drain(holds_gil=False)
        wait()

    def record(self: Any, stream: Any = None, launch: Any = event_class.record) -> None:
        if queue.stopped and queue.serves(members["current_stream"]() if stream is None else stream):
            self.query = lambda: False
        else:
            launch(self, stream)

    extension._npu_synchronize = synchronize_device
    stream_class.npu_stream, stream_class.synchronize, event_class.record = property(npu_stream), synchronize, record


class _Cudart:
    """The part of `torch.cuda.cudart()` that pins memory. Like the original, it cannot clear the last error."""

    class cudaError(int):
        """An error code."""

        success = 0

    def __init__(self, path: str) -> None:
        self._library = ctypes.CDLL(path)
        self._library.cudaGetErrorString.restype = ctypes.c_char_p

    def cudaHostRegister(self, address: int, nbytes: int, flags: int) -> int:
        """Pin host memory and return the error code."""
        return self.cudaError(self._library.cudaHostRegister(ctypes.c_void_p(address), ctypes.c_size_t(nbytes), flags))

    def cudaHostUnregister(self, address: int) -> int:
        """Unpin host memory and return the error code."""
        return self.cudaError(self._library.cudaHostUnregister(ctypes.c_void_p(address)))

    def cudaGetErrorString(self, error: int) -> str:
        """Return the message for an error code."""
        return str(self._library.cudaGetErrorString(int(error)).decode())


def _patch_storage() -> None:
    """Let CUDA storages be created and resized. Torch would refuse, or use its own CUDA allocator."""
    base = torch._C.StorageBase

    def new(cls: type, *size: Any, **options: Any) -> Any:
        device = options.get("device")
        if device is None or torch.device(device).type != "cuda":
            return base.__new__(cls, *size, **options)
        return torch.empty(size or 0, dtype=torch.uint8, device=device).untyped_storage()

    def resize_(self: torch.UntypedStorage, size: int) -> Any:
        if self.device.type != "cuda":
            return base.resize_(self, size)
        torch.ops.simulated.resize_storage(self, size)
        return self

    torch.UntypedStorage.__new__ = staticmethod(new)
    torch.UntypedStorage.resize_ = resize_
