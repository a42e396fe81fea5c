"""Kill a job after it has evaluated with other weights, swapped in through `.data`, and resume it."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest
import torch

import baft_torch

pytestmark = pytest.mark.slow

SCRIPT = """
import contextlib, os, signal, sys, torch, baft_torch

model = torch.nn.Linear(64, 64, bias=False)
torch.nn.init.zeros_(model.weight)
model.weight.grad = -torch.ones(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
ckpt = baft_torch.attach(model, optimizer, job="swap", audit=0)
ckpt.resume()
session = ckpt._session
session._snapshots._outside_rate = lambda: 0  # the copy waits until the weights are swapped
optimizer.step()
ckpt.step()
ckpt.save(durable=False)
assert session._state.wait_for_grant(30)
optimizer.step()
ckpt.step()
assert session._snapshots.snapshot.step == 2
with ckpt.paused() if sys.argv[1] == "paused" else contextlib.nullcontext():
    model.weight.data.fill_(-1)
    assert session._layout.writer.flush(30)
    model.weight.data.fill_(2)
if sys.argv[1] == "after the barrier":
    optimizer.step()
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.sample("before the barrier-1", "paused-2")
@pytest.mark.parametrize(("case", "step"), [("before the barrier", 1), ("after the barrier", 1), ("paused", 2)])
def test_a_resume_never_loads_swapped_weights(daemon, case, step):
    command = [sys.executable, "-c", SCRIPT, case]
    killed = subprocess.run(command, env=daemon.environ(), capture_output=True, text=True, timeout=100, check=False)
    assert killed.returncode == -signal.SIGKILL, killed.stderr
    model = torch.nn.Linear(64, 64, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with baft_torch.attach(model, optimizer, job="swap", settings=daemon.dirs.settings(**daemon.more)) as ckpt:
        assert (ckpt.resume(), model.weight.unique().tolist()) == (step, [step])
    assert ("weight" in killed.stderr and "ckpt.paused()" in killed.stderr) == (case == "after the barrier")
