"""Pinned saves with stale state, saves on a single rank, and warnings that a healthy job must not log."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

from baft_client import ArrayCheckpointer, attach_arrays
from baft_client.snapshot import save_log
from baft_client.snapshot.controller import STARTUP_SNAPSHOTS
from baftd.wire.messages import ListRequest, NoGrant, Seal
from scripts.harness.daemon import Daemon, wait_until
from tests.support.fakes.scripted_daemon import ScriptedDaemon
from tests.support.trainer import Places, Trainer


def pins(daemon: Daemon) -> dict[int, set[str]]:
    return {row.step: set(row.pins) for row in daemon.request(ListRequest(job="job")).rows if row.pins}


def train(daemon: Daemon, losses: list[float], before: str, label: str = "best") -> None:
    """Pin each improvement. `before` names what completes the snapshot before the metric is updated."""
    metrics = {"best": 9.0}
    options = {"extra": metrics, "load_extra": metrics.update, "settings": daemon.dirs.settings()}
    with closing(attach_arrays("job", {"w": np.zeros(8)}, **options)) as ckpt:
        for loss in losses[ckpt.resume() :]:
            with ckpt.update():
                pass
            ckpt.step()
            if before == "save":
                ckpt.save()
            elif before == "fence":
                ckpt.fence()
            if loss < metrics["best"]:
                metrics["best"] = loss
                ckpt.save(pin=label)
            ckpt.save()
            assert ckpt.session.settle(10)


@pytest.mark.slow
@pytest.mark.parametrize("before", ["save", "fence"])
def test_best_checkpoint_with_a_stale_metric_stays_pinned(
    daemon: Daemon, before: str, caplog: pytest.LogCaptureFixture
) -> None:
    train(daemon, [5.0, 1.0], before)
    assert pins(daemon) == {2: {"best", "best-run1"}}
    assert "[stale_state]" in caplog.text
    assert "best-run1" in caplog.text
    train(daemon, [5.0, 1.0, 3.0], before)
    assert pins(daemon) == {2: {"best-run1"}, 3: {"best", "best-run2"}}


@pytest.mark.slow
def test_pinning_before_other_saves_needs_no_backup(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    train(daemon, [5.0, 1.0], "")
    train(daemon, [5.0, 1.0, 3.0], "")
    assert pins(daemon) == {2: {"best"}}
    assert "stale_state" not in caplog.text


@pytest.mark.slow
def test_longest_label_gets_a_backup(daemon: Daemon) -> None:
    train(daemon, [1.0], "save", label="x" * 64)
    assert len(pins(daemon)[1]) == 2


@pytest.mark.parametrize("durable", [True, False])
def test_save_warns_while_another_rank_is_missing(
    daemon: Daemon, durable: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def attach(rank: int) -> ArrayCheckpointer:
        settings = daemon.dirs.settings()
        return attach_arrays("job", {"w": np.zeros(8)}, rank=rank, world=2, incarnation="a" * 32, settings=settings)

    def step_and_save(ckpt: ArrayCheckpointer) -> None:
        ckpt.step()
        ckpt.save(durable=durable, timeout=30)

    with closing(attach(0)) as first, closing(attach(1)) as second, ThreadPoolExecutor(2) as pool:
        list(pool.map(ArrayCheckpointer.resume, (first, second)))
        list(pool.map(step_and_save, (first, second)))
        assert "save_waiting" not in caplog.text
        monkeypatch.setattr(save_log, "SAVE_WARN_AFTER", 0.05)
        waiting = pool.submit(step_and_save, first)
        wait_until(lambda: caplog.text.count("[save_waiting]") >= 2, "a repeated warning")
        step_and_save(second)
        waiting.result()
    assert "must be called on every rank" in caplog.text


def test_late_slots_warn_only_after_startup(
    where: Places, scripted: ScriptedDaemon, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def step_without_a_slot() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(trainer.session._state, "take_grant", lambda timeout: None)
            trainer.one_step()

    scripted.fixed_interval = True
    with Trainer(where) as trainer:
        trainer.join()
        trainer.one_step()
        step_without_a_slot()
        scripted.wait_for(Seal)
        assert trainer.session.settle(5)
        assert scripted.token is not None
        scripted.push(NoGrant(token=scripted.token, reason="no slot is free"))  # the others are not allocated yet
        wait_until(lambda: trainer.session._state.no_grant_reason, "the refusal")
        step_without_a_slot()
        assert trainer.session.counters.skipped == {"no_slot": 2}
        assert not [each for each in caplog.records if each.levelname == "WARNING" and "no_slot" in each.getMessage()]
        for _ in range(STARTUP_SNAPSHOTS):
            trainer.wait_for_grant()
            trainer.one_step()
        step_without_a_slot()
    assert [each for each in caplog.records if each.levelname == "WARNING" and "no_slot" in each.getMessage()]


@pytest.mark.slow
def test_rerunning_a_finished_job_skips_nothing(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        with attach_arrays("job", {"w": np.zeros(8)}, settings=daemon.dirs.settings(), strict=True) as ckpt:
            if not ckpt.resume():
                ckpt.step()
            assert ckpt.save().step == 1
        assert not ckpt.counters.skipped
    assert "have changed" not in caplog.text
