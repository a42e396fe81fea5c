"""Evaluating after a step and pinning the best checkpoint, across restarts."""

from contextlib import nullcontext

import torch

from baftd.wire.messages import ListRequest
from scripts.harness.daemon import wait_until
from tests.support.torch_jobs import attach, make_model, update, weights


def train(daemon, job, losses, *, stop=None, pause=False, saves_first=False, **resume):
    """Train one step per validation loss. Return the metrics at resume and the final weights."""
    model, metrics = make_model(), {"best": 9.0, "history": []}
    optimizer = torch.optim.Adam(model.parameters())
    with attach(daemon, job, model, optimizer, extra={"metrics": metrics}) as ckpt:
        ckpt.resume(**resume)
        resumed = metrics["best"]
        for loss in ckpt.batches(losses, 1):
            update(model, optimizer)
            ckpt.step()
            if saves_first:
                ckpt.save(durable=False)
            with ckpt.paused() if pause else nullcontext():
                metrics["history"].append(torch.rand(1).item())
            if loss < metrics["best"]:
                metrics["best"] = loss
                ckpt.save(pin="best")
            if ckpt.steps == stop:
                break
    return resumed, weights(model)


def pins(daemon, job):
    return {(row.epoch, row.step): row.pins for row in daemon.request(ListRequest(job=job)).rows if row.pins}


def test_pinned_save_includes_the_evaluation(daemon, caplog):
    losses = [0.9, 0.1, 0.5, 0.4]
    train(daemon, "job", losses, stop=2)
    assert "rng_used_after_step" not in caplog.text
    assert train(daemon, "job", losses) == (0.1, train(daemon, "reference", losses)[1])
    assert pins(daemon, "job") == {(1, 2): ["best"]}
    assert "stale_state" not in caplog.text


def test_a_pause_before_the_pin_does_not_complete_the_snapshot(daemon, caplog):
    train(daemon, "job", [0.1], pause=True)
    assert train(daemon, "job", [0.1])[0] == 0.1
    assert "stale_state" not in caplog.text


def test_a_pin_after_another_save_is_reported(daemon, caplog):
    train(daemon, "job", [0.1], saves_first=True)
    assert "[stale_state]" in caplog.text


def test_status_shows_a_stale_pin(daemon):
    model, metrics = make_model(), {"best": 9.0}
    optimizer = torch.optim.Adam(model.parameters())
    with attach(daemon, "job", model, optimizer, extra={"metrics": metrics}) as ckpt:
        ckpt.resume()
        update(model, optimizer)
        ckpt.step()
        ckpt.save(durable=False)
        metrics["best"] = 0.1
        ckpt.save(pin="best")
        wait_until(lambda: daemon.status().jobs[0].unrepaired == ["stale_state"], "the finding")


def test_fresh_run_leaves_the_previous_best_pinned(daemon):
    train(daemon, "job", [0.9, 0.1])
    train(daemon, "job", [0.9, 0.8, 0.7], fresh=True)
    assert pins(daemon, "job") == {(1, 2): ["step-2.e1"], (2, 3): ["best"]}
