"""torch_npu has a GradScaler of its own, and its `transfer_to_npu` binds torch's class names to subclasses."""

from __future__ import annotations

import re
import sys
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import baft_torch
from baft_torch._device.device_reads import DeviceNumber, state_dict_of
from scripts.harness.daemon import ROOT, Daemon
from tests.support.torch_loop import Loop

TorchGenerator, TorchScaler = torch.Generator, torch.amp.GradScaler


class GeneratorProxy(TorchGenerator):
    pass


class NpuScaler(TorchScaler):
    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "dynamic": True}


class ScalerProxy(NpuScaler):
    pass


class ScriptScaler(NpuScaler):
    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "doubled": 2 * self.get_scale()}


@pytest.fixture
def transferred(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "Generator", GeneratorProxy)
    monkeypatch.setattr(torch.amp, "GradScaler", ScalerProxy)


def test_generators_of_the_original_class_continue(daemon: Daemon, request: pytest.FixtureRequest) -> None:
    def draw(job: str, steps: int) -> list[float]:
        loop, drawn = Loop(), []
        held, attached = (TorchGenerator().manual_seed(seed) for seed in range(2))
        loop.model[2].noise = held
        settings = daemon.dirs.settings()
        with baft_torch.attach(loop.model, loop.optimizer, job=job, extra={"g": attached}, settings=settings) as ckpt:
            for _ in range(ckpt.resume(), steps):
                loop.update()
                drawn += [torch.rand((), generator=generator).item() for generator in (held, attached)]
                ckpt.step()
        return drawn

    expected = draw("whole", 5)
    request.getfixturevalue("transferred")
    assert draw("cut", 3) + draw("cut", 5) == expected


def test_no_type_test_uses_a_name_that_torch_npu_rebinds() -> None:
    type_test = re.compile(
        r"(isinstance|issubclass|has_type|_is|_with_subclasses|type)\(.*torch\.(Generator|amp\.Grad)"
    )
    sources = (ROOT / "adapters/baft_torch").rglob("*.py")
    assert [line for path in sources for line in path.read_text().splitlines() if type_test.search(line)] == []


@pytest.mark.parametrize("kind", [TorchScaler, NpuScaler, ScalerProxy, ScriptScaler])
def test_only_a_known_scaler_is_read_without_waiting_for_the_device(
    kind: type[TorchScaler], monkeypatch: pytest.MonkeyPatch, transferred: None
) -> None:
    monkeypatch.setitem(sys.modules, "torch_npu.npu.amp.grad_scaler", SimpleNamespace(GradScaler=NpuScaler))
    scaler = kind("cpu", init_scale=8.0, growth_interval=1)
    scaler.scale(torch.ones(1))
    scaler.update(32.0)
    state = state_dict_of(scaler)
    assert isinstance(state["scale"], DeviceNumber) == (kind is not ScriptScaler)
    values = {key: value.tensor.item() if isinstance(value, DeviceNumber) else value for key, value in state.items()}
    assert values == scaler.state_dict()
