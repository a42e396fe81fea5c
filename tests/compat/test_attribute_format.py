"""Resume a stored PyTorch job with attribute tensors (adapter format 2). Do not regenerate the archive.

It holds the durable step 3 of job "attributes", from `train(daemon, 3, seed=0)`.
"""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from baft_torch._state import model_entries
from scripts.harness.daemon import Daemon
from tests.compat.archive import unpack
from tests.support.fakes.torch_process_group import state_of
from tests.support.torch_jobs import attach

ARCHIVE = Path(__file__).parent / "golden" / "attributes-2" / "job.tar.xz"


class Model(nn.Module):
    """Has a quantized weight, whose scales only `state_dict()` shows."""

    def __init__(self, seed):
        super().__init__()
        self.bias = nn.Parameter(torch.full((4,), float(seed)))
        self.codes = nn.Parameter(torch.arange(4, dtype=torch.int8), requires_grad=False)
        self.codes.scales = SimpleNamespace(table=torch.arange(4096.0) + seed)

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}codes.table"] = self.codes.scales.table


class Masters(torch.optim.Optimizer):
    """Has a tensor and a number per parameter, and a small tensor of its own. Its arithmetic is exact."""

    def __init__(self, params):
        super().__init__(params, {})
        self.masters = {param: {"copy": param.detach().double(), "count": 0} for param in params}
        self.total = torch.zeros(1)

    @torch.no_grad()
    def step(self, closure=None):
        self.total += 1
        for param, master in self.masters.items():
            master["count"] += 1
            param.copy_(master["copy"].sub_(param.grad * master["count"] + self.total))


def update(model, optimizer):
    (model.bias * model.codes * model.codes.scales.table[-4:]).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def train(daemon, stop, *, seed):
    model = Model(seed)
    optimizer = Masters([model.bias])
    with attach(daemon, "attributes", model, optimizer, strict=True) as ckpt:
        start = ckpt.resume()
        for _ in range(start, stop):
            update(model, optimizer)
            ckpt.step()
        ckpt.save()
    return start, model


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch):
    monkeypatch.setattr(model_entries, "LARGE_BUFFER", 1024)


def test_stored_job_resumes_exactly(run_dirs):
    unpack(ARCHIVE, run_dirs, None)
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon:
        start, resumed = train(daemon, 5, seed=1)
    model = Model(0)
    optimizer = Masters([model.bias])
    for _ in range(5):
        update(model, optimizer)
    assert (start, resumed.bias.tolist()) == (3, model.bias.tolist())


def test_only_optimizer_attributes_have_the_format_that_the_release_refuses():
    model = Model(0)
    assert state_of(model, [Masters([model.bias])]).aux_state()["format"] == 2
    assert "format" not in state_of(model, [torch.optim.Adam([model.bias])]).aux_state()
