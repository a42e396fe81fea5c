"""Slots of ranks whose snapshots are asynchronous: spare slots, several begun slots, digests and salvage."""

from __future__ import annotations

import contextlib
import math
import struct

import pytest

from baftd.checkpoint.serialization.header import plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import TryAgain
from baftd.wire.messages import Declared, DeviceInfo, Skip
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.zygote import Zygote
from tests.support.fakes.wire_rank import WireRank, image_bytes, start_of, tensors, together, train
from tests.support.idle_job import MIB, attempt, resumed_step, run_job, slot_files
from tests.support.tmpfs import small_tmpfs

DEVICE = DeviceInfo(name="cuda:0", nbytes=MIB, staging_bytes=4096)


def start_daemon(dirs: RunDirs, zygote: Zygote, **settings: str) -> Daemon:
    return Daemon(dirs, zygote=zygote, durable_dir="off", **settings).start()


def declare(rank: WireRank, spare_slots: int = 0) -> list[int]:
    declared = rank.declare(tensors(rank.rank, elements=MIB), device=DEVICE, spare_slots=spare_slots)
    return [slot.slot for slot in declared.slots]


@pytest.mark.parametrize(("setting", "requested", "total"), [("auto", 1, 4), ("auto", 9, 5), ("3", 2, 3)])
def test_spare_slots_are_added_to_the_existing_ones(
    run_dirs: RunDirs, node_zygote: Zygote, setting: str, requested: int, total: int
) -> None:
    with start_daemon(run_dirs, node_zygote, slots=setting):
        with attempt(run_dirs, "job") as rank:
            assert declare(rank) == [0, 1, 2]
            train([rank], 1, 1)
            begun = rank.begin(2)
            assert declare(rank, requested) == list(range(total))
            assert declare(rank, requested) == list(range(total))
            rank.seal(begun, digests=False)
            rank.wait_committed(2)
        assert len(slot_files(run_dirs, "job")) == total
        assert resumed_step(run_dirs, "job") == 2


@pytest.mark.parametrize(("size", "total"), [("14m", 3), ("16m", 4)])
def test_spare_slots_evict_nothing(run_dirs: RunDirs, node_zygote: Zygote, size: str, total: int) -> None:
    settings = {"durable_dir": "off", "memory_reserve": "0"}
    with small_tmpfs(run_dirs.shm, size), Daemon(run_dirs, zygote=node_zygote, **settings).start():
        run_job(run_dirs, "idle")
        with attempt(run_dirs, "job") as rank:
            declare(rank)
            assert len(declare(rank, 2)) == total
            train([rank], 1, 4)
        assert len(slot_files(run_dirs, "idle")) == 3


def test_spare_slots_keep_the_deduplication_plan(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote, redundancy="none"), start_of(run_dirs, 2, "ab" * 16) as ranks:
        together(ranks, lambda rank: rank.restored())
        entries = [TensorEntry(name, "U8", (MIB,), MIB, "stable", (MIB,), ((0, MIB),)) for name in "ab"]
        together(ranks, lambda rank: rank.declare(entries, device=DEVICE))
        before, requests = ranks[0].declared, ranks[1].asked_to_declare
        after = ranks[0].declare(entries, device=DEVICE, spare_slots=2)
        assert len(after.slots) == 5
        assert before is not None
        assert before.plan
        assert (after.plan, after.shares) == (before.plan, before.shares)
        ranks[1].leave()  # The reply follows any request to register again.
        assert ranks[1].asked_to_declare == requests


def test_three_slots_can_be_begun_at_once(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote), attempt(run_dirs, "job") as rank:
        assert rank.token is not None
        declare(rank, 2)
        begun = [rank.begin(1), rank.begin(2)]
        for step in range(3, 12):
            begun.append(rank.begin(step))
            oldest = begun.pop(0)
            if oldest.header.step == 4:
                place = {"slot": oldest.slot, "generation": oldest.header.generation}
                rank.say(Skip(token=rank.token, rank=0, step=4, reason="torn", torn=True, **place))
            else:
                rank.seal(oldest, digests=False)
                rank.wait_committed(oldest.header.step)
        assert rank.committed == [1, 2, 3, 5, 6, 7, 8, 9]


def test_begun_slots_survive_a_daemon_restart(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote) as daemon:
        with attempt(run_dirs, "job") as rank:
            declare(rank, 2)
            begun = [rank.begin(step) for step in (1, 2, 3)]
            rank.fill(begun[0], digests=False)
            daemon.restart()
            rank.hello()
            for snapshot in begun:
                rank.seal(snapshot, digests=False)
            rank.wait_committed(3)
            begun = [rank.begin(step) for step in (4, 5, 6, 7)]
            # The rank exits before it can report these two seals.
            rank.fill(begun[0], digests=False)
            rank.fill(begun[1], digests=False)
        with attempt(run_dirs, "job") as rank:
            assert rank.plan is not None
            assert rank.plan.step == 5
            assert rank.plan.source is not None
            assert image_bytes(rank.plan.source) == begun[1].image


def test_tensors_that_move_to_the_device_are_no_longer_sliced(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    entries = [TensorEntry("w", "U8", (8 * MIB,), 8 * MIB, "stable", (8 * MIB,), ((0, 8 * MIB),))]
    with start_daemon(run_dirs, node_zygote, redundancy="none"), start_of(run_dirs, 2, "ab" * 16) as ranks:

        def register(rank: WireRank, uncut: list[int]) -> Declared:
            for _ in range(30):
                with contextlib.suppress(TryAgain):
                    return rank.declare(entries, uncut=uncut)
            raise AssertionError("the ranks did not agree on a plan")

        together(ranks, lambda rank: rank.restored())
        before = together(ranks, lambda rank: register(rank, []))
        after = together(ranks, lambda rank: register(rank, [0]))
        assert all(share.ranges is not None for reply in before for share in reply.shares)
        assert [share.ranges for reply in after for share in reply.shares] == [None]
        assert before[0].plan != after[0].plan == after[1].plan


def test_divergence_is_found_in_shards_that_the_daemon_digests(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    entries = [TensorEntry("w", "F32", (1024,), 4096)]
    with start_daemon(run_dirs, node_zygote) as daemon:
        with attempt(run_dirs, "job") as rank:
            room = rank.declare(entries, device=DEVICE, spare_slots=2).small_room
            offset = plan_shard(entries, room, job="job", rank=0, world=1).by_index[0].offset
            begun = [rank.begin(step) for step in (1, 2, 3, 4)]
            for snapshot, value in zip(begun, (1.0, 2.0, math.nan, math.nan), strict=True):
                weights = struct.pack("<f", value) * 1024
                snapshot.image = snapshot.image[:offset] + weights + snapshot.image[offset + 4096 :]
            for snapshot in begun:
                rank.seal(snapshot, digests=False)
            rank.wait_committed(4)
        assert "diverged" in daemon.log
        assert resumed_step(run_dirs, "job") == 2


def test_begun_steps_are_salvaged_in_order(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    """Rank 0 dies with steps 1 and 2 begun. Its replica has both, but the third rank has only step 1."""
    entries = [TensorEntry("w", "U8", (MIB,), MIB, "stable", (MIB,), ((0, MIB),))]
    with start_daemon(run_dirs, node_zygote) as daemon, start_of(run_dirs, 3, "ab" * 16) as ranks:
        together(ranks, lambda rank: rank.restored())
        dead, replica, slow = ranks
        dead.declare(entries)
        replica.declare(entries)
        slow.declare([TensorEntry("other", "U8", (100,), 100)])
        dead.begin(1, mark=True)
        dead.begin(2, mark=True)
        replica.snapshot(1)
        replica.snapshot(2)
        slow.snapshot(1)
        # All three ranks are one process, so the others must be finished before one leaves.
        wait_until(lambda: daemon.status().jobs[0].counters["verified"] == 3, "the three seals")
        dead.leave()
        wait_until(lambda: daemon.log.count("step_rescued") == 2, lambda: daemon.log)
        wait_until(lambda: daemon.status().jobs[0].committed == {"memory": 1}, "the commit of step 1")
