"""Train over a loader and resume it in this process, without a daemon."""

from __future__ import annotations

import itertools
import random
from contextlib import closing
from dataclasses import dataclass

import numpy as np
import torch

from baft_torch._data import fetcher, loader_pass
from baft_torch._data.data import DataState
from baft_torch._state import rng as _rng
from baftd.checkpoint.serialization.state_tree import decode, encode
from tests.support.loaders import READS

SHARED = random.Random()


@dataclass
class Result:
    seen: list
    reads: int
    """Batches read before the first step."""
    warnings: str
    saved: dict


def _seed():
    for seed in (torch.manual_seed, np.random.seed, random.seed, SHARED.seed):
        seed(0)


def without_baftd(make, steps, *, before_step=None):
    """Return what a plain loop sees."""
    _seed()
    loader = make()
    work = before_step() if before_step else lambda _: None
    batches = itertools.islice((batch for _ in range(3) for batch in loader), steps)
    return [[batch["x"].tolist(), work(step), torch.rand(1).item()] for step, batch in enumerate(batches)]


def train(make, steps, saved=None, *, before_step=None, reshard=""):
    """Run one attempt up to step `steps`. `before_step` builds a function of the step, before `resume()`."""
    _seed()
    loader, seen, reads, warnings, READS.value = make(), [], [], [], 0
    work = before_step() if before_step else lambda _: None
    with closing(DataState(None, lambda event, text: warnings.append(f"{event}: {text}"))) as data:
        if reshard:
            data.load_resharded_batches(saved, keep_state=False, layout_change=reshard)
        elif saved:
            data.load(saved, lambda: _rng.restore(saved["rng"], {}))
        start = data.resumed(saved["step"] if saved else 0)
        for step, batch in zip(range(start, steps), data.cursor.iterate(loader, 3), strict=False):
            reads.append(READS.value // 2)
            seen.append([batch["x"].tolist(), work(step), torch.rand(1).item()])
            data.step()
        state = decode(encode({**data.state(), "rng": _rng.capture({}), "step": steps}))
    return Result(seen, reads[0], "\n".join(warnings), state)


def resume(make, stop=20, steps=60, **options):
    """Return the attempt that follows a restart at `stop`, after checking that it is exact."""
    resumed = train(make, steps, train(make, stop, **options).saved, **options)
    assert resumed.seen == without_baftd(make, steps, **options)[stop:], resumed.warnings
    assert "dataloader_" not in resumed.warnings
    return resumed


def make_batches_slow(monkeypatch):
    """Make each batch appear to take 10 seconds."""
    monkeypatch.setattr(fetcher, "perf_counter", itertools.count(0, 10).__next__)
    monkeypatch.setattr(loader_pass, "perf_counter", itertools.count(0, 10).__next__)
