"""Test that `attach()` names the integration to use for the optimizer wrappers of Megatron-Core and DeepSpeed."""

from __future__ import annotations

from typing import Any

import pytest
import torch

import baft_torch
from baft_torch._state.unwrap import refuse_framework_wrappers
from baftd.errors import UsageError


class Wrapper:
    def __init__(self, optimizer: Any) -> None:
        self.optimizer = optimizer

    def step(self) -> None:
        self.optimizer.step()

    def zero_grad(self) -> None:
        self.optimizer.zero_grad()


def subclass_of(module: str, name: str, base: type = Wrapper) -> type:
    """Return a user's subclass of a stand-in for the framework's class."""
    return type("Custom", (type(name, (base,), {"__module__": module}),), {})


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("megatron.core.optimizer.optimizer", "MegatronOptimizer"),
        ("deepspeed.runtime.base_optimizer", "DeepSpeedOptimizer"),
        ("deepspeed.runtime.engine", "DeepSpeedEngine"),
    ],
)
def test_attach_names_the_integration(module: str, name: str) -> None:
    model = torch.nn.Linear(1, 1)
    wrapper = subclass_of(module, name)(torch.optim.SGD(model.parameters()))
    for optimizer in (wrapper, [wrapper], {"main": Wrapper(wrapper)}):
        with pytest.raises(UsageError) as raised:
            baft_torch.attach(model, optimizer, job="refused")
        assert f"baft_torch.integrations.{module.partition('.')[0]}.attach(" in raised.value.hint


def test_torch_optimizers_and_unrelated_classes_are_accepted() -> None:
    fused = subclass_of("deepspeed.ops.adam", "FusedAdam", torch.optim.Adam)(torch.nn.Linear(1, 1).parameters())
    refuse_framework_wrappers(fused)
    refuse_framework_wrappers(subclass_of("train", "MegatronOptimizer")(fused))
