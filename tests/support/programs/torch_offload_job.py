"""Scenarios in which state leaves the device: freed storages, FSDP2's CPU offload and paged optimizer state."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

import baft_torch
from baftd.errors import Degraded, UnsupportedTensor
from baftd.scheduling.events import EventKind
from scripts.harness.device.torch_backend import install, installed
from tests.support.framework_jobs import digest, kill_self, options, report

MANAGED: dict[int, torch.Tensor] = {}
"""The device tensors behind paged tensors, by address."""


class Training:
    def __init__(self, device: str, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.device = device
        self.model = nn.Sequential(nn.Linear(256, 256), nn.BatchNorm1d(256)).to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters())

    def attach(self, job: str, **arguments: Any) -> baft_torch.Checkpointer:
        return baft_torch.attach(self.model, self.optimizer, job=job, **arguments)

    def update(self) -> None:
        self.model(torch.arange(512.0, device=self.device).view(2, 256).sin()).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def tensors(self) -> dict[str, torch.Tensor]:
        state = self.optimizer.state_dict()["state"]
        return self.model.state_dict() | {f"{i}.{key}": t for i, each in state.items() for key, t in each.items()}

    @contextmanager
    def offloaded(self) -> Iterator[None]:
        """Free every storage, reuse the memory, and check at the end that nothing has reallocated one."""
        saved = [(tensor, tensor.to("cpu", copy=True)) for tensor in self.tensors().values()]
        for tensor, _ in saved:
            tensor.untyped_storage().resize_(0)
        others = [torch.full_like(tensor, 7) for tensor, _ in saved]
        yield
        for tensor, values in saved:
            assert tensor.untyped_storage().nbytes() == 0
            tensor.untyped_storage().resize_(values.nbytes)
            tensor.data.copy_(values)
        del others


def settle(ckpt: baft_torch.Checkpointer) -> None:
    assert ckpt._session.settle(30.0)


def assert_resumes(training: Training, job: str, step: int, expected: str) -> None:
    loaded = type(training)(training.device, seed=9)
    with loaded.attach(job) as ckpt:
        assert (ckpt.resume(), digest(loaded.tensors())) == (step, expected)


def freed_after_the_boundary(device: str) -> None:
    """Offload while the snapshot waits for a window, with and without an audit."""
    for audit in (0, 1):
        training = Training(device)
        ckpt = training.attach(f"after{audit}", audit=audit, strict=True)
        ckpt.resume()
        for _ in range(3):
            training.update()
            ckpt.step()
            with training.offloaded(), ckpt.window(EventKind.WAIT_RECV):
                settle(ckpt)
        assert (ckpt.counters.sealed, ckpt.counters.torn) == (3, 0)
        ckpt.close()
        assert_resumes(training, f"after{audit}", 3, digest(training.tensors()))


def moved_by_another_thread(device: str) -> None:
    """Free a weight that has its own mapping, and move it to shared memory, while its snapshot waits for a window."""
    model = nn.Linear(4096, 2100, bias=False, device=device)
    expected = digest(model.state_dict())
    ckpt = baft_torch.attach(model, [], job="thread", strict=True)
    ckpt._session.windows.register("loop")
    ckpt.resume()
    with ThreadPoolExecutor(1) as pool:
        ckpt.step()
        pool.submit(model.share_memory).result(60)
        assert ckpt.counters.sealed == 1
        model.weight.data = model.weight.data.clone()
        storage = model.weight.untyped_storage()
        settle(ckpt)
        ckpt.step()
        pool.submit(storage.resize_, 0).result(60)
        assert (ckpt.counters.sealed, storage.nbytes()) == (2, 0)
    settle(ckpt)
    ckpt.close()
    model = nn.Linear(4096, 2100, bias=False, device=device)
    with baft_torch.attach(model, [], job="thread") as ckpt:
        assert (ckpt.resume(), digest(model.state_dict())) == (2, expected)


def freed_at_the_boundary(device: str) -> None:
    """Skip snapshots, `save()` and a restore while the state is offloaded, and save again once it is back."""
    training, reference = Training(device), Training(device)
    for _ in range(7):
        reference.update()
    ckpt = training.attach("at")
    ckpt.resume()
    for step in range(7):
        training.update()
        if step in (1, 6):
            ckpt.step()
            ckpt.save(durable=False)
            continue
        with training.offloaded():
            ckpt.step()
            with pytest.raises(Degraded, match="is offloaded"):
                ckpt.save(durable=False)
    ckpt.close()
    assert_resumes(training, "at", 7, digest(reference.tensors()))
    ckpt = training.attach("at")
    with training.offloaded(), pytest.raises(UnsupportedTensor, match="is offloaded"):
        ckpt.resume()
    ckpt.close()


def freed_on_standby(device: str) -> None:
    """Leave the loop with an exception while the step that standby has staged is offloaded."""
    training = Training(device)
    ckpt = training.attach("standby")
    ckpt.resume()
    for _ in range(3):
        training.update()
        settle(ckpt)
        ckpt.step()
    assert ckpt._session.standby is not None
    with training.offloaded():
        assert ckpt._session.standby is None
        ckpt.step()
        ckpt.__exit__(RuntimeError, RuntimeError("rollout failed"), None)
    assert ckpt.counters.began == 0


def replaced_at_the_same_address(device: str) -> None:
    """Free a weight's storage and give the weight a new one, which the caching allocator puts in the same place."""
    training = Training(device)
    ckpt, weight = training.attach("replaced", strict=True), training.model[0].weight
    ckpt.resume()
    for _ in range(3):
        training.update()
        ckpt.step()
        values, address = weight.detach().cpu(), weight.data_ptr()
        weight.untyped_storage().resize_(0)
        weight.data = values.to(device)
        assert weight.data_ptr() == address
        settle(ckpt)
    assert ckpt.counters.sealed == 3
    ckpt.close()
    assert_resumes(training, "replaced", 3, digest(training.tensors()))


def cpu_offload(device: str, *, first: int, last: int, reshard: bool = False, kill: bool = False) -> None:
    """Train with FSDP2's `CPUOffloadPolicy` from step `first`. All ranks have the same batch."""
    torch.manual_seed(first)
    model = nn.Linear(8, 6).to(device)
    fully_shard(model, mesh=init_device_mesh(device, (dist.get_world_size(),)), offload_policy=CPUOffloadPolicy())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    # Not strict: these steps can be faster than the daemon frees slots.
    ckpt = baft_torch.attach(model, optimizer, job="offload" if first or kill else "reference")
    assert ckpt.resume(reshard=reshard) == first
    for _ in range(first, last):
        model(torch.arange(16.0, device=device).view(2, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()
    ckpt.save(durable=False)
    assert ckpt.counters.torn == 0
    if kill:
        dist.barrier()
        kill_self()
    ckpt.close()
    state = [model.weight, *(optimizer.state[model.weight][key] for key in ("exp_avg", "exp_avg_sq"))]
    assert all(each._local_tensor.is_cpu for each in state)
    report(rows=[each._local_tensor.tolist() for each in state])


class PagedSGD(torch.optim.Optimizer):
    """Pages its momentum as bitsandbytes does. The host cannot dereference the managed memory, as under WSL."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {})

    def get_state_buffer(self, param: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        memory = torch.zeros_like(param, dtype=dtype)
        MANAGED[memory.data_ptr()] = memory
        paged = torch.frombuffer((ctypes.c_char * memory.nbytes).from_address(memory.data_ptr()), dtype=dtype)
        paged = paged.view(param.shape)
        paged.is_paged, paged.page_deviceid = True, param.device.index
        return paged

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(deepcopy(state_dict))

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for param in self.param_groups[0]["params"]:
            if not self.state[param]:
                self.state[param]["momentum"] = self.get_state_buffer(param, param.dtype)
            param.sub_(MANAGED[self.state[param]["momentum"].data_ptr()].lerp_(param.grad, 0.5))


class PagedTraining(Training):
    def __init__(self, device: str, seed: int = 0) -> None:
        super().__init__(device, seed)
        self.optimizer = PagedSGD(self.model.parameters())

    def tensors(self) -> dict[str, torch.Tensor]:
        paged = [self.optimizer.state[param]["momentum"] for param in self.model.parameters()]
        assert all(each.is_paged for each in paged)
        return self.model.state_dict() | {str(i): MANAGED[each.data_ptr()] for i, each in enumerate(paged)}


def paged_state(device: str) -> None:
    """Copy paged state on the copy stream, and restore it as paged state."""
    # The simulator's operators need the storage that owns an address.
    torch._C._construct_storage_from_data_pointer = lambda address, *_: MANAGED[address].untyped_storage()
    training = PagedTraining(device)
    ckpt = training.attach("paged", strict=True)
    ckpt.resume()
    for _ in range(3):
        training.update()
        settle(ckpt)
        ckpt.step()
    ckpt.save(durable=False)
    assert all(item.source.device and item.staging is None for item in ckpt._state.items)
    ckpt.close()
    assert_resumes(training, "paged", 3, digest(training.tensors()))


def torchao_offload(device: str) -> None:
    """Resume torchao's `CPUOffloadOptimizer`, which has one optimizer for the host copy of each large weight."""
    from torchao.optim import CPUOffloadOptimizer

    def create(seed: int) -> Training:
        training = Training(device, seed)
        training.optimizer = CPUOffloadOptimizer(training.model.parameters(), lr=0.01)
        return training

    reference = create(0)
    for _ in range(4):
        reference.update()
    for first in (0, 2):
        training = create(first)
        ckpt = training.attach("torchao", strict=True)
        assert ckpt.resume() == first
        for _ in range(2):
            training.update()
            settle(ckpt)
            ckpt.step()
        ckpt.save(durable=False)
        ckpt.close()
    assert digest(training.model.state_dict()) == digest(reference.model.state_dict())


def main() -> None:
    arguments = options()
    device = arguments["device"]
    if device != "cpu":
        install(device)
    if "WORLD_SIZE" in os.environ:
        torch.cuda.set_device(int(os.environ["RANK"]) % 2)
        dist.init_process_group()
    for scenario in arguments.pop("scenarios"):
        globals()[scenario](**arguments)
    if dist.is_initialized():
        dist.barrier()
    if device != "cpu":
        installed().simulator.assert_clean(released=False)
