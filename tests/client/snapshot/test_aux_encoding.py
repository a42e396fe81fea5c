"""The native encoder of auxiliary state gives the same bytes and errors as the Python one."""

from __future__ import annotations

import enum
import random
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from baft_client.snapshot import aux_state
from baftd.checkpoint.serialization import state_tree
from baftd.errors import StateTreeError

pytestmark = pytest.mark.skipif(aux_state.encode_tree is None, reason="the C extension was not built")

Color = enum.Enum("Color", {"RED": 1})
LENGTHS = [*range(35), 252, 253, 254, 255, 256, 257, 65532, 65533, 65535, 65536]
NUMBERS = [sign * (1 << bits) + step for sign in (1, -1) for bits in range(70) for step in (-1, 0, 1)]
OTHERS = [None, True, False, -0.0, float("nan"), 1e300, 1j, "é𝄞", "\ud800", bytearray(b"a"), {1, 2}, Color.RED]
OTHERS += [np.arange(3), np.float64(2), OrderedDict(a=(1,)), {1: 2, "a": (3,)}, state_tree.TreeTensor("U8", (1,), b"a")]


def nested(depth: int) -> object:
    return [nested(depth - 1)] if depth else 0


def test_every_size_class_and_nesting() -> None:
    values: list[object] = [*NUMBERS, *OTHERS, nested(state_tree.MAX_DEPTH)]
    for n in LENGTHS:
        values += ["x" * n, bytes(n), [0] * n, (0,) * n, dict.fromkeys(map(str, range(n)))]
    rng, pool = random.Random(0), [*OTHERS, *NUMBERS[::20]]
    for _ in range(100):
        items = rng.sample(pool, rng.randrange(3))
        pool.append(rng.choice([items, tuple(items), {f"k{i}": item for i, item in enumerate(items)}]))
    for value in (*values, *pool):
        assert aux_state.AuxState(value).encoded == state_tree.encode(value), repr(value)[:200]


def test_errors_name_the_path() -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    for value in (print, memoryview(b"a"), {(print,): 1}, cycle, nested(state_tree.MAX_DEPTH - 1)):
        with pytest.raises(StateTreeError, match=r"^extra\[1\]"):
            aux_state.AuxState({"extra": (0, value)})


@pytest.mark.parametrize("dtype", [*"?bBhHiIlLqQefdFO", ">u4", "S2", np.dtype(float, metadata={"unit": "s"})], ids=str)
def test_a_vector_with_a_cached_prefix_is_encoded_like_any_array(dtype: Any) -> None:
    def outcome(encode: Callable[[], bytes]) -> bytes | str:
        try:
            return encode()
        except StateTreeError as error:
            return str(error)

    for size in (0, 1, 2, 255, 624, 624, 70_000):
        tree = {"key": (np.arange(2 * size) % 100).astype(dtype)[::-2]}
        assert outcome(lambda: aux_state.AuxState(tree).encoded) == outcome(lambda: state_tree.encode(tree))  # noqa: B023
