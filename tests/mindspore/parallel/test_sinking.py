"""Kill and resume auto-parallel jobs that read their data from the device queue. An epoch has 6 steps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from baftd.run.auto_attach import AutoAttach
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.auto_parallel import CACHE, GraphJobs, assert_resumes, assert_same_steps, steps_of
from tests.support.framework_jobs import Run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PIPELINE: dict[str, Any] = {"world": 2, "stages": 2, "epochs": 4}
SHARDED_DATA = "tests.support.programs.mindspore_sinking_job"


@pytest.fixture(scope="module")
def reference(graphs: Zygote) -> Iterator[Run]:
    """Return a run of the pipeline without baftd and without sinking."""
    dirs = RunDirs()
    yield GraphJobs(graphs, dirs).run(**PIPELINE).check()
    assert not dirs.close()


@pytest.fixture
def sharded(graphs: Zygote, daemon: Daemon) -> GraphJobs:
    return GraphJobs(graphs, daemon.dirs, program=SHARDED_DATA)


def assert_attempts(jobs: GraphJobs, reference: Run, attempts: Sequence[tuple[int, list[int]]], **options: Any) -> None:
    """Run attempts with a sink size each, which must end their sinks at the given steps. Kill all but the last."""
    for sink_size, steps in attempts:
        kill = 0 if steps is attempts[-1][1] else steps[-1]
        run = jobs.run(job="job", sink_size=sink_size, kill=kill, **PIPELINE, **options)
        assert list(steps_of(run.check_killed() if kill else run.check())) == steps
        assert run.reports[0]["launches"]["GetNext"] == len(steps) * (steps[1] - steps[0])
        assert_same_steps(run, reference)


def test_a_pipeline_resumes_within_and_between_epochs(jobs: GraphJobs, reference: Run) -> None:
    """The restarts follow steps 4, 8 and 12. The first of them begins with a sink that spans two epochs."""
    assert_attempts(jobs, reference, [(4, [4, 8]), (4, [8, 12]), (2, [10, 12, 14]), (-1, [18, 24])])


@pytest.mark.full
def test_a_pipeline_resumes_from_the_compile_cache(jobs: GraphJobs, reference: Run) -> None:
    """The cached graph belongs to a cell around the network, and has the name of the first attempt's queue."""
    assert_attempts(jobs, reference, [(4, [4, 8, 12]), (4, [12, 16, 20, 24])], env=CACHE)
    assert list(jobs.dirs.base.glob("cache/**/*.mindir"))


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [{"sink_size": 1, "build": True}, {"sink_size": 2, "evaluate": True}, {"sink_size": 2, "calls": 2}],
    ids=["build", "fit", "two_calls"],
)
def test_resumes_sharded_data(sharded: GraphJobs, options: dict[str, Any]) -> None:
    assert_resumes(sharded, world=2, kill=10, **options)


@pytest.mark.full
def test_resumes_shuffled_files_in_a_later_epoch(sharded: GraphJobs) -> None:
    assert_resumes(sharded, world=2, kill=10, sink_size=2, files=True)


@pytest.mark.full
@pytest.mark.parametrize("files", [False, True], ids=["arrays", "files"])
def test_skipped_batches_never_reach_the_device_queue(sharded: GraphJobs, files: bool) -> None:
    """The restart begins at the first range, and reaches the second while it runs."""
    options: dict[str, Any] = {"world": 2, "sink_size": 2, "files": files, "skip": [(3, 5), (7, 11)]}
    reference = sharded.run(**options).check()
    first = sharded.run(job="job", kill=6, **options).check_killed()
    restart = sharded.run(job="job", **options).check()
    for rank in range(2):
        expected = list(steps_of(reference, rank).values())
        assert steps_of(first, rank) == {2: expected[0], 6: expected[1]}
        assert steps_of(restart, rank) == {6: expected[1], 12: expected[2]}


@pytest.mark.full
def test_all_ranks_stay_stopped(sharded: GraphJobs) -> None:
    options: dict[str, Any] = {"job": "job", "world": 2, "sink_size": 2, "stop": 4}
    assert list(steps_of(sharded.run(**options).check())) == [2, 4]
    restart = sharded.run(env={"BAFT_RESTART_COUNT": "1"}, **options).check()
    assert restart.output.count("a callback ended this training") == 2


@pytest.mark.full
def test_resumes_under_auto_attach(sharded: GraphJobs) -> None:
    """The reference omits `Model.build`, after whose warm-up MindSpore sends no data to a second call."""
    options: dict[str, Any] = {"world": 2, "sink_size": 2, "calls": 2}
    auto = AutoAttach("job", sharded.dirs.base / "records")
    sharded.run(env=auto.environment({}), build=True, kill=10, **options).check_killed()
    restart = sharded.run(env=auto.environment({}), build=True, **options).check()
    assert list(steps_of(restart)) == [10, 12], "the first call is skipped, and the second resumes"
    assert "signature_incomplete" not in restart.output
    assert_same_steps(restart, sharded.run(**options).check())


@pytest.mark.full
@pytest.mark.parametrize("name", ["_warmup_dataset", "IterSampler"])
def test_a_release_without_a_private_name_is_refused(sharded: GraphJobs, name: str) -> None:
    run = sharded.run(job="job", world=2, sink_size=2, missing_name=["mindspore", name])
    assert all(run.codes)
    assert f"has no {name}, which an exact resume" in run.output
