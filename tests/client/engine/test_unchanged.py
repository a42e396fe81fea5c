"""Test that both copy engines skip exactly the chunks that match their expected digests."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from pathlib import Path

import pytest

from baft_client.engine.base import CHUNK, EngineState, SegmentTable
from baftd.errors import UsageError
from tests.support.engines import MIB, Rig, expected_digests, noise, soon


@pytest.fixture(params=["native", "python"])
def rig(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Rig]:
    made = Rig(tmp_path, request.param)
    yield made
    made.close()


def fill(rig: Rig, *sizes: int) -> tuple[SegmentTable, bytes]:
    table = rig.table([noise(size, size) for size in sizes], gap=3)
    rig.start(table)
    assert rig.engine.flush(20.0)
    return table, rig.engine.chunk_digests()


def restart(rig: Rig, table: SegmentTable, expected: bytes) -> None:
    rig.engine.start(rig.image.ctypes.data, rig.image.nbytes, table, expected=expected)


def test_matching_chunks_are_not_written(rig: Rig) -> None:
    table, digests = fill(rig, CHUNK + 5, 0, 1, MIB)
    rig.image[:] = 0
    restart(rig, table, digests)
    assert rig.engine.flush(20.0)
    assert not rig.image.any()
    assert rig.engine.unchanged() == rig.engine.progress() == sum(rig.engine.copied()) == table.total
    assert rig.engine.chunk_digests() == rig.engine.retained() == digests
    assert rig.control.copied_by(0, 0) == table.total


@pytest.mark.parametrize("position", [0, CHUNK - 1, CHUNK, 2 * CHUNK - 1])
def test_one_changed_bit_recopies_its_chunk(rig: Rig, position: int) -> None:
    table, digests = fill(rig, 2 * CHUNK, 100)
    rig.arrays[0][position] ^= 1
    restart(rig, table, digests[:32] + bytes(16))
    assert rig.engine.flush(20.0)
    rig.check()
    assert rig.engine.unchanged() == CHUNK
    assert sum(rig.engine.copied()) == table.total + CHUNK
    kept = [bytes(16) if chunk == position // CHUNK else digests[16 * chunk : 16 * chunk + 16] for chunk in (0, 1)]
    assert rig.engine.retained() == b"".join(kept) + bytes(16)


def test_hashing_a_changed_chunk_is_not_progress(rig: Rig) -> None:
    table, digests = fill(rig, MIB)
    rig.arrays[0][-1] ^= 1
    restart(rig, table, digests)
    rig.engine.open_window(MIB)
    soon(lambda: rig.engine.copied()[0] == MIB and not rig.engine.busy, "the first pass")
    assert rig.engine.progress() == rig.control.copied_by(0, 0) == 0
    with pytest.raises(UsageError, match="in progress"):
        rig.engine.retained()
    rig.engine.open_window(MIB)
    soon(lambda: rig.engine.state == EngineState.DONE, "the second pass")
    rig.check()


def test_a_canceled_copy_retains_only_the_chunks_that_it_did_not_write(rig: Rig) -> None:
    table, digests = fill(rig, MIB, MIB + 1, MIB + 2)
    rig.arrays[1][0] ^= 1
    restart(rig, table, digests)
    budget = 2 * MIB + MIB // 2
    rig.engine.open_window(budget)
    soon(lambda: rig.engine.progress() > MIB, "a part of the changed chunk")
    rig.engine.cancel()
    retained = rig.engine.retained()
    assert retained == digests[:16] + bytes(16) + digests[32:]
    rig.arrays[1][0] ^= 1
    restart(rig, table, retained)
    assert rig.engine.flush(20.0)
    rig.check()
    assert expected_digests(rig.arrays) == digests


def test_put_digests_writes_only_the_given_entries(rig: Rig) -> None:
    table, first, second = bytearray(48), b"a" * 16, b"b" * 16
    rig.engine.put_digests(table, array("Q", [2, 0]).tobytes(), first + second)
    assert table == second + bytes(16) + first
    with pytest.raises(IndexError):
        rig.engine.put_digests(table, array("Q", [3]).tobytes(), first)


def test_common_digests_keeps_only_equal_entries(rig: Rig) -> None:
    same, padded = b"a" * 16, b"b" + bytes(15)
    first, second = same + padded + b"c" * 16, same + padded + b"c" * 15 + b"d"
    assert rig.engine.common_digests(first, second) == same + padded + bytes(16)
    assert rig.engine.common_digests(first, b"") == rig.engine.common_digests(b"", b"") == b""


def test_expected_digests_must_match_the_table(rig: Rig) -> None:
    table, digests = fill(rig, 10, 20)
    with pytest.raises(UsageError, match="16 bytes of expected digests for 2 chunks"):
        restart(rig, table, digests[:16])
