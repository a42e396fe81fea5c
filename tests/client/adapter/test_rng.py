"""Capturing the global generators skips work while they are unchanged, and never returns a stale state."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest

from baft_client.adapter import rng
from baftd.checkpoint.serialization.state_tree import encode

CHANGES: list[Callable[[], object]] = [
    random.random,
    lambda: random.gauss(0, 1),  # every second call only consumes a cached value
    lambda: random.seed(random.getstate()[1][0] + 1),
    np.random.random,
    np.random.standard_normal,  # likewise
    lambda: np.random.seed(int(np.random.get_bit_generator().random_raw()) % 2**32),
    lambda: np.random.get_bit_generator().random_raw(624),  # the position stays the same
]


def read_directly() -> bytes:
    return encode([random.getstate(), np.random.get_state(legacy=False)])


@pytest.mark.parametrize("kind", [np.random.MT19937, np.random.PCG64])
def test_every_change_is_captured_and_undone(kind: type[np.random.BitGenerator]) -> None:
    original = np.random.get_bit_generator()
    np.random.set_bit_generator(kind(1))
    try:
        for change in random.Random(0).choices(CHANGES, k=60):
            before, expected = rng.capture(), read_directly()
            change()
            rng.restore(before)
            assert read_directly() == expected
            change()
            assert encode(rng.capture()) != encode(before)
            assert (rng.capture()["numpy"] is rng.capture()["numpy"]) == (kind is np.random.MT19937)
    finally:
        np.random.set_bit_generator(original)


def test_a_draw_from_one_generator_does_not_convert_the_other() -> None:
    before = rng.capture()
    for _ in range(40):  # more states than the cache holds
        random.random()
        assert rng.capture()["numpy"] is before["numpy"]


@pytest.mark.parametrize("kind", [random.Random, np.random.RandomState, np.random.default_rng])
def test_a_cache_follows_each_of_many_generators(kind: Callable[[int], Any]) -> None:
    def convert(generator: object) -> bytes:
        return encode(rng.state_of(generator))

    cache: rng.StateCache[bytes] = rng.StateCache()
    generators = [kind(seed % 10) for seed in range(20)]
    for generator in random.Random(0).choices(generators, k=200):
        assert cache.read(generator, partial(convert, generator)) == convert(generator)
        (generator.gauss if isinstance(generator, random.Random) else generator.normal)(0, 1)
        assert cache.read(generator, partial(convert, generator)) == convert(generator)
