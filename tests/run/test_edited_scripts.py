"""Restart, roll back and cancel real trainers whose scripts change or handle SIGTERM."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from tests.docs.test_snippets import snippet
from tests.support.programs.unmodified_job import SCRIPTS
from tests.support.supervised import TIMEOUT, SupervisedRun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
full = pytest.mark.full
Launch = Callable[..., SupervisedRun]

TRAIN = [sys.executable, "-u", "train.py"]
SET_UP = {
    "torch": """
import torch, baft_torch, baft_torch as adapter
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 4))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
loader, epochs = torch.utils.data.DataLoader(torch.randn(24, 4), 4, shuffle=True), 4
compute_loss = lambda model, batch: (model(batch) - batch).square().mean()
weights = lambda: [each.tolist() for each in model.parameters()]
def train(batch):
    compute_loss(model, batch).backward()
    optimizer.step(), optimizer.zero_grad(), scheduler.step()
""",
    "mindspore": """
import mindspore as ms, numpy as np, baft_mindspore, baft_mindspore as adapter
ms.set_seed(0)
rows = np.random.default_rng(0).normal(size=(24, 4)).astype(np.float32)
dataset, epochs = ms.dataset.NumpySlicesDataset({"x": rows, "y": rows}, shuffle=True).batch(4), 4
network = ms.nn.Dense(4, 4)
optimizer = ms.nn.Adam(network.trainable_params(), [0.01 * 0.9**step for step in range(24)])
forward_backward = ms.value_and_grad(lambda x, y: (network(x) - y).square().mean(), None, optimizer.parameters)
weights = lambda: [each.asnumpy().tolist() for each in network.trainable_params()]
train = lambda batch: optimizer(forward_backward(*batch)[1])
""",
}
PRINT = "\nprint('weights', weights())\n"
REFERENCE = """
source = loader if "loader" in globals() else dataset.create_tuple_iterator(num_epochs=epochs)
for step, batch in enumerate((batch for _ in range(epochs) for batch in source), 1):
    if not 5 <= step <= 9:
        train(batch)
"""
FAULTS = """
import os, time
def step(ckpt, original=adapter.Checkpointer.step):
    original(ckpt)
    if not SKIPPED and ckpt.steps in (4, 14):
        ckpt.save()
    if not SKIPPED and ckpt.steps == 15:
        print("spike")
        time.sleep(600)
    if SKIPPED and ckpt.steps in CRASHES:
        ckpt.save(durable=False)
        os.kill(os.getpid(), 9)
adapter.Checkpointer.step = step
"""
HANDLER = """
import os, signal, time
signals = []
signal.signal(signal.SIGTERM, lambda *args: signals.append(args[0]))
def should_stop(step):
    if step == 2:
        ckpt.save()
    if step in (3, 8) and not os.path.exists(f"held-{step}"):
        open(f"held-{step}", "w").close()
        print("holding at", step)
        while not signals:
            time.sleep(0.02)
    return bool(signals)
fresh = not os.path.exists("held-8") or "REFERENCE" in os.environ
"""
GRACEFUL_LOOPS = {
    "torch": SET_UP["torch"]
    + """
with baft_torch.attach(model, optimizer, job="gpt", extra={"scheduler": scheduler}) as ckpt:
    ckpt.resume(fresh=fresh)
    for epoch in range(ckpt.epoch, epochs):
        for batch in ckpt.batches(loader, epoch + 1):
            train(batch)
            ckpt.step()
            if should_stop(ckpt.steps):
                break
        scheduler.step()
        if signals:
            break
""",
    "numpy": """
import numpy as np
from baft_client import attach_arrays
state = np.ones(4)
weights = state.tolist
with attach_arrays("gpt", {"state": state}) as ckpt:
    for step in range(ckpt.resume(fresh=fresh), 12):
        with ckpt.update():
            state += np.sin(state + step)
        ckpt.step()
        if should_stop(step + 1):
            break
""",
}


@pytest.fixture
def dirs(run_dirs: RunDirs) -> Iterator[RunDirs]:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)).start(timeout=TIMEOUT):
        yield run_dirs


def python(dirs: RunDirs, *arguments: str, **env: str) -> str:
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=dirs.base, env=dirs.environ() | env, text=True, timeout=TIMEOUT)


def operate(dirs: RunDirs, line: str) -> None:
    python(dirs, "-m", "baftd.cli.main", *line.split()[1:])


def weights(output: str) -> str:
    return re.findall(r"^weights .*", output, re.M)[-1]


def resumed_steps(output: str) -> list[int]:
    return [int(step) for step in re.findall(r"job gpt.* resumed from step (\d+)", output)]


@full
@pytest.mark.parametrize(("name", "crashes"), [("torch", [7]), *((name, [6, 9, 13]) for name in SET_UP)], ids=str)
def test_loss_spike_recipe(launch: Launch, dirs: RunDirs, name: str, crashes: list[int]) -> None:
    script = f"CRASHES = {crashes}{SET_UP[name]}{FAULTS}{snippet('docs/checkpoints.md', f'skip-{name}')}{PRINT}"
    (dirs.base / "train.py").write_text(script.replace("2001, 2101", "0"))
    run = launch(TRAIN, "--job=gpt", env={"BAFTD_EXIT_WAIT": "10m"})  # a fenced rank must not use that time
    run.wait_for_text("spike\n")
    (dirs.base / "train.py").write_text(script.replace("2001, 2101", "5, 10"))
    operate(dirs, snippet("docs/checkpoints.md", "skip-restore").replace("2000", "4"))
    assert run.wait() == 0, run.output
    assert resumed_steps(run.output) == [4, *crashes]
    assert weights(run.output) == weights(python(dirs, "-c", SET_UP[name] + REFERENCE + PRINT))


@full
@pytest.mark.parametrize("name", list(GRACEFUL_LOOPS))
def test_own_handler_does_not_finish_the_job(launch: Launch, dirs: RunDirs, name: str) -> None:
    (dirs.base / "train.py").write_text(HANDLER + GRACEFUL_LOOPS[name] + PRINT)
    first = launch(TRAIN, "--job=gpt")
    first.wait_for_text("holding at 3")
    operate(dirs, "baftd restart --job gpt")
    first.wait_for_text("holding at 8")
    operate(dirs, "baftd cancel --job gpt")
    assert first.wait() == 125, first.output
    second = launch(TRAIN, "--job=gpt")
    assert second.wait() == 0, second.output
    assert resumed_steps(first.output + second.output) == [3, 8]
    assert weights(second.output) == weights(python(dirs, "train.py", REFERENCE="1"))


@full
@pytest.mark.parametrize("name", list(GRACEFUL_LOOPS))
def test_own_handler_does_not_undo_a_rollback(launch: Launch, dirs: RunDirs, name: str) -> None:
    (dirs.base / "train.py").write_text(HANDLER + GRACEFUL_LOOPS[name] + PRINT)
    (dirs.base / "held-3").touch()
    run = launch(TRAIN, "--job=gpt", env={"BAFTD_EXIT_WAIT": "10m"})
    run.wait_for_text("holding at 8")
    operate(dirs, "baftd restore --job gpt --step 2 --force")
    assert run.wait() == 0, run.output
    assert resumed_steps(run.output) == [2]
    assert weights(run.output) == weights(python(dirs, "train.py", REFERENCE="1"))


@full
@pytest.mark.parametrize("edited", [GRACEFUL_LOOPS["numpy"].replace("gpt", "other"), ""], ids=["renamed", "skipped"])
def test_restart_fails_if_the_script_omits_the_job(launch: Launch, dirs: RunDirs, edited: str) -> None:
    (dirs.base / "train.py").write_text(HANDLER + GRACEFUL_LOOPS["numpy"])
    run = launch(TRAIN, "--job=gpt")
    run.wait_for_text("holding at 3")
    (dirs.base / "train.py").write_text(HANDLER + edited)
    restart = [sys.executable, "-m", "baftd.cli.main", "restart", "--job=gpt"]
    assert subprocess.call(restart, env=dirs.environ(), timeout=TIMEOUT) != 0
    assert run.wait() != 0, run.output
    assert re.search("(instead of|without) resuming job gpt", run.output)


@full
def test_restart_resumes_an_edited_script_under_auto_attach(launch: Launch, dirs: RunDirs) -> None:
    shutil.copy(SCRIPTS / "probe.py", dirs.base)
    script = (SCRIPTS / "mindspore_script.py").read_text()
    slow = script.replace("if self.stop:", "if print('stepped') or probe.time.sleep(0.5) or self.stop:")
    (dirs.base / "train.py").write_text(slow)
    scenario = json.dumps({"handler": True, "epochs": 50})
    run = launch(TRAIN, "--job=gpt", "--auto-attach", "--warm-restart", env={"SCENARIO": scenario})
    run.wait_for_text("stepped\nstepped")
    run.wait_for_text("warm restart: ready")
    (dirs.base / "train.py").write_text("\n\n" + script.replace("1e-2", "0.5"))
    operate(dirs, "baftd restart --job gpt")
    assert run.wait() == 0, run.output
    (step,) = resumed_steps(run.output)
    assert json.loads((dirs.base / "stage-0.json").read_text())["steps"] == list(range(step + 1, 301))
    assert "(script 0.5, checkpoint 0.01). The learning rate is now 0.5." in run.output
