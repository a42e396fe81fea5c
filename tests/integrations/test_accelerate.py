"""Kill Accelerate training loops, and compare the resumed runs with uninterrupted runs that do not use baftd."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.rollback import ABANDONED, roll_back

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.accelerate_job"
KILLS = {3: 1, 10: 6}
"""The step to resume from, by the micro-batch after which the run is killed: during an accumulation in the first
epoch, and at the end of the second."""
OTHER_KILLS = {5: 3, 7: 4}
"""The end of the first epoch, and an update in the second."""
LOADERS = [
    pytest.param(
        {"dispatch": dispatch, "stateful": stateful, "seedable": seedable, "every_batch": seedable},
        id="-".join(["dispatcher" if dispatch else "shard", *["stateful"] * stateful, *["seedable"] * seedable]),
        marks=[] if dispatch == seedable else [pytest.mark.full],
    )
    for dispatch, stateful, seedable in itertools.product((False, True), repeat=3)
]


@pytest.fixture(scope="module")
def program_zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(program_zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(program_zygote, PROGRAM, daemon.dirs)


def finals(run: Run) -> list[Any]:
    assert all("final" in each for each in run.check().reports), run.reports
    return [(each["steps"], each["final"]) for each in run.reports]


def check_resumes(jobs: Jobs, kills: Mapping[int, int] = KILLS, **options: Any) -> Run:
    """Kill one job at each of `kills`, check where it resumes, and compare its result with a reference run."""
    expected = finals(jobs.run(**options))
    start = 0
    for kill_at, step in kills.items():
        killed = jobs.run(job="job", kill_at=kill_at, **options)
        assert killed.reports[0] is None or "error" not in killed.reports[0], killed.reports
        assert killed.check_killed().reports[0]["start"] == start
        start = step
    resumed = jobs.run(job="job", **options)
    assert finals(resumed) == expected
    assert resumed.reports[0]["start"] == start
    assert not re.search("inexact|not_resumable|not_saved|not_restorable|rng_used|state_replaced", resumed.output)
    return resumed


@pytest.mark.full
def test_an_exception_during_an_accumulation_saves_the_last_step(jobs: Jobs) -> None:
    assert "OutOfMemoryError" in jobs.run(job="job", fail_at=7, env={"BAFTD_INTERVAL": "50 steps"}).output
    resumed = jobs.run(job="job")
    assert (resumed.reports[0]["start"], finals(resumed)) == (3, finals(jobs.run()))


@pytest.mark.parametrize("options", LOADERS)
@pytest.mark.sample(1)
def test_resume_is_exact(jobs: Jobs, options: dict[str, Any]) -> None:
    # Every pair of loader options runs on both one and two ranks.
    world = 1 + (options["dispatch"] ^ options["stateful"] ^ options["seedable"])
    resumed = check_resumes(jobs, world=world, **options)
    assert resumed.reports[0]["resumed"] == (10 if options["every_batch"] else 6)


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"stream": True, "dispatch": True, "stateful": True, "world": 2}, marks=pytest.mark.full),
        {"workers": 1, "stateful": True},
        pytest.param({"progress_bar": True, "stateful": True}, marks=pytest.mark.full),
        {"scaler": True},
        {"backend": "fsdp2", "world": 2},
    ],
    ids=["stream", "workers", "progress_bar", "scaler", "fsdp2"],
)
def test_other_configurations(jobs: Jobs, options: dict[str, Any]) -> None:
    check_resumes(jobs, {2: 1, 7: 4} if "workers" in options else OTHER_KILLS, **options)


@pytest.mark.full
def test_a_stateful_sampler_carries_its_state_across_epochs(jobs: Jobs) -> None:
    """Both kills are in one epoch, so the second run saves the stateful validation loader without having used it."""
    check_resumes(jobs, {7: 4, 10: 6}, stateful=True, carry_over=True)


@pytest.mark.full
def test_additions_to_save_state_are_named(jobs: Jobs) -> None:
    before, _, after = jobs.run(job="job", additions=True, stateful=True, epochs=1).check().output.partition("begins")
    assert "LoggingAccelerator overrides save_state()" in before
    assert "hooks save_best_loss, so" in before
    assert "hooks save_best_loss, load_best_loss, so" in after
    assert after.count("the state of Rotation is not saved") == 1


@pytest.fixture(scope="module", params=[("oldest", "1.0.0"), ("middle", "1.7.0")], ids=lambda param: param[1])
def older(request: pytest.FixtureRequest) -> Iterator[tuple[Zygote, str]]:
    name, version = request.param
    # The DeepSpeed plugin imports Transformers, whose newer versions refuse Accelerate 1.0.
    path = [framework_path(each) for each in (f"accelerate-{name}", "transformers-oldest", "deepspeed")]
    with Zygote("tests.support.programs.deepspeed_job", PROGRAM, path=path) as running:
        yield running, version


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [
        {"scaler": True, "stateful": True},
        {"world": 2, "seedable": True},
        {"world": 2, "dispatch": True, "stateful": True},
        {"world": 2, "backend": "deepspeed3", "sync_each_batch": True},  # DeepSpeed refuses their no_sync() call
    ],
    ids=["one_process", "ddp", "dispatcher", "deepspeed"],
)
def test_older_versions(older: tuple[Zygote, str], daemon: Daemon, options: dict[str, Any]) -> None:
    zygote, version = older
    kills = {7: 3} if "backend" in options else {8: 4}  # the engine ignores the end of the loader in these versions
    resumed = check_resumes(Jobs(zygote, PROGRAM, daemon.dirs), kills, **options)
    assert resumed.reports[0]["final"]["version"] == version


@pytest.mark.full
def test_accumulation_across_epochs(jobs: Jobs) -> None:
    check_resumes(jobs, {5: 2, 7: 3}, sync_with_dataloader=False)


@pytest.mark.full
def test_finish_during_accumulation(jobs: Jobs) -> None:
    """The trailing micro-batch has changed the buffers and the registered object, and must not be saved as step 2."""
    options: dict[str, Any] = {"sync_with_dataloader": False, "wait": False, "env": {"BAFTD_INTERVAL": "auto"}}
    finals(jobs.run(job="job", epochs=1, **options))
    assert finals(jobs.run(job="job", **options)) == finals(jobs.run(**options))


@pytest.mark.full
def test_deepspeed_plugin(daemon: Daemon, deepspeed_zygote: Zygote) -> None:
    jobs = Jobs(deepspeed_zygote, PROGRAM, daemon.dirs)
    check_resumes(jobs, {8: 4}, world=2, backend="deepspeed3")


@pytest.fixture(scope="module")
def deepspeed_zygote() -> Iterator[Zygote]:
    with Zygote("tests.support.programs.deepspeed_job", PROGRAM, path=[framework_path("deepspeed")]) as running:
        yield running


@pytest.mark.full
def test_default_interval_then_rerun_and_extend(jobs: Jobs) -> None:
    options: dict[str, Any] = {"job": "job", "env": {"BAFTD_INTERVAL": "auto"}}
    expected = finals(jobs.run(epochs=2))
    jobs.run(kill_at=2, **options).check_killed()
    jobs.run(kill_at=8, wait=False, **options).check_killed()
    resumed = jobs.run(epochs=2, **options)
    assert finals(resumed) == expected
    assert 1 <= resumed.reports[0]["start"] <= 4
    rerun = jobs.run(epochs=2, **options)
    assert (rerun.reports[0]["start"], finals(rerun)) == (6, expected)
    assert finals(jobs.run(**options)) == finals(jobs.run())


@pytest.mark.full
def test_seedable_sampler_keeps_its_seed(jobs: Jobs) -> None:
    jobs.run(job="job", seedable=True, kill_at=2).check_killed()
    assert finals(jobs.run(job="job", seedable=True, seed=7)) == finals(jobs.run(seedable=True))


@pytest.mark.full
def test_ddp_job_can_be_resharded(jobs: Jobs) -> None:
    jobs.run(job="job", world=2, kill_at=5, reshard=True).check_killed()
    resumed = jobs.run(job="job", reshard=True)
    assert (finals(resumed)[0][0], resumed.reports[0]["start"]) == (9, 3)


@pytest.mark.full
def test_a_job_moves_with_its_initial_step(jobs: Jobs) -> None:
    jobs.run(save_state_at=5)
    config = {"load_state": "before", "resume": {"initial_step": 3, "initial_position": [1, 0]}}
    reference = jobs.run(job="reference", **config)
    assert (reference.reports[0]["resumed"], reference.reports[0]["start"], finals(reference)[0][0]) == (3, 3, 9)
    jobs.run(job="job", kill_at=7, **config).check_killed()
    resumed = jobs.run(job="job", **config)
    assert resumed.reports[0]["start"] > 3
    assert finals(resumed) == finals(reference)


def test_load_state(jobs: Jobs) -> None:
    expected = finals(jobs.run(save_state_at=5))
    jobs.run(job="job", kill_at=2).check_killed()
    assert "already at step 3" in jobs.run(job="job", load_state="before").reports[0]["error"]
    assert "load_state() replaced" in jobs.run(job="job", load_state="after").reports[0]["error"]
    jobs.run(job="job", kill_at=7).check_killed()
    resumed = jobs.run(job="job", load_state="before")
    assert (resumed.reports[0]["start"], finals(resumed)) == (4, expected)
    assert "state_replaced" in resumed.output


@pytest.mark.full
@pytest.mark.parametrize("resume", [{}, {"initial_step": 3, "initial_position": [1, 0]}], ids=["inferred", "stated"])
def test_a_rollback_holds_against_load_state(jobs: Jobs, daemon: Daemon, resume: dict[str, Any]) -> None:
    expected = finals(jobs.run(save_state_at=5))
    jobs.run(job="job", kill_at=2).check_killed()
    roll_back(daemon, "job", 1)
    run = jobs.run(job="job", load_state="before", resume=resume)
    assert (finals(run), run.reports[0]["start"]) == (expected, 1)
    assert ABANDONED in run.output


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mistake": "direct"}, "ckpt.batches(loader, epochs)"),
        ({"mistake": "skip"}, "skip_first_batches"),
        ({"mistake": "late"}, "after attach()"),
        ({"mistake": "unprepared"}, "no prepared model"),
        ({"backend": "fsdp1"}, "FSDP1 is not supported"),
        ({"mistake": "old"}, "0.34.2 is not supported: it is older than 1.0. Install a version from 1.0 to"),
        ({"mistake": "changed"}, "Accelerator has no _custom_objects. Install a version from 1.0 to"),
    ],
    ids=["direct", "skip", "late", "unprepared", "fsdp1", "old", "changed"],
)
def test_refusals(jobs: Jobs, options: dict[str, Any], message: str) -> None:
    error = jobs.run(job="job", **options).check().reports[0]["error"]
    assert error.startswith("UsageError")
    assert message in error
