"""The PyTorch trainer of `baftd selftest`. See `baftd.tools.selftest.trainer`."""

from __future__ import annotations

import importlib
import platform
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from importlib.util import find_spec

import torch
from torch import nn

from baft_torch import attach
from baftd.errors import UsageError
from baftd.tools.selftest.protocol import JOB, Platform, Task
from baftd.tools.selftest.reference import COUNTER, LAYERS, WIDTH, Array, Reference, momentum_name, weight_name
from baftd.tools.selftest.trainer import WINDOWS_PER_STEP, Monitor, Workload, main

BACKENDS = {"cpu": "gloo", "cuda": "nccl", "npu": "hccl"}
"""The communication library of each device type."""
_DEVICE_HINTS = {
    "cuda": "Check `nvidia-smi` and CUDA_VISIBLE_DEVICES, and that this build of torch supports CUDA.",
    "npu": "Check `npu-smi info`, install torch_npu, and source CANN's set_env.sh.",
}


class Model(nn.Module):
    """The model that `baftd.tools.selftest.reference` describes."""

    counter: torch.Tensor

    def __init__(self, reference: Reference, device: torch.device) -> None:
        super().__init__()
        self.weights = nn.ParameterList(nn.Parameter(torch.zeros(shape, device=device)) for shape in reference.shapes)
        self.register_buffer(COUNTER, torch.zeros(WIDTH, device=device))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the loss."""
        return torch.stack([(weight * inputs).sum() for weight in self.weights]).sum()


class TorchBackend:
    """Implements `baftd.tools.selftest.trainer.Backend`."""

    def __init__(self, task: Task, reference: Reference) -> None:
        kind = _select_device(task.device)
        self._reference = reference
        self._device = torch.device(kind)
        self._module = None if kind == "cpu" else getattr(torch, kind)
        if task.ranks > 1:
            _check_ranks(kind, task.ranks)
        if task.store and self._module is not None:
            self._device = torch.device(kind, task.rank)
            self._module.set_device(self._device)
        name = platform.machine() if self._module is None else self._module.get_device_name()
        self.platform = Platform(device=kind, device_name=name, versions=_read_versions(kind))

    def time_matmul(self, size: int) -> float:
        """See `Backend`."""
        matrix = torch.ones(size, size, device=self._device)
        self._synchronize()
        began = time.perf_counter()
        torch.mm(matrix, matrix)
        self._synchronize()
        return time.perf_counter() - began

    def _synchronize(self) -> None:
        if self._module is not None:
            self._module.synchronize()

    def seed(self, seed: int) -> None:
        """See `Backend`."""
        torch.manual_seed(seed)

    def draw(self) -> dict[str, Callable[[], object]]:
        """See `Backend`."""
        devices = dict.fromkeys(("cpu", self._device.type))
        return {f"torch {device}": torch.rand(4, device=device).tolist for device in devices}

    def train(self, monitor: Monitor, workload: Workload) -> None:
        """See `Backend`."""
        model = Model(self._reference, self._device)
        inputs = self._prepare(model, monitor)
        optimizer = self._optimizer
        matrix = torch.ones(workload.size, workload.size, device=self._device)
        if not workload.repeats:
            model(inputs).backward()  # the gradients are the same in every step
        with attach(model, optimizer, job=JOB, audit=monitor.audit) as ckpt:
            ckpt.resume()
            monitor.on_resume(ckpt, ckpt._session)
            while True:
                monitor.on_step_begin()
                model.counter.add_(1)
                if workload.repeats:
                    for _ in range(WINDOWS_PER_STEP):
                        # In a window, the products occupy the stream as a receive from another stage would.
                        with ckpt.window() if monitor.windows else nullcontext():
                            for _ in range(workload.repeats // WINDOWS_PER_STEP):
                                torch.mm(matrix, matrix)
                    optimizer.zero_grad()
                    model(inputs).backward()
                optimizer.step()
                monitor.on_update()
                ckpt.step()

    def _prepare(self, model: Model, monitor: Monitor) -> torch.Tensor:
        """Create the optimizer and the initial state, and return the inputs."""
        self._model = model
        self._optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=1.0)
        self._initialize(dict(monitor.initial_state()))
        return torch.from_numpy(self._reference.inputs).to(self._device)

    def _initialize(self, state: dict[str, Array]) -> None:
        if not state:
            return
        for weight in self._model.weights:
            self._optimizer.state[weight]["momentum_buffer"] = torch.zeros_like(weight)
        for name, tensor in self._tensors().items():
            tensor.copy_(torch.from_numpy(state[name]))

    def _tensors(self) -> dict[str, torch.Tensor]:
        tensors = {COUNTER: self._model.counter}
        for layer in range(LAYERS):
            weight = self._model.weights[layer]
            tensors[weight_name(layer)] = weight.detach()
            tensors[momentum_name(layer)] = self._optimizer.state[weight].get("momentum_buffer", torch.empty(0))
        return tensors

    def read(self, name: str) -> Array:
        """See `Backend`."""
        return self._tensors()[name].cpu().numpy()

    def is_busy(self) -> bool | None:
        """See `Backend`."""
        return None if self._module is None else not self._module.current_stream().query()


def _select_device(requested: str) -> str:
    """Return the requested device type, or the best available one for "auto"."""
    if requested == "auto":
        return next(filter(_is_available, ("cuda", "npu", "cpu")))
    if not _is_available(requested):
        raise UsageError(
            f"torch {torch.__version__} finds no {requested} device.",
            hint=f"{_DEVICE_HINTS[requested]} To test without it, pass --device cpu.",
        )
    return requested


def _check_ranks(kind: str, ranks: int) -> None:
    """Raise UsageError unless there is a device for each rank, and a library to connect them."""
    if kind != "cpu" and (count := getattr(torch, kind).device_count()) < ranks:
        smaller = f"Pass --ranks {count - count % 2}" if count > 1 else "Omit --ranks"
        visible = "CUDA_VISIBLE_DEVICES" if kind == "cuda" else "ASCEND_RT_VISIBLE_DEVICES"
        raise UsageError(
            f"--ranks {ranks} needs {ranks} {kind} devices, but torch finds {count}.",
            hint=f"{smaller}, or check {visible}. Ranks cannot share a device.",
        )
    for backend in ("gloo", BACKENDS[kind]):
        if not (torch.distributed.is_available() and torch.distributed.is_backend_available(backend)):
            raise UsageError(
                f"--ranks needs torch.distributed with {backend}, which torch {torch.__version__} lacks.",
                hint="Install a build that has it, or omit --ranks.",
            )


def _read_versions(kind: str) -> dict[str, str]:
    versions: dict[str, object] = {"torch": torch.__version__}
    if kind == "cuda":
        versions |= {"CUDA": torch.version.cuda, "HIP": torch.version.hip}
        if torch.distributed.is_available() and torch.distributed.is_nccl_available():
            numbers = torch.cuda.nccl.version()  # type: ignore[no-untyped-call]
            versions["RCCL" if torch.version.hip else "NCCL"] = ".".join(map(str, numbers))
    elif kind == "npu" and "torch_npu" in sys.modules:
        versions["torch_npu"] = sys.modules["torch_npu"].__version__
    return {name: str(version) for name, version in versions.items() if version}


def _is_available(kind: str) -> bool:
    if kind == "npu" and not hasattr(torch, "npu"):
        if find_spec("torch_npu") is None:
            return False
        importlib.import_module("torch_npu")
    return bool(getattr(torch, kind).is_available())


if __name__ == "__main__":
    main(TorchBackend)
