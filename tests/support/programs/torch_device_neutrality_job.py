"""Failures of the script's own operations, and RNG state, on the simulated device."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, _random

import baft_torch
from baft_torch._device import devices, task_queue
from baft_torch._state import rng
from baftd.errors import Degraded
from scripts.harness.device.torch_backend import install, installed
from scripts.harness.device.torch_task_queue import LAUNCH_ERROR
from tests.support.framework_jobs import options, report
from tests.support.programs.torch_device_job import Training, run_steps, settle

GOOD_STEPS = 5
"""The step from which `torch_device_job.resume` expects to continue."""


class Metric:
    """Reads from the device in `state_dict()`, after an operation of its own that may fail to launch."""

    def __init__(self) -> None:
        self.fails = self.hides_error = False

    def state_dict(self) -> dict[str, float]:
        if self.fails:
            self.fails = False
            installed().task_queue.fail()
            with pytest.raises(RuntimeError) if self.hides_error else nullcontext():
                torch.ones(1, device="npu").item()
        return {}

    def load_state_dict(self, state: object) -> None:
        pass


def failed_launch(flavor: str, where: str) -> None:
    """Fail a launch in step 6, so that the next call that drains the queue is the one named by `where`."""
    training, queue, metric = Training(flavor), installed().task_queue, Metric()
    extra = {"scheduler": training.scheduler, "metric": metric}
    ckpt = baft_torch.attach(training.model, training.optimizer, job=where, extra=extra)
    ckpt.resume()
    ckpt._session.windows.register("loop")
    run_steps(training, ckpt, GOOD_STEPS)

    def step() -> None:
        training.backward()
        if where in ("window", "update"):
            queue.fail()
        if where == "window":
            with ckpt.window():
                pass
        if where == "synchronize":
            with ckpt.window():
                queue.fail()
                torch.npu.synchronize()
            pytest.fail("the call returned although a launch has failed")
        training.optimizer.step()
        training.optimizer.zero_grad()
        settle(ckpt)
        if where == "boundary":
            queue.fail()
        metric.fails, metric.hides_error = where.endswith("state_dict"), where == "silent_state_dict"
        ckpt.step()

    expected = (
        (RuntimeError, "queue .* has stopped")
        if where == "silent_state_dict"
        else (torch.OutOfMemoryError, LAUNCH_ERROR)
    )
    with pytest.raises(expected[0], match=expected[1]):
        step()
    # A script that catches the error computes nothing from here on, and none of its steps may be saved.
    for _ in range(3):
        training.backward()
        training.optimizer.step()
        training.optimizer.zero_grad()
        settle(ckpt)
        ckpt.step()
    with pytest.raises(Degraded):
        ckpt.save(durable=False)
    assert (ckpt.counters.began, ckpt.counters.committed_memory) == (GOOD_STEPS, GOOD_STEPS)
    ckpt.close()


def unchecked_launch(flavor: str) -> None:
    """Leave a CUDA error pending, as an extension does that does not check its launch."""
    training, library = Training(flavor), ctypes.CDLL(installed().simulator.path)

    def fail() -> None:
        assert library.cudaSetDevice(99)

    fail()
    with pytest.raises(RuntimeError) as without_baftd:
        training.backward()
    with training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 2)
        training.update()
        training.end_step()
        settle(ckpt)
        fail()
        with pytest.raises(RuntimeError) as with_baftd:
            ckpt.step()
        assert (str(with_baftd.value), ckpt.counters.began) == (str(without_baftd.value), 2)
        run_steps(training, ckpt, 1)  # the error is not sticky
        assert ckpt.counters.began == 3


def own_failure(flavor: str) -> None:
    """Fail a call of baftd's own, which costs only that snapshot."""
    training = Training(flavor)
    with training.attach() as ckpt:
        ckpt.resume()
        run_steps(training, ckpt, 2)
        training.update()
        training.end_step()
        settle(ckpt)
        installed().simulator.fail(function="aclrtRecordEvent" if flavor == "npu" else "cudaEventRecord")
        ckpt.step()
        assert installed().simulator.state().injected
        run_steps(training, ckpt, 2)
    assert ckpt.counters.skipped == {"degraded": 1}
    assert ckpt.counters.sealed == 4


def stuck_queue(flavor: str, where: str) -> None:
    """Receive SIGTERM while the training thread waits for a queue that is stuck behind a dead peer."""
    backend, training = installed(), Training(flavor)
    ckpt = training.attach()
    ckpt.resume()
    ckpt._session.windows.register("loop")
    run_steps(training, ckpt, GOOD_STEPS)
    training.backward()

    def terminate() -> None:
        backend.task_queue.waiting.wait()
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=terminate, daemon=True).start()
    backend.hold()
    backend.task_queue.block()
    with ckpt.window() if where == "window" else nullcontext():
        training.optimizer.step()
    os._exit(1)  # the wait has ended by itself


def shared_stream(flavor: str) -> None:
    """Drain the queue although another user of the stream pool has blocked the stream that baftd took."""
    backend, queue = installed(), task_queue.TaskQueue(devices.current_device(flavor))
    task_queue.FIRST_TIMEOUT = 0.01
    with torch.npu.stream(queue._waiters[0].stream):
        ticket = backend.hold()
    queue.drain()
    queue.check_running(None)
    backend.simulator.release(ticket)


def cudnn_dropout(flavor: str) -> None:
    layers = nn.ModuleDict({"plain": nn.GRU(2, 2, 2), "recurrent": nn.LSTM(2, 2, 2, dropout=0.5)}).to(flavor)
    for job, model in layers.items():
        optimizer = torch.optim.SGD(model.parameters())
        with baft_torch.attach(model, optimizer, job=job) as ckpt:
            ckpt.resume()
            for _ in range(3):
                optimizer.step()
                ckpt.step()


def dtensor_dropout(flavor: str, job: str, steps: int) -> None:
    """Draw on DTensors and on local tensors, so that the ranks' generators differ when the job resumes."""
    torch.manual_seed(0)
    mesh, model = init_device_mesh(flavor, (dist.get_world_size(),)), nn.Linear(1, 1).to(flavor)
    optimizer = torch.optim.SGD(model.parameters())
    with baft_torch.attach(model, optimizer, job=job) as ckpt:
        for _ in range(ckpt.resume(), steps):
            optimizer.step()
            shared = DTensor.from_local(torch.zeros(4, device=flavor), mesh, [Replicate()]).uniform_()
            own = [torch.rand(4, device=flavor) for _ in range(1 + dist.get_rank())]
            ckpt.step()
    report(shared=shared.to_local().tolist(), own=own[0].tolist())


class OldTracker:
    """DTensor's tracker as in torch 2.6, where it copies the generator's state when it is created."""

    def __init__(self, device_type: str = "cuda", run_state_sync: bool = True) -> None:
        assert not run_state_sync, "a restore must not broadcast"
        self._device_type = device_type
        self.rng_states = {"parallel-rng": torch.cuda.get_rng_state()}


def old_dtensor_tracker(flavor: str) -> None:
    module: Any = _random
    new_tracker, module.OffsetBasedRNGTracker = module.OffsetBasedRNGTracker, OldTracker
    module._rng_tracker = OldTracker(run_state_sync=False)
    module._rng_tracker.rng_states["parallel-rng"][8] = 44
    saved = rng.capture({})
    for tracker in (None, OldTracker(run_state_sync=False)):
        module._rng_tracker = tracker
        assert rng.restore(saved, {}) == []
        assert module._rng_tracker.rng_states["parallel-rng"][8] == 44
    released = saved | {flavor: {key: saved[flavor][key] for key in ("current", "others")}}
    assert "DTensor's RNG state" in "".join(rng.restore(released, {}))
    module._rng_tracker, module.OffsetBasedRNGTracker = None, new_tracker
    assert rng.restore(released, {}) == []
    assert "DTensor's RNG state" in "".join(rng.restore(saved, {}))


def main() -> None:
    arguments = options()
    install(arguments["flavor"])
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group()
    globals()[arguments.pop("scenario")](**arguments)
    if dist.is_initialized():
        dist.barrier()
