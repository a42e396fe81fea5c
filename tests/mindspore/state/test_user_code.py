"""Loading code counts as stateless only if it is known to be."""

from __future__ import annotations

import functools
import itertools
import json
import random
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from baft_mindspore._state._user_code import UserCode


class Source:
    __slots__ = ("__weakref__", "load", "unused")

    def __init__(self, load: Callable[..., Any]) -> None:
        self.load = load
        self.unused = random.Random(0)

    def __getitem__(self, index: int) -> Any:
        return self.load(index)


@pytest.mark.parametrize(
    "load",
    [
        lambda index: np.stack([np.arange(9)[index]]).astype(np.float32),
        lambda index: json.loads("[1]")[index],
        functools.cache(lambda index: index),
        (1, 2).__getitem__,
    ],
)
def test_stateless_code(load: Callable[..., Any]) -> None:
    assert UserCode([Source(load)]).state == ""


@pytest.mark.parametrize(
    ("load", "reason"),
    [
        (lambda index: np.random.rand(), "random numbers"),
        (random.randrange, "random numbers"),
        ([1, 2].pop, "`pop`"),
        (lambda index: np.negative(index, out=index), "`out`"),
        (functools.partial(zip, itertools.count()), "count may be random or keep state"),
        (itertools.count().__next__, "count may be random or keep state"),
        ({}.__setitem__, "`__setitem__`"),
        (pytest.approx, "approx may be random or keep state"),
        (functools.partial(max, weakref.proxy(Source(int))), "ReferenceError"),
    ],
)
def test_code_that_may_be_stateful(load: Callable[..., Any], reason: str) -> None:
    assert reason in UserCode([Source(load)]).state


def test_an_unassigned_variable_does_not_end_the_search() -> None:
    generator = random.Random(0)

    def load(index: int) -> object:
        return assigned_later(generator.random())

    code = UserCode([load])
    code.remember()()
    assert code.generators == [generator]
    assert "not assigned yet" in code.state
    assigned_later = float


def test_a_trial_read_is_undone() -> None:
    calls = 0
    seen = []
    counts = np.zeros(2)
    generator = random.Random(0)

    class Counting:
        total = 0

        def __call__(self) -> object:
            nonlocal calls
            calls += 1
            Counting.total += 1
            self.total += 1
            counts[1] += 1
            seen.append(calls)
            return calls, Counting.total, self.total, counts[1], len(seen), generator.random()

    load = Counting()
    undo = UserCode([load]).remember()
    first = load()
    undo()
    assert load() == first


@pytest.mark.parametrize(
    ("declared", "reason"),
    [
        ({"rows": "cache", "reads": "cache", "seen": "cache"}, ""),
        ({"reads": "cache", "seen": "cache"}, "changes a value in place"),
        ({"rows": "cache", "seen": "cache"}, "assigns `reads`"),
        ({"rows": "cache", "reads": "cache"}, "uses `append`"),
        ({"rows": "cache", "reads": "cache", "seen": "cache", "file": "replay"}, "declares `file`"),
    ],
)
def test_declared_state(declared: dict[str, str], reason: str) -> None:
    class Rows:
        baft_state = declared

        def __init__(self) -> None:
            self.rows, self.reads, self.seen = {}, 0, []

        def __getitem__(self, index: int) -> int:
            self.reads += 1
            self.seen.append(index)
            if index not in self.rows:
                self.rows[index] = 2 * index
            return self.rows[index]

    code = UserCode([Rows()])
    assert reason in code.state
    assert bool(code.state) == bool(reason)
    assert list(code.declarations.replayed) == (["file"] if "file" in declared else [])
