"""Kill and restart unmodified scripts under auto-attach, and compare them with runs without baftd.

Most tests fork the script from a zygote that has imported the frameworks. Those of `baftd run` start real interpreters.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from baftd.run.auto_attach import AttachReport, AutoAttach
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run
from tests.support.programs.unmodified_job import SCRIPTS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
full = pytest.mark.full

PROGRAM = "tests.support.programs.unmodified_job"
TORCH_MODULES = ("transformers.trainer_seq2seq", "transformers.models.gpt2.modeling_gpt2", "lightning.pytorch")
ALL_STEPS = list(range(1, 13))


class Script:
    """Runs one script in one directory, as the restarts of one `baftd run --auto-attach --job gpt` would."""

    def __init__(self, zygote: Zygote, dirs: RunDirs, name: str, scenario: dict[str, Any]) -> None:
        self.dirs, self.scenario, self._name = dirs, scenario, name
        self._jobs = Jobs(zygote, PROGRAM, dirs)
        self.new_command()

    def new_command(self, job: str = "gpt") -> None:
        """Continue as another `baftd run`."""
        shutil.rmtree(self.dirs.base / "records", ignore_errors=True)
        self._auto = AutoAttach(job, self.dirs.base / "records")

    def run(self, kill_at: str = "", **env: str) -> Run:
        return self._run("work", self._auto.environment({}) | {"KILL_AT": kill_at, **env})

    def run_twice_in_one_attempt(self) -> None:
        environment = self._auto.environment({})
        for _ in range(2):
            self._run("work", environment).check()

    def reference(self) -> list[str]:
        self._run("reference", {}).check()
        return results(self.dirs.base / "reference", "weights")

    @property
    def weights(self) -> list[str]:
        return results(self.dirs.base / "work", "weights")

    @property
    def steps(self) -> list[list[int]]:
        return results(self.dirs.base / "work", "steps")

    @property
    def report(self) -> AttachReport:
        return self._auto.report()

    def _run(self, directory: str, env: dict[str, str]) -> Run:
        (self.dirs.base / directory).mkdir(exist_ok=True)
        env = {**env, "SCENARIO": json.dumps(self.scenario)}
        if (world := self.scenario.get("world", 1)) > 1:  # the ranks exist already, as under torchrun
            env.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
        return self._jobs.run(world=world, env=env, timeout=300, script=self._name, directory=directory)


def results(directory: Path, key: str) -> list[Any]:
    return [json.loads(path.read_text())[key] for path in sorted(directory.glob("stage-*.json"))]


def assert_resumed(steps: Sequence[int]) -> None:
    assert steps[0] > 1
    assert steps == ALL_STEPS[steps[0] - 1 :]


@pytest.fixture(scope="module")
def zygotes() -> Iterator[dict[str, Zygote]]:
    with Zygote(PROGRAM, *TORCH_MODULES, "baft_torch") as torch, Zygote(PROGRAM, "mindspore") as mindspore:
        yield {"transformers": torch, "lightning": torch, "mindspore": mindspore}


@pytest.fixture
def script(zygotes: dict[str, Zygote], run_dirs: RunDirs) -> Iterator[Any]:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)).start(timeout=180):
        yield lambda name, **scenario: Script(zygotes[name], run_dirs, name, scenario)


FRAMEWORKS = ["transformers", "lightning", "mindspore"]


@pytest.mark.full
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_restart_that_skips_finished_folds(script: Any, name: str) -> None:
    job = script(name, stages=3, folds=True, skip_done=True)
    job.run(kill_at="1:9").check_killed()
    job.run().check()
    assert job.weights == job.reference()
    assert_resumed(job.steps[1])
    assert job.steps[2] == ALL_STEPS
    assert job.report.attached == ["gpt", "gpt-train2", "gpt-train3"]
    assert not job.report.refused


@full
@pytest.mark.parametrize(
    ("name", "scenario"),
    [
        ("transformers", {"trainer": "subclass", "timestamp": True}),
        ("transformers", {"model_init": True, "workers": 1}),
        ("transformers", {"own_checkpoints": True}),
        ("lightning", {"package": "pytorch_lightning", "workers": 1}),
        ("lightning", {"own_checkpoints": True}),
        ("mindspore", {"graph": True, "sink": True}),
        ("mindspore", {"fit": True}),
    ],
    ids=str,
)
def test_kill_restart_and_rerun(script: Any, name: str, scenario: dict[str, Any]) -> None:
    job = script(name, **scenario)
    job.run(kill_at="0:9").check_killed()
    job.run().check()
    assert_resumed(job.steps[0])
    assert job.weights == (expected := job.reference())
    job.new_command()
    job.run().check()
    assert (job.steps, job.weights) == ([[]], expected)
    assert job.report.summary() == "auto-attach: checkpointed job gpt."


@full
@pytest.mark.parametrize(
    ("name", "scenario"),
    [
        ("transformers", {"chained": True}),
        ("transformers", {"chained": True, "same_trainer": True}),
        ("lightning", {}),
        ("mindspore", {"same_trainer": True}),
    ],
    ids=str,
)
def test_stages_with_equal_configurations(script: Any, name: str, scenario: dict[str, Any]) -> None:
    job = script(name, stages=3, **scenario)
    job.run(kill_at="1:9").check_killed()
    job.run().check()
    assert job.weights == job.reference()
    assert (job.steps[0], job.steps[2]) == ([], ALL_STEPS)
    assert_resumed(job.steps[1])


@full
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_search_that_draws_other_values_after_a_restart(script: Any, name: str) -> None:
    job = script(name, rates=[0.01])
    job.run(kill_at="0:9").check_killed()
    job.scenario["rates"] = [0.02]
    job.run().check()
    assert (job.steps, job.weights) == ([ALL_STEPS], job.reference())
    assert "gpt-train2 starts from the beginning" in job.report.summary()
    job.run(BAFT_AUTO_ATTACH_BY_ORDER="1").check()
    assert_resumed(job.steps[0])


@pytest.mark.full
@pytest.mark.parametrize("name", ["lightning", *(pytest.param(each, marks=full) for each in FRAMEWORKS[::2])])
@pytest.mark.parametrize("kind", ["rates", pytest.param("folds", marks=full)])
def test_checkpoint_of_another_training_is_refused_on_a_new_node(script: Any, name: str, kind: str) -> None:
    job = script(name, stages=2, skip_done=True, **{kind: [0.01, 0.02]})
    job.run(kill_at="1:9").check_killed()
    shutil.rmtree(job.dirs.state / ".auto-attach")
    refused = job.run()
    assert refused.codes == [1]
    assert "was saved by another training" in refused.output
    (job.dirs.base / "work" / "stage-1.json").unlink(missing_ok=True)
    job.run().check()
    assert_resumed(job.steps[1])
    assert job.weights == job.reference()


@full
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_longer_stage_does_not_continue_a_finished_one_on_a_new_node(script: Any, name: str) -> None:
    job = script(name, stages=1, folds=True, skip_done=True, epochs=1)
    job.run().check()
    job.new_command()
    shutil.rmtree(job.dirs.state / ".auto-attach")
    job.scenario.update(stages=2, epochs=2)
    assert "was saved by another training" in job.run().output
    job.run().check()
    assert job.steps[1] == ALL_STEPS


@full
@pytest.mark.parametrize("new_node", [False, True])
def test_other_inputs_resume_with_a_warning(script: Any, new_node: bool) -> None:
    job = script("transformers", random_output=True)
    job.run(kill_at="0:9").check_killed()
    if new_node:
        shutil.rmtree(job.dirs.state / ".auto-attach")
    job.run().check()
    assert_resumed(job.steps[0])
    assert "resumes with other data" in job.report.summary()


@full
@pytest.mark.parametrize("new_node", [False, True])
def test_advice_to_seed_the_split_gives_an_exact_resume(script: Any, new_node: bool) -> None:
    job = script("lightning", unseeded_split=True)
    job.run(kill_at="0:9").check_killed()
    if new_node:
        shutil.rmtree(job.dirs.state / ".auto-attach")
    stopped = job.run()
    assert stopped.codes == [1]
    assert "set a seed first" in stopped.output
    assert "BAFTD_ACCEPT=other_samples:dataset" in stopped.output
    shutil.rmtree(job.dirs.base / "work")  # a script is killed once per directory
    job.new_command("seeded")
    job.scenario["split_seed"] = 0
    job.run(kill_at="0:9").check_killed()
    assert "set a seed first" not in job.run().check().output
    assert_resumed(job.steps[0])
    assert job.weights == job.reference()


@full
def test_advice_to_match_by_order_resumes_with_the_edited_rate(script: Any) -> None:
    job = script("lightning", rates=[0.01])
    unedited = job.reference()
    job.run(kill_at="0:9").check_killed()
    job.scenario["rates"] = [0.02]
    assert "BAFT_AUTO_ATTACH_BY_ORDER=1" in job.run().check().output
    job.new_command()
    output = job.run(BAFT_AUTO_ATTACH_BY_ORDER="1").check().output
    assert "using the script's values for optim.0.group0.lr (script 0.02, checkpoint 0.01)" in output
    assert_resumed(job.steps[0])
    assert job.weights != unedited


@full
@pytest.mark.parametrize(("fault", "warning"), [("state", "is NOT checkpointed"), ("optimizer_state", "cannot_resume")])
def test_advice_to_save_plain_data_gives_an_exact_resume(script: Any, fault: str, warning: str) -> None:
    job = script("lightning", fault=fault)
    assert warning in job.run(BAFTD_ACCEPT="not_attached,state_not_savable").check().output
    job.new_command()
    job.scenario["plain_options"] = True
    job.run(kill_at="0:9").check_killed()
    assert warning not in job.run().check().output
    assert_resumed(job.steps[0])
    assert job.weights == job.reference()


@full
def test_equal_processes_of_one_command_get_their_own_jobs(script: Any) -> None:
    job = script("lightning")
    job.run_twice_in_one_attempt()
    assert job.steps == [ALL_STEPS]
    job.run_twice_in_one_attempt()
    assert (job.steps, job.report.attached, job.report.notes) == ([[]], ["gpt", "gpt-train2"], [])


@full
def test_raised_limit_extends_a_finished_job(script: Any) -> None:
    job = script("lightning", epochs=1)
    job.run().check()
    job.new_command()
    job.scenario["epochs"] = 2
    job.run().check()
    assert (job.steps, job.weights) == ([ALL_STEPS[6:]], job.reference())


@full
def test_tuner_run_takes_no_job(script: Any) -> None:
    job = script("lightning", tune=True)
    job.run(kill_at="0:9").check_killed()
    job.run().check()
    assert job.weights == job.reference()
    assert job.report.attached == ["gpt"]


@pytest.mark.full
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_script_can_switch_to_the_integration(script: Any, name: str) -> None:
    job = script(name)
    expected = job.reference()
    job.run(kill_at="0:9").check_killed()
    job.new_command()
    job.scenario["explicit"] = "gpt"
    run = job.run().check()
    assert run.output.count("baftd: job ") == 1
    assert_resumed(job.steps[0])
    assert (job.weights, job.report.attached) == (expected, ["gpt"])


@full
def test_callback_that_attaches_is_left_alone(script: Any) -> None:
    job = script("lightning", own_attach=True)
    output = job.run().output
    assert "`trainer.fit_loop.epoch_loop.batch_progress`" in output, "this callback saves only the model and optimizer"
    assert job.report.attached == job.report.stopped == ["own"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "scenario", "reason"),
    [
        ("lightning", {"swa": True}, "StochasticWeightAveraging"),
        ("lightning", {"fault": "attach"}, "but not set_extra_state()"),
        ("lightning", {"fault": "state_of_rank_1", "world": 2}, "cannot save the Trainer's state"),
        pytest.param("lightning", {"fault": "state"}, "cannot save the Trainer's state", marks=full),
        pytest.param("lightning", {"fault": "describe", "world": 2}, "NotImplementedError: no description", marks=full),
        ("mindspore", {"fault": "attach"}, "rank"),
        pytest.param("transformers", {"fault": "attach"}, "but not set_extra_state()", marks=full),
        pytest.param("transformers", {"trainer": "custom_loop"}, "replaces Trainer's training loop", marks=full),
    ],
)
def test_unsupported_configuration(script: Any, name: str, scenario: dict[str, Any], reason: str) -> None:
    job = script(name, **scenario)
    assert set(job.run().codes) == {1}
    assert not job.weights
    assert "is NOT checkpointed" in job.run(BAFTD_ACCEPT="not_attached").check().output
    assert job.weights == job.reference()
    assert not job.report.attached
    assert reason in job.report.summary()


def test_interrupted_job_that_cannot_be_attached_stops_the_script(script: Any) -> None:
    job = script("lightning")
    job.run(kill_at="0:9").check_killed()
    job.scenario["fault"] = "state"
    assert job.run().codes == [1]
    job.scenario["fault"] = "attach"
    run = job.run()
    assert (run.codes, job.weights) == ([1], [])
    assert "stops instead of training from the beginning" in run.output
    del job.scenario["fault"]
    job.run().check()
    assert_resumed(job.steps[0])


@full
@pytest.mark.parametrize(("name", "option"), [("transformers", "evaluate_only"), ("lightning", "fast_dev_run")])
def test_run_without_training(script: Any, name: str, option: str) -> None:
    job = script(name, **{option: True})
    job.run().check()
    assert "nothing attached" in job.report.summary()
    assert "only evaluated" in job.report.summary()


ONE_IN_CI = ["lightning", *(pytest.param(each, marks=full) for each in FRAMEWORKS[::2])]


@pytest.mark.full
@pytest.mark.parametrize("name", ONE_IN_CI)
@pytest.mark.parametrize("new_node", [False, pytest.param(True, marks=full)])
def test_operator_restart_applies_an_edited_rate(script: Any, name: str, new_node: bool) -> None:
    job = script(name, handler=True)
    job.run(TERM_AT="0:8").check()
    interrupted = job.weights
    if new_node:
        shutil.rmtree(job.dirs.state / ".auto-attach")
        job.new_command()
    job.scenario.update(rates=[0.0, 0.01], stages=2)
    job.run(BAFT_RESUME_JOB="gpt").check()
    assert job.steps == [ALL_STEPS[8:], ALL_STEPS]
    assert job.weights[:1] == interrupted
    assert "gpt resumes with a script that has changed in" in job.report.summary()


@full
def test_edited_job_resumes_from_an_older_signature_at_the_next_launch(script: Any) -> None:
    job = script("lightning", handler=True, world=2)
    job.run(TERM_AT="0:3").check()
    job.scenario["rates"] = [0.02]
    job.run(TERM_AT="0:8", BAFT_RESUME_JOB="gpt").check()
    restore = [sys.executable, "-m", "baftd.cli.main", "restore", "--job=gpt", "--step=3"]
    subprocess.run(restore, env=job.dirs.environ(), check=True, timeout=100)
    job.new_command()
    assert job.run().check().output.count("using the script's values") == 2
    assert job.steps == [ALL_STEPS[3:]]


@full
@pytest.mark.parametrize(
    ("name", "edit", "reason"),
    [
        ("lightning", {"width": 9}, "ModelMismatch"),
        ("mindspore", {"width": 9}, "ModelMismatch"),
        ("transformers", {"layers": 2}, "ModelMismatch"),
        ("lightning", {"swa": True}, "stops instead of training from the beginning"),
        ("transformers", {"trainer": "custom_loop"}, "job gpt must resume"),
    ],
    ids=str,
)
def test_operator_restart_stops_if_it_cannot_resume(script: Any, name: str, edit: dict[str, Any], reason: str) -> None:
    job = script(name)
    job.run(kill_at="0:9").check_killed()
    shutil.rmtree(job.dirs.state / ".auto-attach")
    job.scenario = edit
    for _ in range(2):
        run = job.run(BAFT_RESUME_JOB="gpt")
        assert (run.codes, job.steps) == ([1], [])
        assert reason in run.output
    job.scenario = {}
    job.run(BAFT_RESUME_JOB="gpt").check()
    assert_resumed(job.steps[0])


@full
def test_operator_restart_accepts_edits_only_to_the_interrupted_stage(script: Any) -> None:
    job = script("lightning", stages=2)
    job.run(kill_at="1:9").check_killed()
    job.scenario["rates"] = [0.02, 0.02]
    assert "only to the interrupted training" in job.run(BAFT_RESUME_JOB="gpt-train2").output
    job.scenario["rates"] = [0.01, 0.02]
    job.run(BAFT_RESUME_JOB="gpt-train2").check()
    assert job.steps[0] == []
    assert_resumed(job.steps[1])


@full
@pytest.mark.parametrize("name", FRAMEWORKS)
@pytest.mark.parametrize("explicit", ["", "gpt"])
def test_training_continues_after_its_own_sigterm_handler(script: Any, name: str, explicit: str) -> None:
    job = script(name, handler=True)
    expected = job.reference()
    job.scenario["explicit"] = explicit
    job.run(TERM_AT="0:3", BAFT_RESTART_COUNT="0").check()
    job.run(TERM_AT="0:6", BAFT_RESTART_COUNT="1", BAFT_RESUME_JOB="gpt").check()
    assert job.steps == [[4, 5, 6]]
    job.new_command()
    job.run(BAFT_RESTART_COUNT="0").check()
    assert (job.steps, job.weights) == ([ALL_STEPS[6:]], expected)


@pytest.mark.full
def test_next_stage_does_not_start_after_sigterm(script: Any) -> None:
    job = script("transformers", handler=True, stages=2, chained=True)
    assert job.run(TERM_AT="0:3", BAFT_RESTART_COUNT="0").codes == [143]
    job.run(BAFT_RESTART_COUNT="1").check()
    assert (job.steps, job.weights) == ([ALL_STEPS[3:], ALL_STEPS], job.reference())


def launcher_command(launcher: str) -> list[str]:
    port = str(free_port())
    tools = Path(sys.executable).parent
    return {
        "python": [sys.executable],
        "torchrun": [f"{tools}/torchrun", "--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={port}"],
        "accelerate": [f"{tools}/accelerate", "launch", "--cpu"],
        "msrun": [
            f"{tools}/msrun", "--worker_num=2", "--local_worker_num=2", "--master_addr=127.0.0.1",
            f"--master_port={port}", "--join=True", "--cluster_time_out=120",
        ],
    }[launcher]  # fmt: skip


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "launcher", "scenario"),
    [
        ("transformers", "python", {}),
        pytest.param("transformers", "torchrun", {"world": 2}, marks=full),
        pytest.param("transformers", "accelerate", {}, marks=full),
        pytest.param("lightning", "python", {"world": 2, "strategy": "ddp"}, marks=full),
        pytest.param(
            "lightning", "python", {"world": 2, "strategy": "ddp_spawn", "package": "pytorch_lightning"}, marks=full
        ),
        pytest.param("mindspore", "python", {}, marks=full),
        pytest.param("mindspore", "msrun", {"world": 2}, marks=full),
    ],
    ids=str,
)
def test_baftd_run(run_dirs: RunDirs, name: str, launcher: str, scenario: dict[str, Any]) -> None:
    env = run_dirs.environ(durable_dir=str(run_dirs.durable)) | {"GLOO_SOCKET_IFNAME": "lo"}
    env["SCENARIO"] = json.dumps({"stages": 2, "folds": True, **scenario})
    env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"  # msrun starts `python` from PATH

    def run(directory: str, prefix: list[str], kill_at: str) -> str:
        (run_dirs.base / directory).mkdir()
        command = [*prefix, *launcher_command(launcher), str(SCRIPTS / f"{name}_script.py")]
        # Lightning's rank 0 does not wait for the other ranks, but the pipe stays open until they have ended.
        ended = subprocess.run(
            command,
            cwd=run_dirs.base / directory,
            env=env | {"KILL_AT": kill_at},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=800,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout[-8000:]
        return ended.stdout

    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)).start(timeout=180):
        baftd_run = [sys.executable, "-m", "baftd.cli.main", "run", "--auto-attach", "--job=gpt", "--max-restarts=1"]
        output = run("work", [*baftd_run, "--"], "1:9")
    run("reference", [], "")
    assert results(run_dirs.base / "work", "weights") == results(run_dirs.base / "reference", "weights")
    first, second = results(run_dirs.base / "work", "steps")
    assert first == []
    assert_resumed(second)
    assert "checkpointed jobs gpt, gpt-train2" in output
