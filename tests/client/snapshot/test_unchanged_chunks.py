"""Test that a shard writer copies only changed chunks, and that its slots always equal a plain copy."""

from __future__ import annotations

import mmap
import os
import random
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from baft_client.engine.base import CHUNK
from baft_client.snapshot import unchanged as unchanged_module
from baft_client.snapshot.shard_writer import Sealed, Torn
from baftd.memory.slot_file import SlotFile
from tests.support.engines import MIB, soon
from tests.support.shard_rank import SIZES, SLOTS, Rank


@pytest.fixture(params=["native", "python"])
def rank(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Rank]:
    made = Rank(tmp_path, request.param)
    yield made
    made.close()


def test_frozen_tensors_are_copied_once_per_slot(rank: Rank) -> None:
    copied = []
    for step in range(6):
        rank.arrays[1] += 1
        copied.append(rank.save(step % 2))
        assert sum(rank.engine.copied()) == sum(SIZES), "no chunk is read twice"
    assert copied == [sum(SIZES)] * 2 + [SIZES[1]] * 4


def test_a_later_write_reaches_every_slot(rank: Rank) -> None:
    for step in range(4):
        rank.save(step % 2)
    rank.arrays[4][CHUNK + 77] ^= 1
    assert [rank.save(step % 2) for step in range(4)] == [4096, 4096, 0, 0]


def test_a_generation_gap_voids_the_slot(rank: Rank) -> None:
    assert [rank.save(0) for _ in range(3)][-1] == 0
    rank.overwrite(0)
    assert [rank.save(0), rank.save(0)] == [sum(SIZES), 0]


def test_a_gap_is_remembered_across_withdrawn_snapshots(rank: Rank) -> None:
    for _ in range(3):
        rank.save(0)
    rank.overwrite(0)
    rank.writer.invalidate(rank.stage(0))
    assert rank.complete(rank.stage(0, new_grant=False)) == sum(SIZES)
    rank.writer.invalidate(rank.stage(0))
    assert rank.complete(rank.stage(0, new_grant=False)) == 0


def test_a_staged_snapshot_does_not_count_as_copied(rank: Rank) -> None:
    rank.save(0)
    assert rank.control.copied_by(0, 0) == sum(SIZES)
    rank.stage(1)
    assert rank.control.copied_by(0, 0) == 0


def test_an_audit_finds_and_repairs_a_damaged_slot(rank: Rank) -> None:
    for _ in range(3):
        rank.save(0)
    rank.files[0].pwrite(bytes(100), rank.layout.by_index[3].offset + 50)
    snapshot = rank.stage(0)
    rank.writer.start_copy(snapshot, audit=True)
    result = rank.writer.seal(snapshot, updates=None, deadline=60.0)
    assert isinstance(result, Torn)
    assert (result.check, result.name) == ("audit", "t3")
    assert rank.save(0) == sum(SIZES)


def test_undetected_damage_is_overwritten_in_turn(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(3):
        rank.save(0)
    monkeypatch.setattr(unchanged_module, "REWRITE_PERIOD", 4)
    for placement in rank.layout.by_index[1:]:
        rank.files[0].pwrite(b"bad", placement.offset + 1)  # between two samples
    copied = 0
    for _ in range(4):
        snapshot = rank.stage(0)
        rank.writer.start_copy(snapshot)
        assert isinstance(rank.writer.seal(snapshot, updates=None, deadline=60.0), Sealed)
        copied += sum(SIZES) - snapshot.bytes_unchanged
    assert copied == sum(SIZES)
    assert rank.save(0) < sum(SIZES)


def test_rewriting_adds_at_most_a_tenth_to_the_changed_bytes(rank: Rank) -> None:
    copied = []
    for _ in range(220):
        rank.arrays[2] += 1
        snapshot = rank.stage(0)
        rank.writer.start_copy(snapshot)
        assert isinstance(rank.writer.seal(snapshot, updates=None, deadline=60.0), Sealed)
        copied.append(sum(SIZES) - snapshot.bytes_unchanged)
    assert 218 * SIZES[2] < sum(copied[2:]) <= 1.1 * 218 * SIZES[2]


def test_a_gap_is_remembered_if_the_claim_fails(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: object) -> None:
        raise OSError("no header")

    for _ in range(3):
        rank.save(0)
    rank.overwrite(0)
    with monkeypatch.context() as patch:
        patch.setattr(SlotFile, "mark_filling", fail)
        with pytest.raises(OSError, match="no header"):
            rank.stage(0)
    assert rank.save(0) == sum(SIZES)


def test_only_a_granted_slot_is_prefaulted() -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, closing(Rank(Path(directory), "native")) as rank:
        file = rank.files[0]

        def backed_after_grant(generation: int) -> int:
            os.ftruncate(file.fd, mmap.PAGESIZE)  # releases the memory
            os.ftruncate(file.fd, file.size)
            rank.writer.start_prefault(0, generation)
            soon(lambda: all(thread.name != "baft-prefault" for thread in threading.enumerate()), "the prefault")
            return os.fstat(file.fd).st_blocks * 512

        assert backed_after_grant(1) >= sum(SIZES)
        rank.save(0)
        assert backed_after_grant(2) < MIB, "the trainer relies on its page tables"
        assert backed_after_grant(3) >= sum(SIZES)
        file.free(5)
        assert backed_after_grant(5) < MIB, "the grant has ended"


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_any_history_equals_a_plain_copy(rank: Rank, seed: int) -> None:
    rng, unchanged = random.Random(seed), 0
    # Each tensor alternates between a few versions, so that a stale digest would match again.
    flips = [(array, position) for array in rank.arrays for position in (0, array.nbytes - 1)]

    def flip() -> None:
        array, position = rng.choice(flips)
        array[position] ^= 1

    for _ in range(60):
        for _ in range(rng.choice((0, 0, 1, 3))):
            flip()
        slot = rng.randrange(SLOTS)
        if rng.random() < 0.1:
            rank.overwrite(slot)
        snapshot = rank.stage(slot)
        while (action := rng.choice(("seal", "seal", "seal", "withdraw", "cancel", "tear"))) != "seal":
            if action != "withdraw":
                rank.writer.start_copy(snapshot, pace=0)
                budget = rng.randrange(2 * mmap.PAGESIZE, sum(SIZES))
                rank.engine.open_window(budget)
                soon(lambda least=budget - mmap.PAGESIZE: rank.engine.copied()[0] >= least, "the window")  # type: ignore[misc]
            if action == "tear":
                flip()
                assert isinstance(rank.writer.seal(snapshot, updates=None, deadline=60.0), Torn)
            else:
                rank.engine.cancel()
                rank.writer.invalidate(snapshot)
            flip()
            snapshot = rank.stage(slot, new_grant=rng.random() < 0.5)
        unchanged += sum(SIZES) - rank.complete(snapshot, audit=rng.random() < 0.2)
    assert unchanged > 5 * sum(SIZES)
