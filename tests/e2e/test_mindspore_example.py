"""Run the MindSpore PanGu example, kill a pipeline stage, and compare every loss."""

from __future__ import annotations

import importlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote, as_subprocess

EXAMPLES = ROOT / "scripts" / "examples"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not [*distributions(name="mindspore")], reason="MindSpore is not installed"),
]


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    """Forks the ranks, which would each import MindSpore."""
    with Zygote("pangu_mindspore", path=[EXAMPLES]) as running:
        yield running


def run_here(zygote: Zygote, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    """Run the demo in this process with forked ranks, and return its exit code."""
    monkeypatch.syspath_prepend(str(EXAMPLES))
    demo = importlib.import_module("pangu_demonstration")
    monkeypatch.setattr(importlib.import_module("demonstration"), "subprocess", as_subprocess(zygote))
    monkeypatch.setattr(sys, "argv", ["pangu_demonstration.py", *arguments])
    before = signal.getsignal(signal.SIGTERM)
    try:
        status: int = demo.main()
    finally:
        signal.signal(signal.SIGTERM, before)
    return status


@pytest.mark.timeout(240)
@pytest.mark.parametrize(("stages", "steps"), [(2, 16), pytest.param(4, 12, marks=pytest.mark.full)])
def test_a_killed_stage_costs_a_step_or_two_and_no_loss_differs(
    stages: int, steps: int, zygote: Zygote, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code = run_here(
        zygote, monkeypatch, "--stages", str(stages), "--steps", str(steps), "--layers", str(stages), "--width", "32"
    )
    output = capsys.readouterr().out
    assert code == 0, output
    for promised in (
        rf"kill -9 \d+ \(rank {stages // 2}\) in step \d+",
        rf"job pangu epoch 1: 1F1B: {stages} ranks, 4 micro-batches",
        r"steps lost to the crash +[012] ",
        r"losses +bit-identical",
    ):
        assert re.search(promised, output), (promised, output)
    logs = ROOT / ".quickstart" / "logs"
    said = "".join(path.read_text(errors="replace") for path in logs.glob("*-rank*.log"))
    # Training begins with steps whose gradients overflow: that no update came then is no fault of the gate before it.
    assert "no_gate" not in said, said
    assert "torn" not in said, said
    for name in ("shm-dir", "run-dir"):
        assert not Path((ROOT / ".quickstart" / name).read_text().strip()).exists()


ASCEND = """
import mindspore as ms
from mindspore import nn
from pangu_ascend import PanGu, parallelize
from pangu_model import Config, WarmUpCosine, decay_groups, text

ms.set_context(mode=ms.GRAPH_MODE, device_target="CPU")
net = PanGu(Config(width=32, layers=2, length=16))
parallelize(net, 2, 2, 2)
step = nn.TrainOneStepCell(net, nn.AdamWeightDecay(decay_groups(net.trainable_params(), 0.1), WarmUpCosine(1e-2, 2, 9)))
(batch,) = next(text(16, 8).create_tuple_iterator(num_epochs=1))
losses = [float(step(batch)) for _ in range(9)]
assert losses[-1] < losses[0] - 0.5, losses
"""
"""What of the Ascend example can be had without one: its network, compiled as a graph, learns a batch."""


@pytest.mark.full
def test_the_network_for_ascend_compiles_and_learns(tmp_path: Path) -> None:
    paths = [EXAMPLES, ROOT, ROOT / "clients", ROOT / "adapters", os.environ.get("PYTHONPATH", "")]
    done = subprocess.run(
        [sys.executable, "-c", ASCEND],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path), "GLOG_v": "3"},
        cwd=tmp_path,  # where MindSpore writes what it could not compile
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
