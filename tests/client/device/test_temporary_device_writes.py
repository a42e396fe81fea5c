"""Test that a whole-tensor write on the simulated device, undone or not, gives the right snapshot or none.

`DeviceJob` compares every sealed slot with the state of its step.
"""

from __future__ import annotations

import random

import pytest

from baft_client.device import tensors, transfer
from baft_client.snapshot.audit import RECENT_SNAPSHOTS
from baftd.scheduling.events import EventKind
from baftd.wire.messages import Seal, Skip
from scripts.harness.device.training import Tensor

PAGE = 4096
TENSORS = (Tensor("bias", 100), Tensor("weight", 200 * PAGE + 12), Tensor("moment", 90 * PAGE))


def store(job, tensor, step):
    job.sim.launch(job.streams[0], write=(job.sources[tensor.name].address, tensor.contents(step)))


def snapshot_with_swap(job, tensor, budgets, during, staged=0):
    """Take a snapshot in which `tensor` has other values in the windows `during`, and return its message."""
    job.set_plan(windows=budgets, staged=staged)
    job.begin()
    for number in range(len(budgets)):
        store(job, tensor, job.step + 100 * (number in during))
        with job.session.windows.waiting(EventKind.WAIT_RECV):
            job.sim.drain()
    store(job, tensor, job.step + 100 * (len(budgets) in during))
    job.sim.drain()
    job.forward()
    job.complete()
    store(job, tensor, job.step)
    job.update()
    assert not job.wrong_steps
    return job.messages[-1]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 10))])
def test_a_whole_tensor_write_gives_the_right_snapshot_or_none(new_job, seed):
    rng, seen = random.Random(seed), set()
    job = new_job(TENSORS, windows=1, seed=seed, settings={"device_staging": "1 MiB"}).start()
    for _ in range(20):
        budgets = [PAGE * rng.randint(1, 290), *(PAGE * rng.randint(1, 4) for _ in range(3))]
        first, tensor = rng.randrange(4), rng.choice(TENSORS)
        during = range(first, rng.randint(first + 1, 5))
        message = snapshot_with_swap(job, tensor, budgets, during, staged=PAGE * rng.choice((0, 0, 3, 95)))
        seen.add(type(message))
        if isinstance(message, Skip):
            assert repr(tensor.name) in message.reason
            assert "ckpt.paused()" in message.reason
            job.train(RECENT_SNAPSHOTS)  # so that copies stay in the background
    assert seen == {Seal, Skip}


@pytest.mark.parametrize("nbytes", [4, 64, 68, 180, 184, 4096, 40_000, 1 << 30])
def test_the_samples_reach_the_end_of_a_tensor(nbytes):
    pitch, rows = tensors.sample_shape(nbytes)
    assert 4 <= nbytes - pitch * (rows - 1) <= 128


def test_a_swap_at_every_snapshot_does_not_stop_the_commits(new_job):
    job = new_job(TENSORS, windows=1, seed=0).start()
    messages = [snapshot_with_swap(job, TENSORS[1], [2 * PAGE] * 3, [1]) for _ in range(4)]
    assert list(map(type, messages)) == [Skip, Skip, Seal, Seal]
    job.close()
    assert job.restore() == 5


def test_windows_stop_splitting_tensors_when_the_sample_buffer_is_full(new_job, monkeypatch):
    monkeypatch.setattr(tensors, "MAX_SPLITS", 3)
    monkeypatch.setattr(transfer, "MAX_SPLITS", 3)
    job = new_job(TENSORS, windows=1, seed=0, settings={"device_staging": "1 MiB"}).start()
    assert isinstance(snapshot_with_swap(job, TENSORS[1], [2 * PAGE] * 20, [], staged=PAGE), Seal)
    assert not job.sim.misuses()
