"""Data-parallel jobs whose ranks keep different weights, momentum or hook state."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch._dynamo
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.distributed.tensor import DTensor, Replicate

import baft_torch
from baft_torch.integrations.dcp import CheckpointStore
from baftd.errors import ModelMismatch
from tests.support.framework_jobs import digest, options, report
from tests.support.programs.values_job import lower_limits

WARMUP = 4
WIDTH = 96
OWN = {"model.*": "own"}


def local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


class NoisyMomentum(torch.optim.Optimizer):
    """Each replica has its own momentum. With a `group`, they all apply the same update."""

    def __init__(self, params: Any, group: Any) -> None:
        super().__init__(params, {})
        self.group = group

    @torch.no_grad()
    def step(self) -> None:
        for param in self.param_groups[0]["params"]:
            momentum = local(self.state[param].setdefault("momentum", torch.zeros_like(param)))
            update = momentum.lerp_(local(param.grad) + torch.randn_like(momentum), 0.5).clone()
            if self.group is not None:
                dist.all_reduce(update, group=self.group)
            local(param).sub_(update, alpha=0.001)


def round_with_feedback(errors: dict[Any, torch.Tensor], key: Any, gradient: torch.Tensor) -> None:
    exact = gradient + errors.get(key, 0)
    errors[key] = exact - gradient.copy_(exact.bfloat16())


def bucket_hook(state, bucket):
    round_with_feedback(state.errors, bucket.index(), bucket.buffer())
    bucket.buffer().mul_(torch.rand((), generator=state.generator))
    return allreduce_hook(state.group, bucket)


def param_hook(errors, bucket):
    for param, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
        round_with_feedback(errors, param, gradient)
    return allreduce_hook(None, bucket)


class DoubleLinear(nn.Linear):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs.double())


def build(kind: str, ddp: dict[str, Any]) -> tuple[nn.Module, Any]:
    torch.manual_seed(0)
    last = DoubleLinear(WIDTH, 8).double() if kind == "two_dtypes" else nn.Linear(WIDTH, 8)
    model: Any = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), last)
    torch.manual_seed(dist.get_rank())
    if kind.startswith("hsdp"):
        mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("replicate", "shard"))
        fully_shard(model, mesh=mesh)
        return model, NoisyMomentum(model.parameters(), mesh.get_group(0) if kind == "hsdp_momentum" else None)
    model = nn.parallel.DistributedDataParallel(model, **ddp)
    optimizer: Any = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    if kind == "momentum":
        optimizer = NoisyMomentum(model.parameters(), dist.group.WORLD)
    elif kind == "local_sgd":
        subgroup, _ = dist.new_subgroups(max(1, dist.get_world_size() // 2))
        model.register_comm_hook(PostLocalSGDState(None, subgroup, WARMUP), post_localSGD_hook)
        optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(3, WARMUP))
    elif kind == "power_sgd":
        model.register_comm_hook(PowerSGDState(None, 2, start_powerSGD_iter=2), powerSGD_hook)
    elif kind in ("by_bucket", "two_dtypes"):
        state = SimpleNamespace(group=dist.group.WORLD, errors={}, generator=torch.Generator().manual_seed(1), passes=0)

        def after_regrouping(state, bucket):
            result = bucket_hook(state, bucket) if state.passes >= 2 else allreduce_hook(None, bucket)
            state.passes += bucket.is_last()
            return result

        model.register_comm_hook(state, after_regrouping)
    elif kind == "by_param":
        model.register_comm_hook({}, param_hook)
    elif kind == "not_data":
        state = SimpleNamespace(state_dict=lambda: {"group": dist.group.WORLD}, load_state_dict=print)
        model.register_comm_hook(state, lambda _, bucket: allreduce_hook(None, bucket))
    elif kind == "closure":
        errors: dict[Any, torch.Tensor] = {}
        model.register_comm_hook(None, lambda _, bucket: param_hook(errors, bucket))
    return model, optimizer


def update(model: nn.Module, optimizer: Any) -> None:
    model(torch.randn(4, WIDTH)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def describe(model: nn.Module, optimizer: Any) -> dict[str, str]:
    params = {name.removeprefix("module."): param for name, param in model.named_parameters()}
    state = {name + key: each for name, param in params.items() for key, each in optimizer.state.get(param, {}).items()}
    return {
        "weights": digest({name: local(each) for name, each in params.items()}),
        "state": digest({name: local(each) for name, each in state.items()}),
    }


def uninterrupted(kind: str, stop: int, ddp: Any = None) -> None:
    model, optimizer = build(kind, ddp or {})
    for _ in range(stop):
        update(model, optimizer)
    whole = {name: each.full_tensor() for name, each in model.named_parameters() if isinstance(each, DTensor)}
    final = describe(model, optimizer)
    report(final=final, whole=digest(whole) if whole else final["weights"])


def train(kind: str, stop: int, ddp: Any = None, layout: Any = None, reshard: bool = False) -> None:
    model, optimizer = build(kind, ddp or {})
    initial = describe(model, optimizer)
    averager = PeriodicModelAverager(3, WARMUP) if kind == "averager" else None
    with closing(baft_torch.attach(model, optimizer, job="replicas", layout=layout)) as ckpt:
        try:
            start = ckpt.resume(reshard=reshard)
        except ModelMismatch as error:
            report(refused=str(error), untouched=describe(model, optimizer) == initial)
            return
        if kind == "late_hook":
            model.register_comm_hook({}, param_hook)
        for _ in range(start, stop):
            update(model, optimizer)
            if averager is not None:
                averager.average_parameters(model.parameters())
            ckpt.step()
        ckpt.save()
    report(start=start, final=describe(model, optimizer))


def through_dcp(key: str, distributed: bool) -> None:
    """Save each rank's number under `key`, or report what a later run loads."""
    value = torch.full((8,), -1.0)
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    state = {key: {"value": DTensor.from_local(value, mesh, [Replicate()]) if distributed else value}}
    with CheckpointStore("replicas") as store:
        if store.resume_step:
            dcp.load(state, storage_reader=store.reader())
        else:
            value.fill_(dist.get_rank())
            dcp.save(state, storage_writer=store.writer(1))
    report(value=value[0].item())


def main() -> None:
    arguments = options()
    lower_limits(pytest.MonkeyPatch())
    alone = {} if "WORLD_SIZE" in os.environ else {"store": dist.HashStore(), "rank": 0, "world_size": 1}
    dist.init_process_group("gloo", **alone)
    globals()[arguments.pop("scenario", "train")](**arguments)


def checked(kind: str) -> None:
    """Train as a script for `baftd check`."""
    dist.init_process_group("gloo")
    model, optimizer = build(kind, {})
    with baft_torch.attach(model, optimizer, job="replicas", layout=OWN if kind == "local_sgd" else None) as ckpt:
        for _ in range(ckpt.resume(), 1000):
            update(model, optimizer)
            ckpt.step()


if __name__ == "__main__":
    checked(sys.argv[2]) if sys.argv[1] == "--checked" else main()
