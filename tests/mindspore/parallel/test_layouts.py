"""Move the checkpoint of an executed auto-parallel job to another layout, and to MindSpore's own loader."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.auto_parallel import CACHE, GraphJobs, losses_of, steps_of
from tests.support.cli import Cli
from tests.support.mindspore_tools import MindSporeTools

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

OPERATORS: dict[str, Any] = {"world": 2, "shards": 2}
OPTIMIZER: dict[str, Any] = {"world": 2, "shard_optimizer": True}
STAGES: dict[str, Any] = {"world": 2, "stages": 2}


def test_every_restart_has_another_layout(jobs: GraphJobs) -> None:
    options: dict[str, Any] = {"epochs": 3, "tied": True}
    expected = losses_of(jobs.run(**options).check())
    first = 1
    for layout in (OPERATORS, STAGES, OPTIMIZER, {"world": 1}, {"world": 4, "stages": 2, "shards": 2}):
        run = jobs.run(job="job", baft={"reshard": True}, kill=first + 3, **layout, **options).check_killed()
        assert losses_of(run) == pytest.approx({step: expected[step] for step in range(first, first + 4)}, rel=1e-4)
        first += 3


@pytest.mark.full
def test_another_layout_needs_reshard(jobs: GraphJobs) -> None:
    jobs.run(job="job", kill=3, **OPERATORS).check_killed()
    for layout in (OPTIMIZER, STAGES):
        refused = jobs.run(job="job", **layout)
        assert not any(refused.reports)
        assert "reshard=True" in refused.output, refused.output


@pytest.mark.full
@pytest.mark.parametrize(("saved", "other"), [(STAGES, OPERATORS), (OPTIMIZER, STAGES)], ids=["stages", "optimizer"])
def test_mindspore_continues_from_an_export(saved: Any, other: Any, jobs: GraphJobs, cli: Cli) -> None:
    options: dict[str, Any] = {"epochs": 2, "tied": True}
    base = jobs.dirs.base

    def export(*arguments: str) -> None:
        code, _, error = cli("export", "--job", "job", "--format", "mindspore", *arguments)
        assert code == 0, error

    reference = jobs.run(**saved, **options).check()
    jobs.run(job="job", tied=True, **saved).check()
    export("--to", "same")
    loaded = jobs.run(load="same", **saved, **options).check()
    for rank in range(2):
        assert list(steps_of(loaded, rank).values()) == list(steps_of(reference, rank).values())[6:]

    expected = list(losses_of(jobs.run(**other, **options).check()).values())[6:]  # also writes the strategy
    export("--to", "resharded", "--onto", "strategy")
    with MindSporeTools(base) as tools:
        tools("merge", f"{base}/same/strategy", f"{base}/from.ckpt")
        tools("merge", f"{base}/strategy", f"{base}/onto.ckpt")
        tools("transform", *(str(base / name) for name in ("same", "transformed", "from.ckpt", "onto.ckpt")))
    for directory in ("resharded", "transformed"):
        loaded = jobs.run(load=directory, **other, **options).check()
        assert list(losses_of(loaded).values()) == pytest.approx(expected, rel=1e-4), directory


@pytest.mark.full
def test_a_job_continues_from_the_files_of_model_checkpoint(jobs: GraphJobs, cli: Cli) -> None:
    """A graph from the compile cache also saves the last stage's placeholder for the tied embedding."""
    options: dict[str, Any] = {"epochs": 2, "tied": True}
    expected = losses_of(jobs.run(env=CACHE, **STAGES, **options).check())
    jobs.run(env=CACHE, save="files", kill=7, **STAGES, **options).check_killed()
    layouts = {"same": STAGES, "other": OPERATORS}
    for job in layouts:
        code, _, error = cli("import", "files", "--strategy", "strategy", "--job", job)
        assert code == 0, error
    for job, layout in layouts.items():
        run = jobs.run(job=job, baft={"reshard": True}, kill=9, **layout, **options).check_killed()
        assert losses_of(run) == pytest.approx({step: expected[step] for step in (7, 8, 9)}, rel=1e-5), job


@pytest.mark.full
def test_a_loss_scale_and_moving_averages_move_to_another_layout(jobs: GraphJobs, cli: Cli) -> None:
    """MindSpore's layout calls moving averages replicated, but each replica computes its own."""
    options: dict[str, Any] = {"job": "job", "overflow": True, "norm": True, "baft": {"reshard": True}}
    first = jobs.run(world=2, **options).check()
    saved = [steps_of(first, rank)[6]["state"] for rank in range(2)]
    assert saved[0]["norm.moving_mean"] != saved[1]["norm.moving_mean"]
    code, out, error = cli("export", "--job", "job", "--format", "mindspore", "--to", "out", "--onto", "strategy")
    assert code == 0, error
    assert "values differ: norm.moving_mean" in out
    restored = jobs.run(epochs=2, **STAGES, **options).check().reports[1]["initial_state"]
    for name in ("norm.moving_mean", "norm.moving_variance", "scale_sense", "last_overflow_iterator_step"):
        assert restored[name] == saved[1][name], name
