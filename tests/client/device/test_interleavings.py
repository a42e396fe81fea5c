"""Test pending snapshots against events that occur while the device lags behind the host."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from baft_client.device import copy
from baft_client.snapshot import spare_slots
from baft_client.source import OutcomeKind
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.device.simulator import Simulator
from tests.support.device_job import TIMEOUT, DeviceJob

NewJob = Callable[..., DeviceJob]


@pytest.fixture(autouse=True)
def no_spare_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent a new registration, which would wait for a device that the test holds back."""
    monkeypatch.setattr(spare_slots, "MAX_SPARE_SLOTS", 0)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_random_schedules(new_job: NewJob, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy, "MAX_GRACE", 0.002)
    rng = random.Random(seed)
    settings = {"device_staging": "1 MiB", "exit_wait": "0.05 s"}
    job = new_job(seed=seed, windows=2, refuse_pinning=seed % 2 == 1, settings=settings).start()
    events = [
        job.session.hurry,
        lambda: job.session.cancel("for the test"),
        lambda: job.sim.fail(rng.randrange(40)),
        lambda: job.sim.hold(job.streams[0]),
        lambda: job.set_plan(further=rng.randrange(40_000), staged=rng.randrange(60_000), outside=rng.randrange(2)),
        lambda: [job.sim.step() for _ in range(rng.randrange(100))],
    ]
    for _ in range(25):
        for _ in range(rng.randint(1, 2)):
            for phase in (job.boundary, job.forward, job.fence):
                phase()
                if rng.random() < 0.3:
                    rng.choice(events)()
            job.update()
        job.sim.release()
        job.sim.fail(-1)
        assert job.session.settle(TIMEOUT)
        job.sim.drain()
        assert job.is_correct(job.seals[-1])
    job.train(1)
    job.close()
    job.sim.assert_clean()
    assert job.restore() == job.step


def test_the_daemon_restarts_while_snapshots_are_pending(daemon: Daemon) -> None:
    with Simulator() as sim, DeviceJob(daemon, sim, "cuda", windows=1) as job:
        job.start()
        sim.pause()
        for _ in range(2):
            job.begin()
            job.next_step()
        daemon.restart()
        wait_until(lambda: job.session.counters.reconnects == 1, "the reconnection")
        sim.pause(False)
        assert job.boundary(force=True).kind is OutcomeKind.BEGAN
        job.complete()
        job.close()
        sim.assert_clean()
        assert job.restore() == 4


def test_a_step_that_another_rank_skips_keeps_its_slot_while_the_device_writes_to_it(shared_daemon: Daemon) -> None:
    with (
        Simulator() as sim,
        DeviceJob(shared_daemon, sim, "cuda", name="pair", rank=0, world=2) as slow,
        DeviceJob(shared_daemon, sim, "cuda", [], name="pair", rank=1, world=2) as fast,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(DeviceJob.start, [slow, fast]))
        sim.pause()
        slots = []
        for _ in range(8):
            if slow.boundary().kind is OutcomeKind.BEGAN:
                slots.append(slow.session._snapshots.snapshot.slot)
            slow.next_step()
            fast.session.skip(slow.step, "for the test")
            fast.next_step()
            shared_daemon.status()  # lets the daemon catch up
        sim.pause(False)
        assert len(slots) == len(set(slots)) > 0
        assert slow.session.wait_for_copies(TIMEOUT)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(2))
def test_another_thread_may_hurry_at_any_moment(new_job: NewJob, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy, "MAX_GRACE", 0.0005)  # healthy streams are often taken for stuck ones
    options = {"kernel_time": 0.001, "gap_time": 0.001, "lead": 0.005, "to_host_rate": 3e7}
    job = new_job(windows=2, refuse_pinning=seed % 2 == 1, settings={"device_staging": "1 MiB"}, **options).start()
    job.set_plan(further=8192, staged=20_000)
    rng, done = random.Random(seed), threading.Event()

    def hurry() -> None:
        while not done.wait(rng.uniform(0, 0.01)):
            job.session.hurry()

    with ThreadPoolExecutor(1) as pool:
        hurrying = pool.submit(hurry)
        try:
            for _ in range(40):
                job.boundary()
                job.next_step()
        finally:
            done.set()
        hurrying.result()
    job.train(1)
    job.close()
    job.sim.assert_clean()
    assert job.restore() == job.step
