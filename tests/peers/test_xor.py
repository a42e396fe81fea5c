"""Compare the XOR accumulator with integer XOR."""

from __future__ import annotations

import os
import random
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.peers.fetch import fetch
from baftd.peers.xor import XorAccumulator
from tests.support.bulk import FaultyProxy, offering, shard

MIB = 1 << 20


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.lists(st.lists(st.integers(0, 9), max_size=5), max_size=4), st.booleans(), st.randoms())
def test_strings_of_any_lengths_in_parts_of_any_order(
    strings: list[list[int]], based: bool, dice: random.Random
) -> None:
    room = max(map(sum, strings), default=0) + 3
    expected = 0
    base = dice.randbytes(room) if based else b""
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.write(dice.randbytes(room))  # of no meaning
        file.flush()
        fold = XorAccumulator(file.fileno(), room)
        for _ in range(2):  # the second time in memory that was used
            fold.clear(memoryview(base) if based else None)
            expected = int.from_bytes(base, "little")
            for lengths in strings:
                string = dice.randbytes(sum(lengths))
                expected ^= int.from_bytes(string, "little")
                fold.begin(len(string))
                places = [(sum(lengths[:i]), length) for i, length in enumerate(lengths)]
                for at, length in dice.sample(places, len(places)):
                    fold.add(memoryview(string)[at : at + length], at)
            fold.end()
            length = room if based else max(map(sum, strings), default=0)
            assert bytes(fold.view(0, length)) == os.pread(file.fileno(), length, 0)
            assert int.from_bytes(fold.view(0, length), "little") == expected


def test_bytes_behind_the_end_are_refused() -> None:
    with tempfile.TemporaryFile(dir="/dev/shm") as file:
        file.truncate(100)
        fold = XorAccumulator(file.fileno(), 100)
        fold.begin(10)
        with pytest.raises(ValueError, match="bytes 5 to 11"):
            fold.add(memoryview(bytes(6)), 5)


def test_each_chunk_is_handed_on_once_and_right(shm_path: Path) -> None:
    """The wire breaks within chunks and flips bits: what was taken cannot be taken back."""
    with shard(shm_path, large=5 * MIB) as one, offering(one) as offer:
        starts = one.missing().starts
        taken: dict[int, bytes] = {}

        def take(chunk: memoryview, at: int) -> None:
            assert at not in taken
            taken[at] = bytes(chunk)

        with FaultyProxy(offer.server.address, cuts=[5 * MIB, 1, starts[1] + 1, MIB + 1000], flip=2 * MIB) as wire:
            fetch(offer.peer(wire=wire), one.missing(), take)
        assert b"".join(taken[at] for at in sorted(taken)) == one.slot.image
        assert sorted(taken) == list(starts[:-1])
