"""`baftd check` and `baftd run` explain an epoch summary that fails when its loop had no batch left."""

from __future__ import annotations

import subprocess
import sys

import pytest

from scripts.harness.daemon import Daemon
from tests.support.check import check_environment, run_check

pytestmark = pytest.mark.timeout(1500)
full = pytest.mark.full

SETUP = {
    "torch": """
import torch, baft_torch
torch.manual_seed(0)
model, data, progress = torch.nn.Linear(1, 1), range({length}), dict()
ckpt = baft_torch.attach(model, [], job="summary")  # an optimizer would double the import time
update = ckpt.fence
ckpt.resume()
progress["epoch"] = ckpt.epoch
""",
    "mindspore": """
import mindspore as ms, baft_mindspore
ms.set_seed(0)
net, progress = ms.nn.Dense(1, 1), dict(epoch=0)
data = ms.dataset.NumpySlicesDataset(list(range({length})), shuffle=False)
optimizer = ms.nn.SGD(net.trainable_params())
ckpt = baft_mindspore.attach(net, optimizer, job="summary", extra=dict(progress=progress))
update = lambda: optimizer(tuple(map(ms.ops.ones_like, optimizer.parameters)))
ckpt.resume()
""",
}
LOOP = """
for epoch in range(progress["epoch"], 3):
    for batch in ckpt.batches(data, epoch + 1):
        loss = update()
        ckpt.step()
    print(loss)
    progress["epoch"] += 1
    ckpt.save(durable=False)
ckpt.finish()
"""


@full
@pytest.mark.parametrize(
    ("framework", "length", "steps", "is_edited"),
    [
        ("torch", 99, 2, False),
        ("torch", 99, 2, True),
        ("torch", 3, 5, False),
        ("torch", 3, 5, True),
        ("torch", 3, 9, False),
        ("mindspore", 99, 2, False),
    ],
)
def test_check_finds_it_with_epochs_of_any_length(framework: str, length: int, steps: int, is_edited: bool) -> None:
    script = SETUP[framework].format(length=length) + "loss = None" * is_edited + LOOP
    checked = run_check([sys.executable, "-c", script], options=("--json", "--steps", str(steps)))
    causes = {each["kind"]: each["text"] for each in checked.document["causes"]}
    assert (checked.code, list(causes)) == ((0, []) if is_edited else (4, ["restart_failed", "epoch_loop"])), checked
    assert is_edited or "Set `loss = None` before the loop" in causes["epoch_loop"]
    assert ("two more runs" in checked.err) == (steps <= 2 * length)
    assert "the command" not in str(checked.document["not_tested"])


def test_run_names_the_cause_even_if_the_trainers_output_is_elsewhere(daemon: Daemon) -> None:
    script = """
import os, numpy, baft_client
os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
ckpt = baft_client.attach_arrays("summary", {"w": numpy.zeros(3)})
for step in range(ckpt.resume(), 2):
    ckpt.step()
    ckpt.save(durable=False)
raise OSError(step)
"""
    command = [sys.executable, "-m", "baftd.cli.main", "run", "--crash-loop-limit", "1", "--", sys.executable, "-c"]
    env = check_environment(daemon.environ())
    env.pop("BAFTD_INCARNATION", None)
    done = subprocess.run([*command, script], env=env, capture_output=True, text=True, timeout=300, check=False)
    assert "'step' is not defined (the resumed epoch may have no batch left to train" in " ".join(done.stderr.split())
