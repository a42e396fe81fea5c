"""Kill and resume `mindformers.Trainer`, with the callback enabled from YAML. An epoch has 6 steps, and a run 18.

Every test runs on each release in `RELEASES`: the first in the slow group, and the others under `--full`.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs
from scripts.harness.frameworks import framework_directory
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.rollback import ABANDONED, roll_back

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.mindformers_job"
GRAPH, PYNATIVE = 0, 1
"""Values of `context.mode`. PYNATIVE is the same trainer without graph compilation, which saves time."""
RESUME_TRAINING = {"load_checkpoint": "output/checkpoint", "resume_training": True}
RESUME_LAST = {"resume_from_checkpoint": True, "resume_training": True}
RESUME_DIRECTORY = {"resume_from_checkpoint": "output/checkpoint", "resume_training": True}
"""Arguments of `Trainer.train`. From 1.9 on, MindFormers refuses to resume from the file that `True` selects."""
ITERATIONS = {"use_legacy_format": False, "load_ckpt_format": "safetensors"}
HEALTH_MONITOR = ITERATIONS | {"monitor_config": {"health_checkpoint": {"embedding_local_norm_threshold": 1.0}}}
LEGACY_HEALTH_MONITOR = {"use_checkpoint_health_monitor": True}
RELEASES = {
    "2.0.0": ("2.10.0", ["mindformers-2.0"]),
    "1.8.0": ("2.7.2", ["mindformers-1.8", "mindspore-2.7"]),
    "1.9.0": ("2.9.0", ["mindformers-1.9", "mindspore-2.9"]),
    "2.1.0": ("2.10.0", []),  # it requires MindSpore 2.11, which is not on PyPI
}
"""For each MindFormers release, the MindSpore version and the directories that go before `mindformers` on the path."""
INSTALLED = {one.name: one.version for one in distributions(path=[str(framework_directory("mindformers"))])}
if "mindspore" in INSTALLED:  # scripts/test.sh --latest installs one release, with the MindSpore that it requires
    RELEASES = {INSTALLED["mindformers"]: (INSTALLED["mindspore"], [])}


class Launcher:
    """Runs the program with the documented REGISTER_PATH."""

    def __init__(self, jobs: Jobs, register_path: str) -> None:
        self.jobs, self.register_path = jobs, register_path

    def run(self, env: dict[str, str] | None = None, **options: Any) -> Run:
        return self.jobs.run(env={"REGISTER_PATH": self.register_path, **(env or {})}, **{"job": "tiny", **options})

    def finish(self, **options: Any) -> Any:
        run = self.run(**options).check()
        return {**run.reports[0], "output": run.output}

    def kill(self, **options: Any) -> Any:
        run = self.run(**options).check_killed()
        return {**run.reports[0], "output": run.output}

    def import_job(self, directory: Path, *arguments: str) -> None:
        self.baftd("import", str(directory), *arguments)

    def baftd(self, *arguments: str) -> str:
        command = [sys.executable, "-m", "baftd.cli.main", *arguments, "--job", "tiny"]
        env = self.jobs.dirs.environ()
        result = subprocess.run(command, env=env, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr

    def refuse(self, reason: str, **options: Any) -> None:
        run = self.run(**options)
        assert run.codes == [1], run.output[-4000:]
        assert not (run.reports[0] or {}).get("steps")
        assert reason in run.output.rpartition("UsageError: ")[2], run.output[-4000:]


@pytest.fixture(
    scope="module",
    params=[pytest.param(one, marks=[pytest.mark.full] if index else []) for index, one in enumerate(RELEASES)],
)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def zygote(release: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zygote]:
    path = [framework_path(name) for name in (*RELEASES[release][1], "mindformers")]
    stand_ins = ["scripts.harness.mindformers_deepseek4"] if release == "2.0.0" else []
    with pytest.MonkeyPatch.context() as patch:
        # Importing MindFormers creates log files, by default in the working directory.
        patch.setenv("LOCAL_DEFAULT_PATH", str(tmp_path_factory.mktemp("mindformers")))
        running = Zygote(*stand_ins, PROGRAM, path=path)
    with running:
        yield running


@pytest.fixture(scope="module")
def register_path() -> str:
    command = [sys.executable, "-m", "baft_mindspore.integrations.mindformers"]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.strip()


@pytest.fixture
def launcher(zygote: Zygote, daemon: Daemon, register_path: str) -> Launcher:
    return Launcher(Jobs(zygote, PROGRAM, daemon.dirs), register_path)


@pytest.fixture(scope="module")
def reference_dirs(release: str) -> Iterator[RunDirs]:
    dirs = RunDirs()
    yield dirs
    assert not dirs.close()


@pytest.fixture(scope="module")
def reference(release: str, zygote: Zygote, reference_dirs: RunDirs) -> Any:
    """Return the report of an uninterrupted run without baftd."""
    result = Jobs(zygote, PROGRAM, reference_dirs).run().check().reports[0]
    assert result["versions"] == [release, RELEASES[release][0]]
    assert result["logged"] == list(range(1, 19))
    assert samples(result)[:24] != samples(result)[24:48], "each epoch must have its own order"
    assert any(step["overflow"] for step in result["steps"][1:])
    return result


def sink(size: int) -> dict[str, Any]:
    return {"runner_config.sink_mode": True, "runner_config.sink_size": size}


def samples(*results: Any) -> list[int]:
    return [sample for result in results for step in result["steps"] for sample in step["samples"]]


def joined(name: str, *results: Any) -> list[Any]:
    return [item for result in results for item in result[name]]


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def damage(daemon: Daemon, step: int) -> None:
    """Lose the node's memory, and corrupt the durable checkpoint of `step`."""
    daemon.kill()
    shutil.rmtree(daemon.dirs.shm)
    daemon.dirs.shm.mkdir(mode=0o700)
    (shard,) = daemon.dirs.durable.glob(f"tiny/step-{step}.*/*.safetensors")
    content = shard.read_bytes()
    middle = len(content) // 2
    shard.write_bytes(content[:middle] + bytes(byte ^ 0xFF for byte in content[middle:]))
    daemon.start()


def test_resumes_mid_epoch_and_at_an_epoch_end(release: str, launcher: Launcher, reference: Any) -> None:
    runs = [launcher.kill(kill=9), launcher.kill(kill=12, set=RESUME_TRAINING), launcher.finish()]
    assert runs[1]["own_loads"] == 0
    assert "hyperparameters_overridden" not in runs[1]["output"] + runs[2]["output"]
    assert [run["resumed"] for run in runs] == [0, 9, 12]
    assert runs[-1]["weights"] == reference["weights"]
    for name in ("steps", "logged", "saved", "model_checkpoints"):
        assert joined(name, *runs) == reference[name], name
    assert runs[0]["output"].count("untested_versions") == (release == "2.1.0")
    assert reference["saved"] == [4, 8, 12, 16]
    assert reference["model_checkpoints"] == [5, 10, 15]


@pytest.mark.full
def test_resumes_a_further_model(launcher: Launcher) -> None:
    options: dict[str, Any] = {"mode": PYNATIVE, "average": True, "set": {"runner_config.epochs": 1}}
    expected = launcher.jobs.run(**options).check().reports[0]["weights"]
    launcher.kill(kill=3, from_python=True, **options)
    resumed = launcher.finish(from_python=True, **options)
    assert (resumed["resumed"], resumed["weights"]) == (3, expected)
    assert "state_not_saved" not in resumed["output"]


@pytest.mark.full
def test_additions_to_its_own_checkpoints_are_named_before_the_first_step(launcher: Launcher) -> None:
    output = launcher.kill(kill_before_boundary=1, mode=PYNATIVE, additions=True)["output"]
    assert "TaggingCheckpoint overrides _save_ckpt()" in output
    assert "the saved_network of TaggingCheckpoint (Dense)" in output
    assert "does not save best_loss from the append_info" in output
    assert output.count("state_not_saved") == 3


@pytest.mark.full
def test_resumes_with_swapped_optimizer_state(launcher: Launcher, reference: Any) -> None:
    options = {"set": {"optimizer.swap": True}}
    launcher.kill(kill=9, **options)
    resumed = launcher.finish(**options)
    assert (resumed["resumed"], resumed["weights"]) == (9, reference["weights"])


@pytest.mark.full
def test_resumes_with_the_default_interval_and_extends_a_finished_job(launcher: Launcher, reference: Any) -> None:
    # REGISTER_PATH belongs to the user's model here, so the YAML file names the directory.
    options: dict[str, Any] = {
        "env": {"BAFTD_INTERVAL": "auto", "REGISTER_PATH": str(launcher.jobs.dirs.base)},
        "auto_register": f"{launcher.register_path}--baft.BaftCheckpoint",
    }
    launcher.kill(commit=9, kill=11, **options)
    second = launcher.kill(commit=17, kill_in_final_save=True, set=RESUME_TRAINING, **options)
    assert 9 <= second["resumed"] <= 11
    assert "load_checkpoint_superseded" in second["output"]
    assert second["steps"] == reference["steps"][second["resumed"] :]
    assert second["logged"] == reference["logged"][second["resumed"] :]
    assert second["saved"] == [12, 16]

    third = launcher.finish(**options)
    assert (third["resumed"], third["weights"]) == (17, reference["weights"])
    assert list(launcher.jobs.dirs.base.glob("output/checkpoint/rank_0/*-3_6.ckpt"))

    for overrides in ({}, RESUME_TRAINING):
        assert launcher.finish(set=overrides, **options)["steps"] == []
    extended = launcher.finish(set={"runner_config.epochs": 4}, mode=PYNATIVE, **options)
    assert extended["logged"] == list(range(19, 25))


@pytest.mark.full
def test_a_newer_mindformers_checkpoint_wins(launcher: Launcher, reference: Any) -> None:
    options: dict[str, Any] = {"mode": PYNATIVE, "log_every": 2}
    first = launcher.kill(commit=6, kill_before_boundary=8, **options)
    failed = launcher.run(fail=11, set=RESUME_TRAINING, **options)
    assert failed.codes == [1]
    assert "injected failure" in failed.output
    assert "load_checkpoint_newer" in failed.output
    second, third = failed.reports[0], launcher.finish(set=RESUME_TRAINING, **options)
    assert (second["resumed"], third["resumed"]) == (8, 11)
    assert samples(first, second, third) == samples(reference)
    assert joined("logged", first, second, third) == list(range(2, 19, 2))
    assert joined("saved", first, second, third) == reference["saved"]
    assert second["steps"][0]["loss"] == pytest.approx(reference["steps"][8]["loss"], rel=1e-5)


@pytest.fixture
def health_monitor(release: str) -> dict[str, Any]:
    """Return the settings of the newest health monitor that the release has."""
    return LEGACY_HEALTH_MONITOR if release == "1.8.0" else HEALTH_MONITOR


def skip_missing_monitor(settings: dict[str, Any], health_monitor: dict[str, Any]) -> None:
    if settings == HEALTH_MONITOR != health_monitor:
        pytest.skip("MindFormers 1.8 has only the legacy health monitor")


@pytest.mark.full
@pytest.mark.parametrize("monitor", [HEALTH_MONITOR, LEGACY_HEALTH_MONITOR], ids=["new", "legacy"])
def test_a_restart_goes_back_to_the_last_healthy_step(
    launcher: Launcher, reference: Any, health_monitor: Any, monitor: Any
) -> None:
    skip_missing_monitor(monitor, health_monitor)
    options: dict[str, Any] = {"abnormal": [8], "set": monitor | RESUME_TRAINING}
    launcher.kill(kill=6, abnormal=[8], set=monitor)
    marked = launcher.kill(kill=10, **options)
    assert (marked["resumed"], marked["output"].count("step_unhealthy")) == (6, 1)
    assert "unsaved_state" not in marked["output"]
    recovered = launcher.kill(kill=13, **options)
    assert (recovered["resumed"], recovered["steps"]) == (4, reference["steps"][4:13])
    last = launcher.finish(**options | {"abnormal": [16, 18]})
    assert (last["resumed"], last["weights"]) == (13, reference["weights"])


@pytest.mark.full
def test_the_healthy_file_wins_if_all_other_steps_are_marked(launcher: Launcher, health_monitor: Any) -> None:
    skip_missing_monitor(HEALTH_MONITOR, health_monitor)  # The legacy monitor loads a marked file too.
    options: dict[str, Any] = {"abnormal": [8]}
    launcher.kill(job="earlier", kill=5, set=HEALTH_MONITOR, **options)
    launcher.kill(kill=10, set=HEALTH_MONITOR | RESUME_TRAINING, **options)
    launcher.refuse("must go back to step 4", set=HEALTH_MONITOR, **options)
    assert launcher.kill(kill=5, set=HEALTH_MONITOR | RESUME_TRAINING, **options)["resumed"] == 4


@pytest.mark.full
def test_verdicts_count_from_the_file_that_a_job_began_with(launcher: Launcher, health_monitor: Any) -> None:
    # After an overflow in step 9, the spare slot would hold step 7.
    settings = health_monitor | {"runner_wrapper.scale_sense": 1024}
    launcher.kill(job="earlier", kill=5, abnormal=[], set=settings)
    launcher.kill(commit=8, kill=14, abnormal=[12], set=settings | RESUME_TRAINING)
    assert launcher.kill(kill=8, abnormal=[], set=settings)["resumed"] == 8


def cut_short(pattern: str) -> Callable[[Path], None]:
    def cut(directory: Path) -> None:
        (path,) = directory.glob(pattern)
        path.write_bytes(path.read_bytes()[:-20])

    return cut


def remove(pattern: str) -> Callable[[Path], None]:
    def unlink(directory: Path) -> None:
        for path in list(directory.glob(pattern)):
            path.unlink()

    return unlink


def interrupt_save(directory: Path) -> None:
    remove("*8/*.safetensors")(directory)
    (directory / "latest_checkpointed_iteration.txt").write_text("4")


DAMAGED_FILES = {
    "file_cut_short": ({}, cut_short("rank_0/*-2_2.ckpt")),
    "no_files": ({}, remove("rank_0/*.ckpt")),
    "no_directory": ({"load_checkpoint": "elsewhere"}, remove("rank_0/*")),
    "no_tracker": (ITERATIONS, remove("latest*")),
    "counters_cut_short": (ITERATIONS, cut_short("*8/common.json")),
    "tensors_cut_short": (ITERATIONS, cut_short("*8/*-opt-*")),
    "healthy_without_tensors": (HEALTH_MONITOR, interrupt_save),
    "nothing_healthy": (HEALTH_MONITOR, remove("*/common.json")),
}


@pytest.mark.full
@pytest.mark.parametrize("name", DAMAGED_FILES)
def test_a_newer_checkpoint_that_cannot_be_loaded_is_left_alone(
    launcher: Launcher, reference: Any, health_monitor: Any, name: str
) -> None:
    settings, spoil = DAMAGED_FILES[name]
    skip_missing_monitor(settings, health_monitor)
    launcher.kill(kill=7, abnormal=[], set=settings | {"load_checkpoint": ""})
    launcher.kill(job="files", kill=9, abnormal=[], set=settings | {"load_checkpoint": ""})
    directory = launcher.jobs.dirs.base / "output/checkpoint"
    spoil(directory)
    files = contents(directory)
    options: dict[str, Any] = {"abnormal": [], "set": RESUME_TRAINING | settings}
    launcher.refuse("job new has no complete checkpoint", job="new", **options)
    assert "load_checkpoint_unusable" in launcher.kill(kill=7, **options)["output"]
    assert contents(directory) == files
    resumed = launcher.finish(**options)
    assert (resumed["steps"], resumed["weights"]) == (reference["steps"][7:], reference["weights"])


def remove_directory(name: str) -> Callable[[Path], None]:
    return lambda directory: shutil.rmtree(directory / name)


def keep(directory: Path) -> None:
    """Leave the files intact."""


def calling(method: str = "train", **arguments: Any) -> dict[str, Any]:
    return {"method": method, "arguments": arguments}


SAFETENSORS = {"format": "safetensors"}
UNUSABLE_ARGUMENTS = {
    "last_without_directory": (calling(**RESUME_LAST), remove_directory("rank_0")),
    "last_without_files": (calling(**RESUME_LAST) | {"from_python": True}, remove("rank_0/*")),
    "last_cut_short": (calling("finetune", **RESUME_LAST), cut_short("rank_0/*.ckpt")),
    "named_without_directory": (calling(resume_from_checkpoint=True, resume_training="a"), remove_directory("rank_0")),
    "path_missing": (calling(resume_from_checkpoint="elsewhere", resume_training=True), keep),
    "weights_without_directory": (calling(resume_from_checkpoint="output/checkpoint"), remove_directory("rank_0")),
    "weights_cut_short": (
        calling(resume_from_checkpoint="output/checkpoint/rank_0") | SAFETENSORS,
        cut_short("rank_0/*.safetensors"),
    ),
    "layout_needs_several_ranks": (calling(**RESUME_DIRECTORY) | SAFETENSORS, keep),
}


@pytest.mark.full
@pytest.mark.parametrize("name", UNUSABLE_ARGUMENTS)
def test_the_arguments_of_train_select_an_unusable_checkpoint(launcher: Launcher, reference: Any, name: str) -> None:
    options, spoil = UNUSABLE_ARGUMENTS[name]
    launcher.kill(commit=3, kill_before_boundary=4, format=options.get("format", "ckpt"))
    spoil(launcher.jobs.dirs.base / "output/checkpoint")
    resumed = launcher.kill(kill=5, **options)
    assert "load_checkpoint_unusable" in resumed["output"]
    assert resumed["steps"] == reference["steps"][3:5]


@pytest.mark.full
def test_a_file_from_the_arguments_wins_only_if_it_is_newer_and_resumed(launcher: Launcher) -> None:
    launcher.refuse("job tiny has no complete checkpoint", **calling(**RESUME_LAST))
    (launcher.jobs.dirs.base / "output/checkpoint/rank_0").mkdir(parents=True, exist_ok=True)  # 1.8 creates it
    weights_only = calling(resume_from_checkpoint=True)
    assert launcher.kill(commit=3, kill_before_boundary=4, **weights_only)["resumed"] == 0
    runs = [
        launcher.kill(kill=3, **weights_only),
        launcher.kill(kill=6, **calling(**RESUME_DIRECTORY)),
        launcher.kill(kill=6, **calling(**RESUME_LAST)),
    ]
    assert [(run["resumed"], run["own_loads"] > 0) for run in runs] == [(3, False), (4, True), (6, False)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("step", "settings", "change"),
    [
        pytest.param(8, {}, {}, id="mid_epoch"),
        pytest.param(12, {}, {}, id="epoch_end"),
        pytest.param(8, sink(2), {}, id="sink"),
        pytest.param(8, {}, {"runner_config.batch_size": 4}, id="batch_size"),
    ],
)
def test_mindformers_resumes_from_an_export(launcher: Launcher, step: int, settings: Any, change: Any) -> None:
    """The job begins from a file, so that its positions have an offset. The reference is MindFormers' own file."""
    launcher.kill(job="earlier", kill=4, set=settings)
    launcher.kill(kill=step, set=settings | RESUME_TRAINING)
    launcher.baftd("export", "--to", str(launcher.jobs.dirs.base / "export"), "--format", "mindspore")
    own, exported = (
        launcher.jobs.run(set=settings | change | RESUME_TRAINING | {"load_checkpoint": path, "output_dir": "other"})
        .check()
        .reports[0]
        for path in ("output/checkpoint", "export")
    )
    assert own["steps"]
    for name in ("steps", "logged", "weights"):
        assert exported[name] == own[name], name


@pytest.mark.full
def test_an_export_names_the_data_position_after_a_skip(launcher: Launcher, reference: Any) -> None:
    launcher.kill(job="earlier", kill=4)
    launcher.kill(kill=6, set=RESUME_TRAINING | {"data_skip_steps": 7})
    output = launcher.baftd("export", "--to", str(launcher.jobs.dirs.base / "export"), "--format", "mindspore")
    assert "set data_skip_steps: 9." in " ".join(output.split())
    settings = RESUME_TRAINING | {"load_checkpoint": "export", "data_skip_steps": 9}
    resumed = launcher.jobs.run(set=settings, stop=2).check().reports[0]
    assert samples(resumed) == samples(reference)[9 * 4 : 11 * 4]


@pytest.mark.full
def test_a_rollback_holds_against_the_files_of_a_finished_run(
    launcher: Launcher, daemon: Daemon, reference: Any
) -> None:
    launcher.kill(commit=5, kill=5)
    launcher.finish(job="files", mode=PYNATIVE)
    roll_back(daemon, "tiny", 5)
    resumed = launcher.finish(set=RESUME_TRAINING)
    assert ABANDONED in resumed["output"]
    assert resumed["own_loads"] == 0
    assert resumed["steps"] == reference["steps"][5:]
    assert resumed["logged"] == reference["logged"][5:]
    assert resumed["weights"] == reference["weights"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("overrides", "first_batch", "mode"),
    [
        pytest.param({"data_skip_steps": 3}, 3, PYNATIVE, id="data_skip_steps"),
        pytest.param({"ignore_data_skip": True}, 0, PYNATIVE, id="ignore_data_skip", marks=pytest.mark.full),
        pytest.param(sink(4), 8, GRAPH, id="sink"),
    ],
)
def test_a_job_that_starts_from_a_mindformers_checkpoint(
    launcher: Launcher, reference: Any, reference_dirs: RunDirs, overrides: dict[str, Any], first_batch: int, mode: int
) -> None:
    directory = reference_dirs.base / "output/checkpoint"
    step_8 = {"load_checkpoint": str(directory), "resume_training": "CKP_rank_0-2_2.ckpt"}
    options: dict[str, Any] = {"set": step_8 | overrides, "mode": mode}
    expected = launcher.jobs.run(**options).check().reports[0]
    assert samples(expected)[:4] == reference["steps"][first_batch]["samples"]
    runs = [launcher.kill(kill=12 if mode == GRAPH else 13, **options), launcher.finish(**options)]
    assert [run["resumed"] for run in runs] == [8, 12 if mode == GRAPH else 13]
    assert runs[-1]["weights"] == expected["weights"]
    for name in ("steps", "logged", "saved", "model_checkpoints"):
        assert joined(name, *runs) == expected[name], name


@pytest.mark.full
@pytest.mark.parametrize(
    ("saving", "loading"),
    [
        pytest.param({}, {"load_checkpoint": "output/checkpoint/rank_0"}, id="weights"),
        pytest.param({"use_legacy_format": False}, RESUME_TRAINING, id="iterations"),
    ],
)
def test_a_restart_loads_no_older_safetensors(
    release: str, launcher: Launcher, reference: Any, saving: dict[str, Any], loading: dict[str, Any]
) -> None:
    launcher.kill(kill=9, format="safetensors", set=saving)
    resumed = launcher.finish(format="safetensors", set=saving | loading)
    assert "which was not loaded" in resumed["output"]
    assert resumed["own_loads"] == 0
    assert (resumed["steps"], resumed["weights"]) == (reference["steps"][9:], reference["weights"])
    needs_name_mapping = "use_legacy_format" in saving and release.startswith("1.")  # which the tiny model lacks
    if not needs_name_mapping:
        assert launcher.finish(job="new", format="safetensors", set=saving | loading)["own_loads"] > 0


@pytest.mark.full
@pytest.mark.parametrize("intact_step", [9, 7], ids=["newer", "older"])
def test_the_step_before_a_damaged_one_decides_which_checkpoint_is_read(
    launcher: Launcher, daemon: Daemon, reference: Any, intact_step: int
) -> None:
    launcher.kill(durable=[intact_step, 10], kill=10)
    damage(daemon, 10)
    own_file_wins = intact_step < 8
    expected = reference
    if own_file_wins:  # it lacks the loss scaler's counters
        expected = launcher.jobs.run(set=RESUME_TRAINING | {"output_dir": "other"}).check().reports[0]
    resumed = launcher.finish(set=RESUME_TRAINING)
    assert "passed_over" in resumed["output"]
    assert (resumed["resumed"], resumed["own_loads"] > 0) == (max(intact_step, 8), own_file_wins)
    assert resumed["steps"] == expected["steps"][resumed["resumed"] - 18 :]
    assert resumed["weights"] == expected["weights"]


@pytest.mark.full
def test_an_import_does_not_replace_the_load(launcher: Launcher, reference: Any, reference_dirs: RunDirs) -> None:
    launcher.import_job(reference_dirs.base / "output", "--name", "*-2_2.ckpt")
    run = launcher.finish(set={"load_checkpoint": str(reference_dirs.base / "output/checkpoint")})
    assert run["own_loads"] > 0
    assert run["weights"] == reference["weights"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "skip", "position"),
    [
        pytest.param({}, 11, 11, id="host"),
        pytest.param({}, 13, 13, id="next_epoch"),
        pytest.param(sink(2), 13, 12, id="sink"),
    ],
)
def test_data_skip_steps_applies_once_after_a_rollback(
    launcher: Launcher, daemon: Daemon, reference: Any, settings: dict[str, Any], skip: int, position: int
) -> None:
    settings = settings | {"runner_wrapper.scale_sense": 1024}  # a .ckpt resume would reset a scaler's counters
    launcher.kill(durable=[8], kill=14, set=settings)
    skipping = settings | RESUME_TRAINING | {"data_skip_steps": skip}
    own_file = f"CKP_rank_0-{4 if 'runner_config.sink_mode' in settings else 2}_2.ckpt"
    own_resume = skipping | {"resume_training": own_file, "output_dir": "other"}
    expected = launcher.jobs.run(set=own_resume, stop=18 - position).check().reports[0]

    roll_back(daemon, "tiny", 8)
    runs = [launcher.kill(kill=10, set=skipping), launcher.finish(set=skipping)]
    assert f"step 9 trains batch {position + 1} " in runs[0]["output"]
    assert "data_skipped" not in runs[1]["output"]
    assert samples(*runs) == samples(reference)[position * 4 :]
    assert (joined("steps", *runs), runs[1]["weights"]) == (expected["steps"], expected["weights"])
    assert joined("saved", *runs) == expected["saved"]


@pytest.mark.full
def test_a_skip_does_not_grow_when_the_step_of_its_rollback_is_lost(
    launcher: Launcher, daemon: Daemon, reference: Any
) -> None:
    launcher.kill(durable=[3, 5], kill=7)
    roll_back(daemon, "tiny", 5)
    damage(daemon, 5)
    launcher.refuse("would apply at step 3, because step 5", set={"data_skip_steps": 7})
    roll_back(daemon, "tiny", 3)
    assert samples(launcher.finish(set={"data_skip_steps": 7})) == samples(reference)[7 * 4 :]


@pytest.mark.full
def test_an_edited_loss_scale_needs_keep(launcher: Launcher, reference: Any) -> None:
    edited = {"runner_wrapper.scale_sense.loss_scale_value": 16}
    launcher.kill(kill=2)
    overridden = launcher.kill(kill=3, set=edited)
    assert "not 16.0 from the script" in overridden["output"]
    assert overridden["steps"] == reference["steps"][2:3]
    assert launcher.kill(kill=4, set=edited, keep="loss_scale")["steps"][0]["scale"] == 16


@pytest.mark.full
def test_sink_mode(launcher: Launcher, reference: Any) -> None:
    first = launcher.kill(kill=10, set=sink(2))
    launcher.refuse("cannot resume at step 10 with sink_size 3", set=sink(3))
    second = launcher.finish(set=sink(1), build=True)
    assert second["resumed"] == 10
    assert samples(first, second) == samples(reference)
    assert joined("logged", first, second) == [2, 4, 6, 8, *range(10, 19)]
    assert joined("saved", first, second) == reference["saved"]
    assert second["weights"] == reference["weights"]


@pytest.mark.full
def test_resumes_from_an_imported_legacy_checkpoint(
    launcher: Launcher, reference: Any, reference_dirs: RunDirs
) -> None:
    launcher.import_job(reference_dirs.base / "output", "--name", "*-2_2.ckpt")
    run = launcher.finish()
    assert run["resumed"] == 8
    assert run["steps"] == reference["steps"][8:]
    assert (run["logged"], run["saved"]) == (reference["logged"][8:], [12, 16])
    assert run["weights"] == reference["weights"]


@pytest.mark.full
def test_resumes_from_an_imported_iteration_checkpoint_in_sink_mode(launcher: Launcher, reference: Any) -> None:
    overrides = {"use_legacy_format": False, **sink(2)}
    launcher.kill(job="earlier", kill=10, set=overrides)
    launcher.import_job(launcher.jobs.dirs.base / "output")
    runs = [launcher.kill(kill=14, set=overrides), launcher.finish(set=overrides)]
    assert [run["resumed"] for run in runs] == [8, 14]
    assert samples(*runs) == samples(reference)[8 * 4 :]
    assert (joined("logged", *runs), joined("saved", *runs)) == ([10, 12, 14, 16, 18], [12, 16])


@pytest.mark.full
@pytest.mark.parametrize("settings", [{}, sink(2)], ids=["host", "sink"])
def test_shuffled_files_and_a_stop_by_any_callback(launcher: Launcher, settings: dict[str, Any]) -> None:
    options: dict[str, Any] = {"text_files": True, "set": settings}
    expected = samples(launcher.finish(job="reference", **options))
    runs = [launcher.kill(kill=8, **options), launcher.finish(stop=14, **options)]
    assert launcher.finish(env={"BAFT_RESTART_COUNT": "1"}, **options)["steps"] == []
    assert samples(*runs, launcher.finish(**options)) == expected


@pytest.mark.full
def test_a_stopped_job_stays_stopped_and_refuses_changes_to_its_data(launcher: Launcher) -> None:
    options: dict[str, Any] = {"mode": PYNATIVE, "callbacks": [{"type": "TrainCallBack", "stop_step": 3}]}
    assert launcher.finish(from_python=True, **options)["logged"] == [1, 2, 3]
    assert launcher.finish(**options)["logged"] == []
    launcher.refuse("'data_skip_steps: 18' is outside the 18 batches", set={"data_skip_steps": 18})
    launcher.refuse("global batch size changed from 4 to 8", set={"runner_config.batch_size": 4})


@pytest.mark.full
@pytest.mark.parametrize(
    ("reason", "options"),
    [
        ("MS_ENABLE_TFT enables TRE:2", {"env": {"MS_ENABLE_TFT": "{TRE:2}"}}),
        ("streaming: True", {"streaming": True}),
        ("expert relocation", {"relocate_experts": True}),
        ("not the PyNative trainer", {"pynative_trainer": True}),
    ],
    ids=["in_process_recovery", "streaming", "expert_relocation", "pynative_trainer"],
)
def test_refuses_before_the_first_step(release: str, launcher: Launcher, reason: str, options: dict[str, Any]) -> None:
    if release == "1.8.0" and options.keys() & {"relocate_experts", "pynative_trainer"}:
        pytest.skip("MindFormers 1.8 lacks this feature")
    launcher.refuse(reason, **options)
