"""Run one table of values in `extra` against the adapter named on the command line. It needs a daemon."""

from __future__ import annotations

import random
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import numpy as np
import pytest

from baft_client.adapter import _large_tensors
from baftd.checkpoint.serialization import state_tree
from baftd.errors import ModelMismatch, StateTreeError, UsageError

ELEMENTS = 1 << 16
"""Makes an array large, with the limits that `lower_limits` sets."""


def lower_limits(patch: pytest.MonkeyPatch) -> None:
    """Let one array of `ELEMENTS` stand for more than the auxiliary state can hold."""
    patch.setattr(_large_tensors, "MIN_TOTAL_BYTES", ELEMENTS)
    patch.setattr(state_tree, "MAX_TREE_BYTES", 3 * ELEMENTS)


class Holder:
    def __init__(self, value: Any) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value = state["value"]


class Cursor:
    def __init__(self, value: Any) -> None:
        self.value = value

    def get_state(self) -> Any:
        return self.value

    def set_state(self, state: Any) -> None:
        self.value = state


class Torch:
    def __init__(self) -> None:
        import torch

        import baft_torch
        from baft_torch._restore import restart_checks

        restart_checks.MAX_KEPT_BYTES = ELEMENTS
        self.tensor, self.model = torch.tensor, torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.attach = lambda **options: baft_torch.attach(self.model, self.optimizer, **options)

    def resume(self, ckpt: Any, **options: Any) -> None:
        ckpt.resume(**options)

    def step(self, ckpt: Any) -> None:
        self.optimizer.step()
        ckpt.step()


class MindSpore(Torch):
    def __init__(self) -> None:
        import mindspore as ms

        import baft_mindspore

        self.tensor, self.model = ms.Tensor, ms.nn.Dense(1, 1, has_bias=False)
        self.optimizer = ms.nn.SGD(self.model.trainable_params())
        self.attach = lambda **options: baft_mindspore.attach(self.model, self.optimizer, **options)

    def step(self, ckpt: Any) -> None:
        self.optimizer((self.tensor(np.ones((1, 1), np.float32)),))
        ckpt.step()


class Jax:
    def __init__(self) -> None:
        import jax

        import baft_jax

        self.tensor, self.attach = jax.device_put, baft_jax.attach
        self.state = {"extra": {"state": {"bank": np.zeros(1)}}}  # has the name of a tensor in `extra`

    def resume(self, ckpt: Any, **options: Any) -> None:
        ckpt.resume(self.state, **options)

    def step(self, ckpt: Any) -> None:
        ckpt.step(self.state)


def large(n: int) -> np.ndarray:
    return np.arange(ELEMENTS, dtype=np.float32) % 7 + n


def table(n: int, tensor: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the values, each of which differs for another `n`."""
    return {
        "atoms": [None, True, n, -(2**80), 0.5, "text", b"bytes", 1j],
        "tuple": (n, (2, [3])),
        "keys": {n: 1, (1, "a"): 2},
        "sets": [{n}, frozenset({n}), bytearray([n])],
        "deque": deque([n, tensor(np.float32([n]))], maxlen=3),
        "counter": Counter(a=n),
        "ordered": OrderedDict(b=n, a=tensor(np.int32([n]))),
        "default": defaultdict(list, a=[tensor(np.array([n == 1]))]),
        "numpy": [np.float16(n), np.full((2, 3), n, np.int16), np.array([str(n)])],
        "random": random.Random(n),
        "generator": np.random.default_rng(n),
        "random_state": np.random.RandomState(n),
        "cursor": Cursor(n),
        "objects": Holder([Holder(n), deque([Cursor({"rng": random.Random(n)})])]),
        "large_array": large(n),
        "large_views": [large(n).reshape(64, -1).T, large(n)[::2]],
        "large_tensor": Holder(OrderedDict(shadow=[tensor(large(n)), tensor(np.float32([n]))])),
        "same_names": {1: large(n), "1": large(n + 1)},
    }


def placements(n: int, tensor: Callable[[Any], Any]) -> dict[str, Any]:
    """Return `extra` with the table in a dict, in an object's state, and as far as possible at the top level."""
    top = {
        name: each for name, each in table(n, tensor).items() if not isinstance(each, list | tuple | deque | np.ndarray)
    }
    return {"dict": table(n, tensor), "object": Holder(table(n, tensor)), **top}


def describe(value: Any) -> Any:
    """Return the types and contents in a form that compares exactly. Draws from generators."""
    if isinstance(value, Holder | Cursor):
        contents = describe(value.value)
    elif isinstance(value, random.Random | np.random.Generator | np.random.RandomState):
        contents = value.random()
    elif isinstance(value, dict):
        contents = getattr(value, "default_factory", None), [(key, describe(item)) for key, item in value.items()]
    elif isinstance(value, list | tuple | deque):
        contents = getattr(value, "maxlen", None), list(map(describe, value))
    elif hasattr(value, "shape"):
        array = np.asarray(value.asnumpy() if hasattr(value, "asnumpy") else value)
        kind = np.ndarray if type(value).__module__.startswith("jax") else type(value)
        return kind, array.dtype, array.shape, np.isfortran(array), array.tobytes()
    else:
        contents = value
    return type(value), contents


@contextmanager
def resumed(adapter: Any, job: str, extra: dict[str, Any], **options: Any) -> Iterator[Any]:
    with closing(adapter.attach(job=job, extra=extra, strict=True)) as ckpt:
        adapter.resume(ckpt, **options)
        yield ckpt


def save_table(adapter: Any) -> None:
    with resumed(adapter, "table", placements(1, adapter.tensor)) as ckpt:
        adapter.step(ckpt)
        ckpt.save()


def check_table(adapter: Any, **options: Any) -> None:
    extra = placements(2, adapter.tensor)
    inner = extra["object"].value["objects"].value[0]
    with resumed(adapter, "table", extra, **options):
        for name, expected in placements(1, adapter.tensor).items():
            assert describe(extra[name]) == describe(expected), name
        assert extra["object"].value["objects"].value[0] is inner


def check_late_write(adapter: Any, ending: str) -> None:
    """Write after `step()`, to an element that no sample covers. Only a pinned checkpoint includes that."""
    state = {"bank": large(0), "writes": 0}
    steps = 3 if ending == "finish" else 2  # even steps have a snapshot
    with resumed(adapter, ending, {"state": state}) as ckpt:
        for _ in range(steps):
            ckpt.fence()
            assert not ckpt.steps or ckpt._session.settle(30)
            adapter.step(ckpt)
            state["writes"] = ckpt.steps
            state["bank"][77] = state["writes"]
        assert ckpt._session.taken(steps) == (ending != "finish")
        ckpt.finish() if ending == "finish" else ckpt.save(pin="best" if ending == "pin" else None)
    state.clear()
    with resumed(adapter, ending, {"state": state}) as ckpt:
        assert ckpt.steps == steps
        assert state["writes"] == state["bank"][77] == steps - (ending != "pin"), (ending, state["writes"])


def check_refusals(adapter: Any) -> None:
    cycle: dict[str, Any] = {}
    cycle["again"] = Holder(cycle)
    for value, message in (
        (5, "keep it in a dict"),
        ({"f": [print]}, r"x\.f\[0\]"),
        (cycle, "contains itself"),
        ({1: Holder(1), "1": Holder(2)}, "two objects"),
    ):
        with pytest.raises(UsageError, match=message):
            adapter.attach(job="refused", extra={"x": value})
    late: dict[str, Any] = {}
    with resumed(adapter, "late", {"x": late}) as ckpt:
        late["object"] = Holder(1)
        with pytest.raises(StateTreeError, match=r"extra\.x\.object is a Holder that was not there at attach"):
            adapter.step(ckpt)
    extra = placements(2, adapter.tensor)
    del extra["dict"]["cursor"]
    with pytest.raises(ModelMismatch, match=r"extra\.dict\.cursor was saved from"), resumed(adapter, "table", extra):
        pass


def main() -> None:
    adapter = {"torch": Torch, "mindspore": MindSpore, "jax": Jax}[sys.argv[1]]()
    lower_limits(pytest.MonkeyPatch())
    save_table(adapter)
    check_table(adapter)
    check_table(adapter, reshard=True)
    for ending in ("scheduled", "pin", "finish"):
        check_late_write(adapter, ending)
    check_refusals(adapter)


if __name__ == "__main__":
    main()
