"""Test update tracking with fake optimizers that only count and call their hooks. This does not need MindSpore."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np

from baft_mindspore._state.updates import OptimizerUpdates


class Counting:
    """An optimizer of the user's own that counts its updates in `global_step`, as MindSpore's do."""

    def __init__(self) -> None:
        self.steps = np.zeros(1, np.int32)
        self.global_step = SimpleNamespace(asnumpy=lambda: self.steps)
        self.hooks: list[Callable[..., None]] = []

    def construct(self) -> None:
        """An update."""
        self.steps += 1

    def register_forward_pre_hook(self, hook: Callable[..., None]) -> Any:
        """In PYNATIVE mode it is called before each update."""
        self.hooks.append(hook)
        return SimpleNamespace(remove=lambda: self.hooks.remove(hook))

    def register_forward_hook(self, hook: Callable[..., None]) -> Any:
        """The same afterwards; nothing here asks for it."""
        return SimpleNamespace(remove=lambda: None)

    def update(self) -> None:
        """Hooks, then the update."""
        for hook in self.hooks:
            hook(self, ())
        self.construct()


class OfMindSpore(Counting):
    """The same, with an update that is MindSpore's own code."""

    def construct(self) -> None:
        """An update."""
        self.steps += 1

    construct.__module__ = "mindspore.nn.optim.adam"


def test_two_updates_between_two_boundaries_are_the_loops_own_business() -> None:
    fences: list[int] = []
    optimizer = Counting()
    updates = OptimizerUpdates([optimizer], lambda: fences.append(1), hooks=True)
    optimizer.update()
    optimizer.update()
    assert len(fences) == updates.updates == 2
    assert not updates.fired_twice


def test_a_gate_that_fires_twice_is_not_to_be_trusted() -> None:
    updates = OptimizerUpdates([Counting()], lambda: None, hooks=False)
    updates.on_update_begin(0)
    assert not updates.fired_twice
    updates.on_update_begin(0)
    assert updates.fired_twice
    updates.forget()
    assert not updates.fired_twice


def test_mindspores_optimizers_count_before_their_first_update() -> None:
    """Loss scaling begins with overflows: steps that no update comes in, which says nothing against the gate."""
    assert OptimizerUpdates([OfMindSpore()], lambda: None, hooks=True).counter_trusted
    own = Counting()
    updates = OptimizerUpdates([OfMindSpore(), own], lambda: None, hooks=True)
    assert not updates.counter_trusted
    own.update()
    updates.check_counter(0)
    assert updates.counter_trusted
