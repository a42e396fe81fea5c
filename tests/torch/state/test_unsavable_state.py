"""State that can never be saved, or never be loaded, stops a job at its first step or is reported at once."""

from __future__ import annotations

import os
import pickle
import sys
import time
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch import nn
from torch.optim import SGD

from baft_client.connection import health
from baftd.checkpoint.serialization import state_tree
from baftd.errors import NotSavable, StateTreeError, UnsupportedTensor, UsageError
from baftd.run.auto_attach import AutoAttach
from scripts.harness.daemon import Daemon, wait_until
from tests.support.torch_jobs import attach, make_model, shared_daemon, update

VARIABLE = "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE"
ACCEPTED = "not_attached,state_not_savable"


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture
def job() -> str:
    return uuid4().hex


@pytest.fixture
def auto(job: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AutoAttach:
    """Give this process the environment of `baftd run --auto-attach`."""
    found = AutoAttach(job, tmp_path)
    for name, value in found.environment({}).items():
        monkeypatch.setenv(name, value)
    (tmp_path / "attached").write_text(job)
    return found


UNSAVABLE = {
    "tensor": (lambda: torch.empty(1, device="meta"), UnsupportedTensor, "meta device"),
    "object": (object, StateTreeError, "weight.odd: object"),
    "oversized": (lambda: bytes(1 << 17), StateTreeError, "exceed the limit"),
}


@pytest.fixture(params=UNSAVABLE)
def unsavable(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(state_tree, "MAX_TREE_BYTES", 1 << 16)
    return UNSAVABLE[request.param]


def train(ckpt: Any, model: nn.Module, optimizer: SGD, steps: int, state: Any = None) -> None:
    for _ in range(steps):
        update(model, optimizer)
        optimizer.state[next(model.parameters())]["odd"] = state
        ckpt.step()


def build(*layers: nn.Module) -> tuple[nn.Module, SGD]:
    model = nn.Sequential(*layers, make_model())
    return model, SGD(model.parameters(), 0.1)


def await_problem(daemon: Daemon, job: str, text: str) -> None:
    def is_listed() -> bool:
        return any(text in problem for each in daemon.status().jobs if each.job == job for problem in each.problems)

    wait_until(is_listed, "the problem in `baftd status`")


@pytest.mark.sample(1)
def test_first_step_raises_and_the_corrected_script_starts(daemon, job, unsavable):
    make, error, text = unsavable
    model, optimizer = build()
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        with pytest.raises(error, match=text):
            train(ckpt, model, optimizer, 1, make())
    model, optimizer = build()
    with attach(daemon, job, model, optimizer) as ckpt:
        assert ckpt.resume() == 0


@pytest.mark.sample(1)
@pytest.mark.slow
def test_later_step_reports_it_before_a_snapshot_is_due(daemon, job, unsavable, caplog):
    make, _, text = unsavable
    model, optimizer = build()
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        train(ckpt, model, optimizer, 1)
        train(ckpt, model, optimizer, 1, make())
        assert "[unprotected]" in caplog.text
        await_problem(daemon, job, text)
        train(ckpt, model, optimizer, 1)
        ckpt.save(durable=False)
        wait_until(lambda: not ckpt._session._state.problems(), "the end of the problem")


@pytest.mark.sample(1)
def test_auto_attach_stops_as_the_explicit_call_does(daemon, job, auto, unsavable):
    make, error, text = unsavable
    model, optimizer = build()
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        with pytest.raises(error, match=text):
            train(ckpt, model, optimizer, 1, make())


@pytest.mark.sample(1)
def test_state_that_stays_unsavable_from_a_later_first_step_stops_the_job(daemon, job, unsavable):
    make, _, text = unsavable
    model, optimizer = build()
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        train(ckpt, model, optimizer, 4)
        with pytest.raises(NotSavable, match=text):
            train(ckpt, model, optimizer, 20, make())


@pytest.mark.sample(1)
def test_auto_attach_reports_it_and_trains_on_if_that_is_accepted(daemon, job, auto, unsavable, caplog):
    make, _, text = unsavable
    model, optimizer = build()
    with attach(daemon, job, model, optimizer, accept=ACCEPTED) as ckpt:
        ckpt.resume()
        train(ckpt, model, optimizer, 1, make())
        await_problem(daemon, job, text)
        train(ckpt, model, optimizer, 2, make())
        ckpt.finish()
    (last,) = [each for each in caplog.records if "[last_step_not_saved]" in each.getMessage()]
    assert (last.levelname, text in last.getMessage()) == ("ERROR", True)
    outcome, problem = auto.report().summary().splitlines()
    assert (outcome, text in problem) == (f"auto-attach: job {job} ended WITHOUT a checkpoint.", True)


@pytest.mark.slow
def test_state_dict_that_always_fails_is_reported_before_a_snapshot_is_due(daemon, job, monkeypatch):
    monkeypatch.setattr(health, "FAILURE_SECONDS", 0.0)
    model, optimizer = build()
    failing = SimpleNamespace(state_dict=dict, load_state_dict=print)
    with attach(daemon, job, model, optimizer, extra={"failing": failing}) as ckpt:
        ckpt.resume()
        failing.state_dict = lambda: 1 / 0
        train(ckpt, model, optimizer, health.MIN_FAILURES)
        await_problem(daemon, job, "ZeroDivisionError")


# ---------------------------------------------------------------- Transformer Engine


def should_load(data: bytes, context: str) -> bool:
    if os.environ.get(VARIABLE) != "1":
        raise RuntimeError(f"refusing to load the state of {context}")
    return True


class DelayedScaling(nn.Module):
    """Like a Transformer Engine module: its state is empty until FP8 is used, and then a pickle of varying length."""

    def __init__(self, warm_up: int = 0, drain: float = 0.0) -> None:
        super().__init__()
        self.history: list[float] = []
        self.warm_up, self.drain = warm_up, drain

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.warm_up -= 1
        self.history += [float(x.abs().max())] if self.warm_up < 0 else []
        return x

    def get_extra_state(self) -> torch.Tensor:
        time.sleep(self.drain)  # stands for torch.cuda.synchronize()
        data = pickle.dumps(("transformer_engine.common.recipe", self.history)) if self.history else b""
        return torch.tensor(list(data), dtype=torch.uint8)

    def set_extra_state(self, state: torch.Tensor) -> None:
        if state.numel() and should_load(data := state.numpy().tobytes(), "DelayedScaling"):
            self.history = pickle.loads(data)[1]


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> None:
    policy = SimpleNamespace(should_load_extra_state_pickle=should_load)
    monkeypatch.setitem(sys.modules, "transformer_engine.pytorch._extra_state", policy)
    monkeypatch.delenv(VARIABLE, raising=False)


def test_fp8_state_that_would_not_load_stops_the_first_step(daemon, job, engine, monkeypatch):
    model, optimizer = build(DelayedScaling())
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        with pytest.raises(UsageError, match=rf"could not resume: the FP8 state of model\.0 .*{VARIABLE}=1"):
            train(ckpt, model, optimizer, 1)
    assert VARIABLE not in os.environ
    monkeypatch.setenv(VARIABLE, "1")
    for _ in range(2):
        model, optimizer = build(layer := DelayedScaling())
        with attach(daemon, job, model, optimizer, strict=True) as ckpt:
            ckpt.resume()
            train(ckpt, model, optimizer, 3)
            ckpt.save(durable=False)
            assert len(layer.history) == ckpt.steps
            assert any(fnmatchcase("modules.model.0", each) for each in ckpt._session.run_specific)
    assert ckpt.steps >= 6


@pytest.mark.parametrize("warm_up", [0, 1])
@pytest.mark.slow
def test_fp8_state_is_reported_and_saved_if_the_job_must_not_stop(daemon, job, engine, request, caplog, warm_up):
    auto = None if warm_up else request.getfixturevalue("auto")
    model, optimizer = build(DelayedScaling(warm_up))
    with attach(daemon, job, model, optimizer, accept=ACCEPTED) as ckpt:
        ckpt.resume()
        train(ckpt, model, optimizer, 3)
        ckpt.save(durable=False)
        assert ckpt.counters.committed_memory == 3
    assert caplog.text.count("[cannot_resume]") == 1
    assert auto is None or VARIABLE in auto.report().summary()


@pytest.mark.slow
def test_waiting_for_extra_state_counts_as_stall_and_ends_standby(daemon, job):
    model, optimizer = build(DelayedScaling(drain=0.01))
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        train(ckpt, model, optimizer, 12)
        assert ckpt.counters.held_seconds >= 0.09
        assert not ckpt._session.needs_state(13)
