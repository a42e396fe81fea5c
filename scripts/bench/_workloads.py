"""Workloads of the overhead benchmark: pipeline stages that sleep, multiply matrices or spin in Python.

A sleeping stage simulates an accelerator and uses no CPU, a matmul stage uses a core and memory bandwidth, and a
spinning stage holds the GIL. Each also has extra state of a given size, in 16 MiB tensors, like optimizer moments.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining import schedules as torch_schedules

__all__ = ["OperationLog", "StateUpdatingSGD", "all_reduced_norm", "make_schedule", "state_of"]

WIDTH = 64
TENSOR_BYTES = 16 << 20


class _Delay(torch.autograd.Function):
    """An identity function with a delay in both directions. With `spin`, it busy-waits and holds the GIL."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, forward: float, backward: float, spin: bool) -> torch.Tensor:
        """Return x after `forward` seconds."""
        ctx.backward_seconds, ctx.spin = backward, spin
        _spend(forward, spin)
        return x * 1.0

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        """Return the gradient after `backward` seconds."""
        _spend(ctx.backward_seconds, ctx.spin)
        return grads[0], None, None, None


def _spend(seconds: float, spin: bool) -> None:
    if not spin:
        time.sleep(seconds)
        return
    until = time.perf_counter() + seconds
    while time.perf_counter() < until:
        pass


class _DelayStage(nn.Module):
    """One small layer followed by a fixed delay."""

    def __init__(self, forward: float, backward: float, spin: bool) -> None:
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH)
        self._times = (forward, backward, spin)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Transform a batch of shape (batch, WIDTH)."""
        out: torch.Tensor = _Delay.apply(torch.tanh(self.layer(x)), *self._times)  # type: ignore[no-untyped-call]
        return out


class _MatmulStage(nn.Module):
    """A stack of `layers` (width, width) matrix products."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(width, width, bias=False) for _ in range(layers)])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Transform a batch of shape (batch, width)."""
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return x


def _with_state(module: nn.Module, nbytes: int) -> nn.Module:
    """Add `nbytes` of frozen parameters, which the optimizer modifies at every update."""
    count = max(1, nbytes // TENSOR_BYTES)
    for number in range(count):
        size = nbytes // count // 4
        module.register_parameter(f"state{number}", nn.Parameter(torch.rand(size), requires_grad=False))
    return module


def make_stages(spec: dict[str, Any], rank: int, stages: Sequence[int]) -> list[nn.Module]:
    """Build the stage modules of one rank.

    `spec` gives kind, forward and backward (seconds per stage), uneven (a factor per stage), width, layers and state
    (bytes per rank).
    """
    torch.manual_seed(rank)
    modules: list[nn.Module] = []
    for stage in stages:
        factor = spec["uneven"][stage] if spec.get("uneven") else 1.0
        module: nn.Module
        if spec["kind"] == "matmul":
            module = _MatmulStage(spec["width"], max(1, round(spec["layers"] * factor)))
        else:
            module = _DelayStage(spec["forward"] * factor, spec["backward"] * factor, spec["kind"] == "spin")
        modules.append(_with_state(module, spec["state"] // len(stages)))
    return modules


def state_of(modules: Sequence[nn.Module]) -> dict[str, torch.Tensor]:
    """Return the extra state tensors by name."""
    return {
        f"{number}.{name}": parameter.detach()
        for number, module in enumerate(modules)
        for name, parameter in module.named_parameters()
        if name.startswith("state")
    }


class StateUpdatingSGD(torch.optim.SGD):
    """SGD that also modifies one in `stride` elements of every extra state tensor in place."""

    def __init__(self, modules: Sequence[nn.Module], stride: int = 1 << 20) -> None:
        super().__init__([p for module in modules for p in module.parameters() if p.requires_grad], lr=1e-3)
        self._extra_state = list(state_of(modules).values())
        self._stride = stride

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Run one update."""
        loss = super().step(closure)
        for tensor in self._extra_state:
            tensor[:: self._stride] += 1.0
        return loss


class OperationLog:
    """Records (kind, stage, micro-batch, begin, end) of each stage operation, in seconds, independently of baftd."""

    KINDS: ClassVar = {"forward_one_chunk": "F", "backward_one_chunk": "B", "backward_weight_one_chunk": "W"}

    def __init__(self, stages: Sequence[Any]) -> None:
        self.entries: list[tuple[str, int, int, float, float]] = []
        for stage in stages:
            for name, kind in self.KINDS.items():
                self._wrap(stage, name, kind)

    def _wrap(self, stage: Any, name: str, kind: str) -> None:
        inner, index, seen = getattr(stage, name), stage.stage_index, self.entries

        def timed(number: int, *args: Any, **kwargs: Any) -> Any:
            begin = time.perf_counter()
            try:
                return inner(number, *args, **kwargs)
            finally:
                what = "I" if kind == "B" and kwargs.get("full_backward", True) is False else kind
                seen.append((what, index, number, begin, time.perf_counter()))

        setattr(stage, name, timed)


def make_schedule(spec: dict[str, Any], rank: int, world: int) -> tuple[Any, list[nn.Module], list[Any], Any, Any]:
    """Return (schedule, modules, stages, input, target) for one rank.

    The input is None except on the first stage, and the target except on the last. In addition to the keys of
    `make_stages`, `spec` gives schedule (a class name), micro and batch.
    """
    name, micro = spec["schedule"], spec["micro"]
    chunks = 1 if name in ("Schedule1F1B", "ScheduleGPipe") else 2
    total = world * chunks
    if name in ("ScheduleZBVZeroBubble", "ScheduleDualPipeV"):
        numbers = [rank, total - 1 - rank]
    else:
        numbers = [rank + world * chunk for chunk in range(chunks)]
    modules = make_stages(spec, rank, numbers)
    stages = [
        PipelineStage(module, number, total, torch.device("cpu"))
        for module, number in zip(modules, numbers, strict=True)
    ]
    kind = getattr(torch_schedules, name)
    width = spec["width"] if spec["kind"] == "matmul" else WIDTH
    schedule = kind(stages[0] if chunks == 1 else stages, n_microbatches=micro, loss_fn=nn.MSELoss())
    shape = (spec["batch"] * micro, width)
    source = torch.randn(shape) if 0 in numbers else None
    target = torch.randn(shape) if total - 1 in numbers else None
    return schedule, modules, stages, source, target


def all_reduced_norm(modules: Sequence[nn.Module]) -> torch.Tensor:
    """Return the global gradient norm, as needed for clipping."""
    grads = [p.grad for module in modules for p in module.parameters() if p.grad is not None]
    total = torch.stack([grad.square().sum() for grad in grads]).sum()
    dist.all_reduce(total)
    return total.sqrt()
