"""Run PyTorch on the simulated device.

    backend = install("cuda", lead=0.05)             # or "npu", or "other"; once per process
    model = torch.nn.Linear(8, 8).to("cuda")
    backend.compute(0.01)                            # occupies the current stream
    backend.receive(0.02)                            # blocks the current stream, not the host
    backend.simulator.counters().host_syncs

Tensors have the real device type, and `data_ptr()` is a simulator address that the host cannot dereference. Each
allocation has a host-side shadow. An operator runs its CPU kernel on the shadow at once, and enqueues a kernel that
writes the result to device memory. `copy_`, `_foreach_copy_` and `cat` move the bytes of device memory in stream order.

These aspects differ from hardware:

- Other operators read the shadow, so they are immune to races, and they do not see memory written through the vendor
  library or `Simulator.write`. They take host time but no device time, and give the CPU's numerical results.
- `_foreach_copy_` is one copy per tensor, also on the device, where CUDA would batch it.
- Host costs are those of the dispatcher and the simulator, not of a driver. torch_npu's task queue delays no
  launch unless `Backend.task_queue` injects a fault, and its private memory formats do not exist.
- The device is initialized by `install`, not lazily, so no forked child can use it.
- There are no graphs, `torch.compile`, memory statistics, sparse tensors, fused RNN cells or IPC, and autocast works
  only on "cuda". Operators inside `Simulator.capture` still change the shadow.
- See `torch_collectives` for process groups.

That holds for the CPU and CUDA builds of torch. In a process started with `cuda_runtime.environment`, `install("cuda")`
instead replaces only the CUDA build's kernels (see `cuda_kernels`). It can capture graphs but not launch them, and has
no NCCL traffic, cuDNN or expandable segments.
"""

from __future__ import annotations

import ctypes
import importlib
import os
from typing import Any

from scripts.harness.device.build import build_runtime_alias
from scripts.harness.device.cuda_runtime import is_preloaded
from scripts.harness.device.simulator import Simulator

__all__ = ["Backend", "install", "installed"]

RUNTIMES = {"cuda": ("libcudart.so", "libcudart.so.12"), "npu": ("libascendcl.so",), "other": ()}
"""The vendor libraries that each flavor's process has loaded. A flavor's name is its device type."""

_installed: list[Backend] = []


class Backend:
    """Controls the simulated device of this process. `simulator` injects faults and reports what happened."""

    def __init__(self, flavor: str, simulator: Simulator) -> None:
        # Under torch_run, importing torch calls `install`, so this module must be importable without torch.
        import torch

        from scripts.harness.device.cuda_kernels import register_kernels
        from scripts.harness.device.torch_task_queue import TaskQueue

        self._accelerator = torch.accelerator
        self.flavor = flavor
        self.simulator = simulator
        self.task_queue = TaskQueue()
        """Injects the faults of torch_npu's task queue."""
        self._reseeded: set[int] = set()
        if simulator.config.cuda_build:
            register_kernels(simulator)
        else:
            self._register_device(flavor, simulator)

    def _register_device(self, flavor: str, simulator: Simulator) -> None:
        import torch

        from scripts.harness.device.torch_build import build_backend
        from scripts.harness.device.torch_collectives import register_process_group
        from scripts.harness.device.torch_module import register_module

        ctypes.CDLL(simulator.path, mode=os.RTLD_GLOBAL)
        self._library = ctypes.CDLL(str(build_backend()))
        self._library.simulated_torch_time_ns.restype = ctypes.c_int64
        for soname in RUNTIMES[flavor]:
            ctypes.CDLL(str(build_runtime_alias(soname, simulator.path)))
        if flavor != "cuda":
            torch.utils.rename_privateuse1_backend(flavor)
        self._library.simulated_torch_install(ctypes.c_bool(flavor == "cuda"))
        register_module(flavor, simulator, self.task_queue, self._reseeded)
        register_process_group(flavor, simulator)

    def stream(self) -> int:
        """Return the simulator's handle of the current stream."""
        stream: Any = self._accelerator.current_stream()
        handle: int = stream.native_handle if self.simulator.config.cuda_build else stream.stream_id
        return handle or self.simulator.default_stream(stream.device_index)

    def compute(self, seconds: float, *, label: str = "") -> None:
        """Enqueue a kernel that occupies the current stream for `seconds`."""
        self.simulator.launch(self.stream(), seconds, label=label)

    def receive(self, seconds: float, *, label: str = "") -> None:
        """Enqueue a receive that blocks the current stream for `seconds`."""
        self.simulator.collective(self.stream(), seconds, label=label)

    def hold(self) -> int:
        """Enqueue a receive from a dead peer on the current stream. Return the ticket for `Simulator.release`."""
        return self.simulator.hold(self.stream())

    def rnn_dropout(self) -> None:
        """Draw a seed if the current device's RNG state was set since the last call, as cuDNN's RNNs do."""
        import torch

        if (index := self._accelerator.current_device_index()) in self._reseeded:
            self._reseeded.remove(index)
            torch.rand(1, device=self.flavor)

    def host_time_ns(self) -> int:
        """Return the wall-clock time that the calling thread has spent in the backend's operators and event calls."""
        return int(self._library.simulated_torch_time_ns())


def install(flavor: str, **options: Any) -> Backend:
    """Give PyTorch two simulated devices. Call this before anything asks PyTorch for its accelerator.

    Args:
        flavor: "cuda", "npu" for torch_npu, or "other" for a device whose module has no streams or events.
        **options: Arguments of `Simulator`. Creating another `Simulator` later invalidates all device tensors.

    Raises:
        ValueError: The flavor is unknown.
        RuntimeError: A backend is already installed, or it does not compile.
    """
    if flavor not in RUNTIMES:
        raise ValueError(f"Unknown flavor {flavor!r}. Choose one of {', '.join(RUNTIMES)}.")
    if _installed:
        raise RuntimeError(f"The {_installed[0].flavor} backend is already installed. Use installed() to get it.")
    _installed.append(Backend(flavor, Simulator(cuda_build=is_preloaded(), **options)))
    return _installed[0]


def installed() -> Backend:
    """Return the backend that `install` or `torch_run` set up. Raise RuntimeError if there is none."""
    importlib.import_module("torch")
    if not _installed:
        raise RuntimeError("No simulated device is installed. Call install(), or start the script with torch_run.")
    return _installed[0]
