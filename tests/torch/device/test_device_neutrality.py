"""baftd hides no error of the script's operations, blocks no thread and disturbs no RNG, on the simulated device."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.device.torch_build import build_backend
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
full = pytest.mark.full

PROGRAM = "tests.support.programs.torch_device_neutrality_job"
TRAINING = "tests.support.programs.torch_device_job"


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    build_backend()  # outside the timeout of the first job
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs) -> Iterator[Jobs]:
    with Daemon(run_dirs, zygote=node_zygote, durable_dir=str(run_dirs.durable)):
        yield Jobs(zygote, PROGRAM, run_dirs)


@pytest.mark.sample(1)
@pytest.mark.parametrize("where", ["window", "update", "state_dict", "silent_state_dict", "boundary", "synchronize"])
def test_a_failed_launch_reaches_the_script_and_ends_the_snapshots(jobs: Jobs, where: str) -> None:
    jobs.run(scenario="failed_launch", flavor="npu", where=where).check()


@pytest.mark.sample(1)
@pytest.mark.parametrize("where", ["window", "update", "state_dict", "silent_state_dict", "boundary", "synchronize"])
def test_a_failed_launch_is_noticed_in_the_compute_streams_own_queue(jobs: Jobs, where: str) -> None:
    ended = jobs.run(scenario="failed_launch", flavor="npu", where=where, env={"PER_STREAM_QUEUE": "1"}).check()
    assert ended.output.count("[per_stream_queue]") == 1


@pytest.mark.full
def test_a_pending_cuda_error_reaches_the_script(jobs: Jobs) -> None:
    jobs.run(scenario="unchecked_launch", flavor="cuda").check()


@full
@pytest.mark.parametrize("flavor", ["cuda", "npu"])
def test_a_failed_call_of_baftd_only_skips_a_snapshot(jobs: Jobs, flavor: str) -> None:
    jobs.run(scenario="own_failure", flavor=flavor).check()


@pytest.mark.parametrize("per_stream", ["0", "1"])
@pytest.mark.parametrize("where", ["window", "update"])
@pytest.mark.sample(1)
def test_a_step_is_rescued_behind_a_stuck_task_queue(zygote: Zygote, jobs: Jobs, where: str, per_stream: str) -> None:
    env = {"BAFTD_EXIT_WAIT": "8s", "PER_STREAM_QUEUE": per_stream}
    stuck = jobs.run(scenario="stuck_queue", flavor="npu", where=where, env=env)
    assert stuck.codes == [-signal.SIGTERM], stuck.output
    training = Jobs(zygote, TRAINING, jobs.dirs)
    expected = training.run(scenario="reference", flavor="npu").check().reports
    assert training.run(scenario="resume", flavor="npu").check().reports == expected


@pytest.mark.full
def test_draining_the_task_queue_does_not_wait_for_a_shared_stream(jobs: Jobs) -> None:
    jobs.run(scenario="shared_stream", flavor="npu").check()


@pytest.mark.full
def test_recurrent_dropout_is_reported_once(jobs: Jobs) -> None:
    output = jobs.run(scenario="cudnn_dropout", flavor="cuda").check().output
    (line,) = (line for line in output.splitlines() if "dropout state" in line)
    assert "(LSTM)" in line


@pytest.mark.full
def test_random_operations_on_dtensors_resume_exactly(jobs: Jobs) -> None:
    def run(job: str, steps: int) -> list[object]:
        return jobs.run(scenario="dtensor_dropout", flavor="cuda", world=2, job=job, steps=steps).check().reports

    run("resumed", 2)
    assert run("resumed", 4) == run("uninterrupted", 4)


@pytest.mark.full
def test_the_dtensor_tracker_of_older_torch_is_restored(jobs: Jobs) -> None:
    jobs.run(scenario="old_dtensor_tracker", flavor="cuda").check()
