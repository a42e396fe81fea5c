"""`baftd run` does not restart a new job whose failure would only recur."""

from __future__ import annotations

import re
import sys

import pytest

ARRAYS = """
import numpy as np, baft_client
print("STARTED")
w = np.zeros(1 << 20)
with baft_client.attach_arrays("job", {"w": ARRAY}) as ckpt:
    for step in range(ckpt.resume(), 100):
        with ckpt.update():
            w += 1
        ckpt.step()
        print("STEP")
"""
TORCH = """
import torch
print("STARTED")
model = torch.nn.Linear(1024, 1024)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
ATTACH
for step in range(40):
    model(torch.ones(1024)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    END_STEP
    print("STEP")
"""
MINDSPORE = """
import mindspore as ms
print("STARTED")
net = ms.nn.Dense(2, 2)
optimizer = ms.nn.SGD(net.trainable_params(), 0.1)
def loss(x):
    return net(x).sum()
gradients = ms.grad(loss, None, optimizer.parameters)
@ms.jit
def compiled(x):
    return optimizer(gradients(x))
compiled(ms.ops.ones((1, 2)))
for step in range(100):
    optimizer(gradients(ms.ops.ones((1, 2))))
    print("STEP")
"""
DISTRIBUTED = """
import torch, torch.distributed as dist, baft_torch
dist.init_process_group("gloo")
model = torch.nn.Linear(1024 if dist.get_rank() else 2, 1024)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
try:
    with baft_torch.attach(model, optimizer, job="job") as ckpt:
        for step in range(ckpt.resume(), 40):
            model(torch.ones(model.in_features)).sum().backward()
            dist.all_reduce(torch.ones(1))
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
finally:
    print(f"LEFT AT {step}")
    dist.barrier()
"""
AUTO = ("--auto-attach", "--job=job")
SMALL = "--memory-limit=6MiB"
full = pytest.mark.full


def torch_script(arguments: str | None) -> str:
    if arguments is None:
        return TORCH.replace("ATTACH", "").replace("END_STEP", "")
    attach = f"import baft_torch\nckpt = baft_torch.attach(model, optimizer, job='job', {arguments})\nckpt.resume()"
    return TORCH.replace("ATTACH", attach).replace("END_STEP", "ckpt.step()")


@pytest.mark.parametrize(
    ("script", "flags", "reason", "max_steps"),
    [
        pytest.param(ARRAYS.replace("ARRAY", "w"), [SMALL], "not enough shared memory", 2, id="memory"),
        pytest.param(ARRAYS.replace("ARRAY", "w[::2]"), [], "is not C-contiguous", 0, id="usage"),
        pytest.param(ARRAYS.replace("ARRAY", "w"), [SMALL, "--strict=true"], "not enough", 2, id="strict", marks=full),
        pytest.param(torch_script(""), [SMALL], "not enough shared memory", 2, id="torch", marks=full),
        pytest.param(torch_script("extra={'losses': []}"), [], "extra['losses'] is a list", 0, id="list", marks=full),
        pytest.param(torch_script(None), AUTO, "own training loop", 2, id="own-loop", marks=full),
        pytest.param(MINDSPORE, AUTO, "own training loop", 32, id="mindspore", marks=full),
    ],
)
def test_run_ends_after_one_attempt_with_the_cause(launch, tmp_path, script, flags, reason, max_steps):
    (tmp_path / "train.py").write_text(script)
    run = launch([sys.executable, "-u", str(tmp_path / "train.py")], *flags)
    assert run.wait() == 2, run.output
    lines = run.output.splitlines()
    assert lines.count("STARTED") == 1
    assert lines.count("STEP") <= max_steps
    assert reason in run.output.partition("Not restarting: ")[2], run.output


@full
def test_no_rank_is_left_in_a_collective(launch, tmp_path):
    (tmp_path / "train.py").write_text(DISTRIBUTED)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    run = launch([*torchrun, str(tmp_path / "train.py")], SMALL)
    assert run.wait() == 2, run.output
    first, second = re.findall(r"LEFT AT (\d+)", run.output)
    assert first == second
    assert "not enough shared memory" in run.output.partition("Not restarting: ")[2], run.output


@full
def test_accepted_own_loop_trains_to_its_end(launch):
    run = launch([sys.executable, "-uc", torch_script(None)], *AUTO, "--accept=not_attached")
    assert (run.wait(), run.output.splitlines().count("STEP")) == (0, 40), run.output


@full
def test_own_loop_that_attaches_is_left_alone(launch):
    run = launch([sys.executable, "-uc", torch_script("") + "ckpt.finish()"], *AUTO)
    assert (run.wait(), run.output.splitlines().count("STEP")) == (0, 40), run.output


def test_command_that_attaches_nothing_does_not_succeed(launch):
    run = launch(["true"], *AUTO)
    assert (run.wait(), "nothing to attach" in run.output) == (2, True), run.output
