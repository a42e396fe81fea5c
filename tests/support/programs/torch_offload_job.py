"""Scenarios in which state leaves the device: freed storages, FSDP2's CPU offload and paged optimizer state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch import nn

import baft_torch
from baftd.errors import Degraded, UnsupportedTensor
from baftd.pipeline.events import EventKind
from scripts.harness.device.torch_backend import install, installed
from tests.support.framework_jobs import digest, options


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


def main() -> None:
    arguments = options()
    device = arguments["device"]
    if device != "cpu":
        install(device)
    for scenario in arguments.pop("scenarios"):
        globals()[scenario](**arguments)
    if device != "cpu":
        installed().simulator.assert_clean(released=False)
