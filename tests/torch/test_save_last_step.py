"""`finish` and `save` save the current step, whatever the reason that its boundary took no snapshot."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

import baft_torch
from baftd.errors import Degraded
from baftd.wire.messages import Grant
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.torch_loop import Loop, settle, train

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def daemon(run_dirs: RunDirs) -> Iterator[Daemon]:
    with Daemon(run_dirs, interval="1 step", durable_dir=str(run_dirs.durable), durable_every="1000 steps") as started:
        yield started


@pytest.fixture
def seldom(run_dirs: RunDirs) -> Iterator[Daemon]:
    """A daemon that takes every tenth step."""
    with Daemon(run_dirs, interval="10 steps", durable_dir=str(run_dirs.durable), durable_every="10 steps") as started:
        yield started


def attached(daemon: Daemon, loop: Loop) -> baft_torch.Checkpointer:
    return baft_torch.attach(loop.model, loop.optimizer, job="loop", settings=daemon.dirs.settings())


def without_slots(ckpt: baft_torch.Checkpointer, monkeypatch: pytest.MonkeyPatch) -> None:
    """From here on no boundary finds a slot that does not wait for one, as in a loop faster than the daemon."""
    standing: Any = ckpt._session._state
    take = standing.take_grant

    def patient(timeout: float = 0.0) -> Grant | None:
        granted: Grant | None = take(timeout) if timeout else None
        return granted

    monkeypatch.setattr(standing, "take_grant", patient)


def fast(ckpt: baft_torch.Checkpointer, loop: Loop, steps: int) -> None:
    """As a loop does it: waiting for nothing."""
    for _ in range(steps):
        loop.update()
        ckpt.step()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["finish", "save"])
@pytest.mark.parametrize("after", [0, 1, 5])
@pytest.mark.sample(2)
def test_a_boundary_that_found_no_slot(daemon: Daemon, monkeypatch: pytest.MonkeyPatch, how: str, after: int) -> None:
    loop = Loop()
    with attached(daemon, loop) as ckpt:
        ckpt.resume()
        train(ckpt, loop, after)
        without_slots(ckpt, monkeypatch)
        fast(ckpt, loop, 3)
        assert sum(ckpt.counters.skipped.values()) == 3
        if how == "save":
            assert ckpt.save().endswith(f"step-{after + 3}.e1")
            monkeypatch.undo()
            train(ckpt, loop, 1)
        last, saved = ckpt.steps, loop.weights()
    again = Loop(seed=7)
    with attached(daemon, again) as ckpt:
        assert ckpt.resume() == last
        assert all(a.equal(b) for a, b in zip(again.weights(), saved, strict=True))


def test_a_pause_leaves_a_step_without_a_slot_savable(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = Loop()
    with attached(daemon, loop) as ckpt:
        ckpt.resume()
        without_slots(ckpt, monkeypatch)
        fast(ckpt, loop, 1)
        with ckpt.paused():
            pass
        loop.update()
        ckpt.step()
        assert (ckpt._session.gone(1), ckpt.counters.skipped) == (True, {"no_slot": 2})
        saved = loop.weights()
        with ckpt.paused(), torch.no_grad():
            average(loop)
            for parameter in loop.model.parameters():
                parameter.mul_(2)
        assert ckpt.save(pin="best").endswith("step-2.e1")
    again = Loop(seed=7)
    with attached(daemon, again) as ckpt:
        assert ckpt.resume() == 2
        assert all(a.equal(b) for a, b in zip(again.weights(), saved, strict=True))


def test_a_loop_that_outruns_its_slots_loses_nothing_at_its_end(daemon: Daemon) -> None:
    for end in (60, 120, 180):
        loop = Loop()
        with attached(daemon, loop) as ckpt:
            begin = ckpt.resume()
            assert begin == end - 60
            fast(ckpt, loop, 60)


def left_out(daemon: Daemon, loop: Loop) -> baft_torch.Checkpointer:
    """Attached, with a snapshot of step 10 and none of the steps up to 13."""
    ckpt = attached(daemon, loop)
    ckpt.resume()
    train(ckpt, loop, 13)
    assert ckpt.counters.sealed == 1
    return ckpt


def average(loop: Loop) -> None:
    with torch.no_grad():
        for parameter in loop.model.parameters():
            parameter.mul_(0.5)


CHANGES: dict[str, Callable[[Loop], object]] = {
    "an update": Loop.update,
    "averaged weights": average,
    "another state loaded": lambda loop: loop.model.load_state_dict(Loop(seed=9).model.state_dict()),
    "a pass that moves buffers": lambda loop: loop.model(torch.randn(4, 8)),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", sorted(CHANGES))
@pytest.mark.parametrize("how", ["finish", "save"])
@pytest.mark.sample(3)
def test_a_boundary_whose_state_is_gone_is_not_taken_after_all(seldom: Daemon, how: str, change: str) -> None:
    """The interval left step 13 out, and what is there now is no state of step 13."""
    loop = Loop()
    with left_out(seldom, loop) as ckpt:
        CHANGES[change](loop)
        if how == "save":
            with pytest.raises(Degraded, match="13"):
                ckpt.save(timeout=20)
    with attached(seldom, Loop(seed=7)) as ckpt:
        assert ckpt.resume() == 10


def test_a_boundary_is_taken_after_all_behind_an_evaluation_that_puts_weights_back(seldom: Daemon) -> None:
    loop = Loop()
    with left_out(seldom, loop) as ckpt:
        before = loop.weights()
        with ckpt.paused():
            average(loop)
            with torch.no_grad():
                for parameter, old in zip(loop.model.parameters(), before, strict=True):
                    parameter.copy_(old)
    again = Loop(seed=7)
    with attached(seldom, again) as ckpt:
        assert ckpt.resume() == 13
        assert all(a.equal(b) for a, b in zip(again.weights(), before, strict=True))


def test_a_loop_that_clears_gradients_at_its_beginning_loses_no_last_step(seldom: Daemon) -> None:
    """Those of the last update are still there at its end: no unfinished accumulation."""
    loop = Loop()
    with attached(seldom, loop) as ckpt:
        ckpt.resume()
        for _ in range(13):
            loop.optimizer.zero_grad()
            loop.gradients()
            loop.optimizer.step()
            ckpt.step()
            settle(ckpt)
    with attached(seldom, Loop(seed=7)) as ckpt:
        assert ckpt.resume() == 13


def test_a_boundary_without_a_slot_is_gone_behind_a_fence(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    """The barrier has said so to all ranks. The end waits for nothing, and keeps the step before."""
    loop = Loop()
    with attached(daemon, loop) as ckpt:
        ckpt.resume()
        train(ckpt, loop, 4)
        without_slots(ckpt, monkeypatch)
        fast(ckpt, loop, 1)
        ckpt.fence()
        with pytest.raises(Degraded):
            ckpt.save(timeout=20)
    with attached(daemon, Loop(seed=7)) as ckpt:
        assert ckpt.resume() == 4
