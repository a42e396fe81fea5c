"""Measure the memory that a real daemon allocates for the slots of real trainers."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from baft_client import ArrayCheckpointer, attach_arrays
from baftd.cli.main import main
from baftd.daemon.job.outbox import CoordinatorOutbox
from baftd.daemon.service import ServiceHooks
from baftd.errors import NoRoom
from baftd.memory.arena import ArenaRoot
from baftd.memory.budget import MemoryBudget
from baftd.memory.slot_file import SlotFile
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.zygote import Zygote
from tests.support.idle_job import MIB, run_job, slot_files
from tests.support.own_daemon import own_daemon

STATE = 36 * MIB
"""Large enough that the slots are backed in the background."""


class Trainer:
    """Trains an array whose elements equal the step."""

    def __init__(self, ckpt: ArrayCheckpointer, weights: np.ndarray) -> None:
        self.ckpt, self.weights = ckpt, weights
        self.step = ckpt.resume()

    def train(self, steps: int = 1) -> None:
        for _ in range(steps):
            self.step += 1
            with self.ckpt.update():
                self.weights.fill(self.step % 256)
            self.ckpt.step()


@contextlib.contextmanager
def trainer(dirs: RunDirs, job: str = "job", *, nbytes: int = STATE, strict: bool = False) -> Iterator[Trainer]:
    """Yield a trainer that leaves without finishing."""
    weights = np.zeros(nbytes, dtype=np.uint8)
    ckpt = attach_arrays(job, {"w": weights}, settings=dirs.settings(), strict=strict, audit=0)
    with contextlib.closing(ckpt):
        yield Trainer(ckpt, weights)


def backed(dirs: RunDirs, job: str = "job") -> int:
    """Return the number of slots that have memory for more than their header."""
    return sum(path.stat().st_blocks * 512 > 4 * MIB for path in slot_files(dirs, job))


def committed(daemon: Daemon, job: str = "job") -> int:
    return next(status for status in daemon.status().jobs if status.job == job).committed.get("memory", 0)


def commit_next(daemon: Daemon, rank: Trainer, job: str = "job") -> None:
    before = committed(daemon, job)
    wait_until(lambda: rank.train() or committed(daemon, job) > before, "a step is committed", timeout=60)


def test_two_slots_in_steady_state(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=node_zygote, interval="4 steps") as daemon, trainer(run_dirs) as rank:
        rank.train()
        wait_until(lambda: backed(run_dirs) == 2, "two slots are backed", timeout=60)
        wait_until(lambda: "allocated" not in str(daemon.status().jobs[0].clients[0].slots), "both are ready")
        for _ in range(4):
            rank.train(4)
            wait_until(lambda: committed(daemon) == rank.step - 1, "the due step is committed")
        assert (len(slot_files(run_dirs, "job")), backed(run_dirs)) == (3, 2)
        status = daemon.status().jobs[0]
        assert 2 * STATE <= status.slot_bytes <= 2.1 * STATE
        assert len(status.clients[0].slots) == 2


@pytest.mark.full
@pytest.mark.parametrize("strict", [False, True])
def test_save_right_after_registration(run_dirs: RunDirs, daemon: Daemon, strict: bool) -> None:
    with trainer(run_dirs, strict=strict) as rank:
        rank.train()
        assert rank.ckpt.save().step == 1
    with trainer(run_dirs) as rank:
        assert rank.step == 1
        assert (rank.weights == 1).all()


@pytest.mark.slow
def test_third_slot_lasts_as_long_as_a_durable_write(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    settings = {"durable_dir": str(run_dirs.durable), "durable_every": "4 steps", "durable_rate": "16 MB/s"}
    with Daemon(run_dirs, zygote=node_zygote, interval="4 steps", **settings) as daemon, trainer(run_dirs) as rank:
        wait_until(lambda: commit_next(daemon, rank) or backed(run_dirs) >= 3, "a third slot is backed", timeout=60)
        rank.ckpt.fence()
        wait_until(lambda: backed(run_dirs) == 2, "it is released after the write", timeout=120)
        for _ in range(3):
            commit_next(daemon, rank)
        rank.ckpt.save(durable=False)
    with Daemon(run_dirs, zygote=node_zygote, **settings), trainer(run_dirs) as resumed:
        assert resumed.step == rank.step
        assert (resumed.weights == rank.step % 256).all()


@pytest.mark.full
def test_snapshots_are_skipped_if_the_third_slot_does_not_fit(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    settings = {"durable_dir": str(run_dirs.durable), "durable_every": "1 steps", "durable_rate": "16 MB/s"}
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="80 MiB", **settings) as daemon, trainer(run_dirs) as rank:

        def is_reported() -> bool:
            rank.train()
            assert ArenaRoot(run_dirs.shm).usage() <= 80 * MIB
            return any("memory_limit" in problem for problem in daemon.status().jobs[0].problems)

        wait_until(is_reported, "status reports the limit", timeout=60)
        for _ in range(2):
            commit_next(daemon, rank)


def test_memory_limit_covers_all_jobs(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="120 MiB") as daemon, trainer(run_dirs) as first:
        first.train()  # Its slots are reserved, but need not be backed yet.
        with trainer(run_dirs, "second", strict=True) as second, pytest.raises(NoRoom, match="Raise memory_limit"):
            second.train(2)
        assert not slot_files(run_dirs, "second")
        commit_next(daemon, first)


@pytest.mark.full
def test_plan_of_a_running_job_uses_the_limit_of_its_daemon(
    run_dirs: RunDirs, node_zygote: Zygote, capsys: pytest.CaptureFixture[str]
) -> None:
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="120 MiB") as daemon, trainer(run_dirs, "first") as rank:
        commit_next(daemon, rank, "first")
        assert main(["plan", "--job", "first", "--run-dir", str(run_dirs.run), "--shm-dir", str(run_dirs.shm)]) == 0
    assert "of 120 MiB" in capsys.readouterr().out


def test_daemon_restart_keeps_sparse_slots_sparse(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    settings = {"durable_dir": str(run_dirs.durable), "durable_every": "1 h", "memory_limit": "80 MiB"}
    with Daemon(run_dirs, zygote=node_zygote, **settings) as daemon, trainer(run_dirs) as rank:
        commit_next(daemon, rank)
        daemon.restart()
        for _ in range(4):
            commit_next(daemon, rank)
        assert (len(slot_files(run_dirs, "job")), backed(run_dirs)) == (4, 2)


def test_trainer_without_sparse_slots_gets_only_backed_ones(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="80 MiB"):
        run_job(run_dirs, "job", steps=0, nbytes=STATE)
        assert len(slot_files(run_dirs, "job")) == backed(run_dirs) == 2


@pytest.mark.full
def test_new_layout_inherits_the_memory_of_the_old_one(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    weights = np.zeros(STATE, dtype=np.uint8)
    extra = {"padding": b""}
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="90 MiB") as daemon:
        ckpt = attach_arrays("job", {"w": weights}, extra=lambda: extra, settings=run_dirs.settings(), strict=False)
        with contextlib.closing(ckpt):
            rank = Trainer(ckpt, weights)
            commit_next(daemon, rank)
            extra["padding"] = bytes(2 * MIB)
            for _ in range(4):
                commit_next(daemon, rank)
            assert (ckpt.counters.declares, backed(run_dirs)) == (2, 2)


@pytest.mark.parametrize(("stalled", "limit"), [(1, "100 MiB"), (2, "120 MiB")])
def test_new_layout_gets_the_memory_of_a_slot_that_is_being_backed(
    run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, stalled: int, limit: str
) -> None:
    """A rejected registration would leave the job without snapshots until the trainer retries, 30 s later."""
    back, calls, entered, released = SlotFile.back, itertools.count(), threading.Event(), threading.Event()

    def slow_back(file: SlotFile, *, cancel: Callable[[], bool], **options: Any) -> None:
        if next(calls) == stalled:
            entered.set()
            wait_until(lambda: cancel() or released.is_set(), "the slot is removed", timeout=60)
            released.wait(0.5)
        back(file, cancel=cancel, **options)

    monkeypatch.setattr(SlotFile, "back", slow_back)
    weights, extra = np.zeros(STATE, dtype=np.uint8), {"padding": b""}
    settings = run_dirs.settings(memory_limit=limit, interval="1 steps")
    with own_daemon(settings, ServiceHooks(), release=released.set):
        ckpt = attach_arrays("job", {"w": weights}, extra=lambda: extra, settings=settings, strict=False)
        with contextlib.closing(ckpt):
            rank = Trainer(ckpt, weights)
            wait_until(lambda: rank.train(8) or (entered.is_set() and ckpt.counters.sealed), "a stall", timeout=60)
            extra["padding"] = bytes(4 * MIB)
            wait_until(lambda: rank.train() or "small_state_grew" in caplog.text, "the layout changes", timeout=60)
            assert "no_room" not in caplog.text
            assert ckpt.counters.declares == 2


def test_new_layout_gets_the_memory_that_a_commit_in_progress_frees(
    run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The trainer seals its last snapshot just before it registers, so both old slots are still needed then."""
    send_next, delayed = CoordinatorOutbox._send_next, threading.Event()

    async def slow_send(outbox: CoordinatorOutbox) -> None:
        if delayed.is_set():
            await asyncio.sleep(0.3)
        await send_next(outbox)

    monkeypatch.setattr(CoordinatorOutbox, "_send_next", slow_send)
    weights, extra = np.zeros(STATE, dtype=np.uint8), {"padding": b""}
    settings = run_dirs.settings(memory_limit="120 MiB", interval="1 steps", slots=2)
    with own_daemon(settings, ServiceHooks()):
        ckpt = attach_arrays("job", {"w": weights}, extra=lambda: extra, settings=settings, strict=False)
        with contextlib.closing(ckpt):
            rank = Trainer(ckpt, weights)
            wait_until(lambda: rank.train() or ckpt.counters.sealed >= 3, "both slots have been used", timeout=60)
            delayed.set()
            sealed = ckpt.counters.sealed
            wait_until(lambda: rank.train() or ckpt.counters.sealed > sealed, "a snapshot is sealed", timeout=60)
            extra["padding"] = bytes(4 * MIB)
            wait_until(lambda: rank.train() or "small_state_grew" in caplog.text, "the layout changes", timeout=60)
            assert "no_room" not in caplog.text
            assert ckpt.counters.declares == 2


def test_a_reserved_slot_counts_once_while_it_is_backed(run_dirs: RunDirs) -> None:
    """The header of a third, sparse slot must not use up the reservation for the first two."""
    root = ArenaRoot(run_dirs.shm)
    budget, arena = MemoryBudget(root, limit=10 * MIB), root.job("first")
    arena.create()
    budget.reserve("first", 0, [arena.slot_path(0, index) for index in range(3)], 3 * MIB, count=2)
    with contextlib.ExitStack() as stack:
        slots = [stack.enter_context(arena.create_slot(0, index, 3 * MIB - 4096, sparse=True)) for index in range(3)]
        available = budget.available("second")
        for slot in slots[:2]:
            with budget.growing("first", 0, slot.path, slot.size, margin=10 * MIB):
                assert budget.available("second") == available
                slot.back()
        with pytest.raises(NoRoom), budget.growing("first", 0, slots[2].path, slots[2].size, margin=10 * MIB):
            pass


def test_reserved_memory_is_not_promised_twice(run_dirs: RunDirs) -> None:
    root = ArenaRoot(run_dirs.shm)
    budget, arena = MemoryBudget(root, limit=10 * MIB), root.job("first")
    arena.create()
    path = arena.slot_path(0, 0)
    budget.reserve("first", 0, [path], 3 * MIB, count=2)
    assert (budget.available("first"), budget.available("second")) == (10 * MIB, 4 * MIB)
    with pytest.raises(NoRoom, match="memory_limit"):
        budget.reserve("second", 0, [], 5 * MIB)
    with arena.create_slot(0, 0, 3 * MIB - 4096, sparse=True) as slot:
        with budget.growing("first", 0, path, slot.size):
            slot.back()
        assert slot.is_backed
        assert budget.available("second") == 4 * MIB
        budget.cancel("first", 0)
        changed = arena.last_change()
        slot.release()
        assert arena.last_change() == changed
        assert not slot.is_backed
        assert slot.read_header() is None
    assert budget.available("second") > 7 * MIB


@pytest.mark.full
def test_released_slots_of_an_old_trainer_stay_unbacked_after_a_restart(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    """A trainer without sparse slots must never be given a slot that was released while its job was idle."""
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="160 MiB") as daemon:
        run_job(run_dirs, "job", nbytes=STATE)
        daemon.restart()  # The daemon forgets the trainer, whose process is this one.
        with trainer(run_dirs, "second") as second:  # It needs the memory of the idle job's free slots.
            commit_next(daemon, second, "second")
            second.ckpt.finish()
        assert backed(run_dirs) < len(slot_files(run_dirs, "job"))
        daemon.restart()
        assert run_job(run_dirs, "job", steps=0, nbytes=STATE) == 2
        assert backed(run_dirs) == len(slot_files(run_dirs, "job"))


def test_an_allocation_in_progress_counts_toward_the_limit(run_dirs: RunDirs) -> None:
    root = ArenaRoot(run_dirs.shm)
    budget, arena = MemoryBudget(root, limit=10 * MIB), root.job("first")
    arena.create()
    path = arena.slot_path(0, 0)
    with budget.allocating("first", path, own=6 * MIB):
        with pytest.raises(NoRoom, match="memory_limit"):
            budget.reserve("second", 0, [], 6 * MIB)
        arena.create_slot(0, 0, 6 * MIB - 4096).close()
        assert budget.available("second") == 4 * MIB
    with budget.allocating("first", path, fetched=3 * MIB):
        assert budget.available("second") == MIB
    assert budget.available("second") == 4 * MIB
    with pytest.raises(NoRoom, match="memory_limit"), budget.allocating("first", path, others=5 * MIB):
        pass
