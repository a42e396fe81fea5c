"""How many threads the daemon uses, and how concurrent passes share them."""

import asyncio
import os
import signal
import threading
import time

import pytest

from baftd.daemon.runtime.workers import WorkerPools
from baftd.system.cgroups import usable_cores
from baftd.system.threads import ThreadBudget


@pytest.mark.parametrize(
    ("membership", "files", "cores"),
    [
        ("", {}, 64),
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, 64),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000", "a/cpu.max": "250000 100000"}, 3),
        ("0::/not/mounted", {"cpu.max": "50000 100000"}, 1),
        ("0::/", {"cpu.max": "9900000 100000"}, 64),
        ("2:cpu,cpuacct:/a", {"cpu/a/cpu.cfs_quota_us": "400000", "cpu/a/cpu.cfs_period_us": "100000"}, 4),
        ("2:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_cores_follow_the_affinity_and_the_tightest_quota(tmp_path, monkeypatch, membership, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    for name, text in {"self/cgroup": membership, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert usable_cores(proc=str(tmp_path), mount=str(tmp_path)) == cores


def threads_used(budget, together):
    barrier = threading.Barrier(together)
    return set(budget.map(lambda _: (barrier.wait(30), threading.current_thread())[1], range(3 * together)))


@pytest.mark.parametrize(("limit", "count"), [(1, 1), (3, 3), (64, 8)])
def test_a_pass_uses_its_threads_also_after_one_has_failed(limit, count):
    budget = ThreadBudget(limit)
    with pytest.raises(ZeroDivisionError):
        budget.map(lambda item: 1 / item, range(-9, 9))
    used = threads_used(budget, count)
    assert len(used) == count
    assert [thread for thread in used if thread.is_alive()] == [threading.current_thread()]


def test_a_pass_runs_alone_if_others_have_taken_the_budget():
    budget, barrier = ThreadBudget(2), threading.Barrier(2)

    def start_another_pass(_):
        barrier.wait(30)
        used = threads_used(budget, 1)
        barrier.wait(30)
        return used == {threading.current_thread()}

    assert budget.map(start_another_pass, range(2)) == [True, True]


def test_an_interrupted_pass_waits_for_its_helpers():
    caller, both, finished = threading.get_ident(), threading.Barrier(2, timeout=30), []

    def work(item):
        both.wait()
        if threading.get_ident() != caller:
            time.sleep(0.05)
            signal.pthread_kill(caller, signal.SIGUSR2)
            time.sleep(0.05)
            finished.append(item)

    previous = signal.signal(signal.SIGUSR2, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            ThreadBudget(2).map(work, range(2))
    finally:
        signal.signal(signal.SIGUSR2, previous)
    assert len(finished) == 1


def test_a_helper_that_begins_after_an_interrupt_does_no_work(monkeypatch):
    late, done = [], []

    def interrupt(thread):
        late.append(thread)
        raise KeyboardInterrupt

    monkeypatch.setattr(threading.Thread, "start", interrupt)
    with pytest.raises(KeyboardInterrupt):
        ThreadBudget(2).map(done.append, range(3))
    late[0].run()
    assert done == []


def test_a_pass_completes_if_no_thread_can_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert ThreadBudget(4).map(str, range(3)) == ["0", "1", "2"]


@pytest.mark.parametrize("kind", ["urgent", "durable_metadata", "replicate", "background"])
def test_eight_shards_are_handled_at_once_on_one_core(monkeypatch, kind):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0})
    workers, barrier = WorkerPools(), threading.Barrier(8)
    monkeypatch.setattr(workers.priorities, "lower", lambda: None)  # a busy host would starve the threads

    async def run_all():
        return await asyncio.gather(*(getattr(workers, kind)(barrier.wait, 30) for _ in range(8)))

    try:
        assert sorted(asyncio.run(run_all())) == list(range(8))
    finally:
        workers.close()


def test_cancel_events_are_independent_until_the_daemon_stops():
    workers = WorkerPools()
    first, second = workers.create_cancel_event(), workers.create_cancel_event()
    first.set()
    assert not second.is_set()
    workers.close()
    assert second.is_set()
    assert workers.create_cancel_event().is_set()
