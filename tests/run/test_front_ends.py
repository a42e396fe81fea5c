"""With every front end, the timeouts end a hang, and let evaluations and the framework's own saves take any time."""

from __future__ import annotations

import itertools
import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Sequence

import pytest

from baftd.run.limits import Limits
from baftd.run.liveness import AskProgress, Hung, LivenessMonitor
from baftd.supervision.model.incident import History
from baftd.supervision.rank_state import Phase, RankState
from scripts.harness.daemon import ROOT, Daemon, wait_until
from tests.support.framework_jobs import framework_path
from tests.support.programs.progress_job import HANG_TIMEOUT, STEPS
from tests.support.supervised import SupervisedRun

pytestmark = pytest.mark.timeout(600)

WITHOUT_OWN_SAVES = ("arrays", "torch", "jax", "dcp")
FRONT_ENDS = (
    *WITHOUT_OWN_SAVES, "torchtitan", "transformers", "lightning", "accelerate", "deepspeed", "megatron", "mindspore",
    "mindspore_model", "mindformers",
)  # fmt: skip
INSTALLED_APART = ("jax", "torchtitan", "deepspeed", "megatron", "mindformers")
IN_CI = ("arrays", "dcp", "mindspore_model")
LEARNED = Limits(unattended=True, history=History(slowest_start=10))
PROGRAM = (sys.executable, "-m", "tests.support.programs.progress_job")

Point = tuple[str, Sequence[RankState], bool]


def environment(name: str) -> dict[str, str]:
    path = [ROOT, framework_path(name)] if name in INSTALLED_APART else [ROOT]
    return {
        "PYTHONPATH": os.pathsep.join(map(str, path)),
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "LOCAL_DEFAULT_PATH": "output",
    }


def record(name: str, daemon: Daemon) -> list[Point]:
    env = {**daemon.dirs.environ(), **environment(name)}
    subprocess.run([*PROGRAM, name, "record"], env=env, cwd=daemon.dirs.base, timeout=400, check=True)
    return list(pickle.loads((daemon.dirs.base / "points.pickle").read_bytes()))


def verdict(points: Sequence[Point], limits: Limits) -> object:
    """Spend a virtual second at each point and ten minutes at the last. Return what ends the attempt, if anything."""
    monitor = LivenessMonitor(limits, 1.0)
    for now, (_, ranks, has_early_pause) in enumerate(itertools.chain(points, points[-1:] * 600)):
        monitor.has_early_pause = has_early_pause
        if isinstance(result := monitor.observe(now, ranks), AskProgress):
            monitor.on_progress(False)
        elif result is not None:
            return result
    return None


@pytest.mark.sample("arrays")
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.full) for name in FRONT_ENDS]
)
def test_the_timeouts_apply_to_steps_and_to_no_other_work(name: str, daemon: Daemon) -> None:
    points = record(name, daemon)
    kinds = [kind for kind, _, _ in points]
    assert (kinds.count("step"), "evaluate" in kinds, "save" in kinds) == (STEPS, True, name not in WITHOUT_OWN_SAVES)
    assert {rank.reports_saves for _, ranks, _ in points for rank in ranks} == {name == "dcp"}
    for end, kind in enumerate(kinds, 1):
        verdicts = [verdict(points[:end], limits) for limits in (Limits(60, 3600), Limits(None, 60), LEARNED)]
        if kind != "step":
            assert verdicts == [None] * 3, points[end - 1]
            continue
        step = kinds[:end].count("step")
        # DCP saves after every second step, and is not timed before its second save.
        expected = [step > 4, False] if name == "dcp" else [step > 1, step == 1]
        assert [isinstance(one, Hung) for one in verdicts] == [*expected, any(expected)], step


@pytest.mark.full
@pytest.mark.parametrize("name", ["torch", pytest.param("mindspore", marks=pytest.mark.full)])
def test_replaying_data_is_a_pause(name: str, daemon: Daemon) -> None:
    points = record(f"{name}_replay", daemon)
    phases = [(kind, rank.phase) for kind, ranks, _ in points for rank in ranks if rank.resumed_step]
    assert set(phases) == {("replay", Phase.WAITING), ("step", Phase.TRAINING)}


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "mode"), [*((name, "hang") for name in FRONT_ENDS), ("dcp", "slow"), ("torchtitan", "slow")]
)
def test_baftd_run_ends_a_hang_but_not_a_long_evaluation(
    name: str, mode: str, launch: Callable[..., SupervisedRun]
) -> None:
    flags = (f"--hang-timeout={HANG_TIMEOUT}s", "--start-timeout=300s", "--max-restarts=0")
    run = launch([*PROGRAM, name, mode], *flags, env=environment(name))
    wait_until(lambda: run.process.poll() is not None, lambda: f"the exit: {run.output}", timeout=400)
    assert "evaluated\n" in run.output, run.output
    expected = (124, True) if mode == "hang" else (0, False)
    assert (run.process.returncode, "hanging\n" in run.output) == expected, run.output


@pytest.mark.full
@pytest.mark.parametrize("name", ["dcp", "torchtitan"])
def test_cancel_does_not_wait_for_a_script_that_chooses_its_saves(
    name: str, launch: Callable[..., SupervisedRun], daemon: Daemon
) -> None:
    run = launch([*PROGRAM, name, "hang"], env=environment(name))
    wait_until(lambda: "hanging\n" in run.output, lambda: f"the hang: {run.output}", timeout=400)
    command = [
        sys.executable,
        "-m",
        "baftd.cli.main",
        "cancel",
        f"--job={daemon.status().jobs[0].job}",
        "--timeout=25s",
    ]
    result = subprocess.run(command, env=daemon.dirs.environ(), capture_output=True, text=True, timeout=60, check=True)
    assert ("is durable" in result.stdout, run.process.wait(30)) == (True, 125), run.output
