"""Test update tracking with fake optimizers whose tensors are NumPy arrays."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from baft_mindspore._state.updates import OptimizerUpdates


class Array(np.ndarray[Any, Any]):
    """Stands in for a parameter."""

    def asnumpy(self) -> Array:
        return self


class Optimizer:
    """Has a weight, a learning rate and the given scalars. `write` performs the n-th update."""

    def __init__(self, write: Callable[[Optimizer, int], object], *scalars: float) -> None:
        self.weight, self.learning_rate = np.zeros(100).view(Array), np.ones(1).view(Array)
        self.scalars = [np.array([value], np.float32).view(Array) for value in scalars]
        self.parameters = [self.weight]
        self._write, self._calls = write, 0
        self._hooks: list[Callable[..., None]] = []

    def get_parameters(self) -> list[Array]:
        return [self.weight, self.learning_rate, *self.scalars]

    def cells_and_names(self) -> list[tuple[str, Optimizer]]:
        return [("", self)]

    def register_forward_pre_hook(self, hook: Callable[..., None]) -> Any:
        self._hooks.append(hook)
        return SimpleNamespace(remove=lambda: self._hooks.remove(hook))

    def register_forward_hook(self, hook: Callable[..., None]) -> Any:
        return SimpleNamespace(remove=lambda: None)

    def construct(self) -> None:
        """Update without hooks, like a compiled function."""
        self._calls += 1
        self._write(self, self._calls)

    def __call__(self) -> None:
        for hook in self._hooks:
            hook(self, ())
        self.construct()


def track(optimizer: Optimizer, *, hooks: bool = True, fence: Callable[[], None] = lambda: None) -> OptimizerUpdates:
    return OptimizerUpdates([optimizer], set(map(id, optimizer.get_parameters())), fence, hooks=hooks)


def writing(last_scalar: Callable[[int], float] | None) -> Callable[[Optimizer, int], None]:
    def write(optimizer: Optimizer, calls: int) -> None:
        optimizer.weight += 1
        if last_scalar is not None:
            optimizer.scalars[-1][0] = last_scalar(calls)

    return write


@pytest.mark.parametrize(
    ("scalars", "value"),
    [
        pytest.param((0,), lambda n: n, id="counter"),
        pytest.param((0, -1), lambda n: n - 1, id="second counter from -1"),
        pytest.param((), None, id="no scalar"),
        pytest.param((0,), None, id="unused counter"),
        pytest.param((1,), lambda n: 0.9**n, id="beta power"),
        pytest.param((0,), lambda n: n % 3, id="cyclic counter"),
        pytest.param((0,), lambda n: n // 3, id="counter of every third update"),
        pytest.param((0,), lambda n: 1e30 * n, id="huge norm"),
    ],
)
def test_every_update_counts_once(scalars: tuple[float, ...], value: Callable[[int], float] | None) -> None:
    optimizer = Optimizer(writing(value), *scalars)
    updates, expected = track(optimizer), 0
    for step in "--ec-eecc-cecc":  # no update, eager or compiled
        optimizer.learning_rate += 1
        if step != "-":
            (optimizer if step == "e" else optimizer.construct)()
            expected += 1
        assert updates.updates == expected
        updates.end_step()
        updates.forget()
        assert (updates.updates, updates.is_reliable) == (expected, True)


def test_a_counter_shows_every_update_of_a_launch_and_a_rollback() -> None:
    optimizer = Optimizer(writing(lambda n: n - 1), -1)
    updates = track(optimizer, hooks=False)
    updates.resumed(100)
    updates.on_update_begin(0)
    for _ in range(7):
        optimizer.construct()
    updates.end_step()
    assert (updates.updates, updates.setback) == (107, None)
    optimizer.scalars[0][0] = 2
    updates.end_step()
    assert (updates.updates, updates.setback) == (108, (6, 2))


def test_counting_continues_from_a_state_that_the_script_loaded() -> None:
    updates = track(Optimizer(writing(None), 1, 0.5, 40))
    assert updates.updates == 40
    updates.resumed(0)
    assert updates.updates == 40


def test_an_update_that_leaves_no_trace_makes_the_count_unreliable() -> None:
    optimizer = Optimizer(lambda optimizer, calls: None, 0)
    updates = track(optimizer)
    optimizer()
    updates.end_step()
    assert (updates.updates, updates.is_reliable) == (1, False)


def test_hooks_may_fire_twice_in_a_step() -> None:
    fences: list[int] = []
    optimizer = Optimizer(writing(None))
    updates = track(optimizer, fence=lambda: fences.append(1))
    optimizer()
    optimizer()
    assert len(fences) == updates.updates == 2
    assert not updates.fired_twice


def test_a_gate_that_fires_twice_is_not_to_be_trusted() -> None:
    updates = track(Optimizer(writing(None)), hooks=False)
    updates.on_update_begin(0)
    assert not updates.fired_twice
    updates.on_update_begin(0)
    assert updates.fired_twice
    updates.forget()
    assert not updates.fired_twice
