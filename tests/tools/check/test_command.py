"""Run `baftd check` on a NumPy job: verdicts, isolation, failures and cleanup."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs, look_for, processes_with, wait_until
from tests.support.check import CHECK, ONE_KILL, assert_exact, check_environment, run_check
from tests.support.cli import Cli

pytestmark = pytest.mark.timeout(400)
full = pytest.mark.full

JOB = (sys.executable, str(ROOT / "tests/support/programs/checked_array_job.py"))
JSON = ("--json", *ONE_KILL)
TWO_RANKS = ("sh", "-c", 'export WORLD_SIZE=2; RANK=0 "$@" & RANK=1 "$@"; wait', "sh")
ATTEMPT_ID = {"BAFTD_INCARNATION": "ab" * 16}


@pytest.fixture
def env(tmp_path: Path, shm_path: Path) -> Iterator[dict[str, str]]:
    """An environment in which the check must leave no file and no process behind."""
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    yield check_environment() | {"TMPDIR": str(temporary), "BAFTD_SHM_DIR": str(shm_path), "CHECK_TEST": str(tmp_path)}
    wait_until(lambda: not processes_with("CHECK_TEST", str(tmp_path)), "the check's processes end")
    assert [*temporary.iterdir(), *shm_path.iterdir()] == []


def files(dirs: RunDirs) -> dict[Path, bytes]:
    found = [path for base in (dirs.durable, dirs.state) for path in look_for(base, "*")]
    return {path: path.read_bytes() for path in found if path.is_file()}


@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param(("env", "-i", f"PYTHONPATH={ROOT}:{ROOT}/clients"), id="cleared"),
        pytest.param((), id="direct", marks=full),
        pytest.param((*CHECK[:-1], "run", "--durable-dir", "{durable}", "--"), id="baftd-run", marks=full),
    ],
)
def test_the_users_checkpoints_are_out_of_reach(daemon: Daemon, launcher: tuple[str, ...]) -> None:
    dirs = daemon.dirs
    subprocess.run([*JOB, "steps=2"], env=daemon.environ(), check=True, timeout=100, capture_output=True)
    daemon.terminate()
    before = files(dirs)
    assert before
    (dirs.base / "baftd.toml").write_text(f'durable_dir = "{dirs.durable}"\nredis = "unix://{dirs.base}/redis.sock"\n')

    command = [*(word.format(durable=dirs.durable) for word in launcher), *JOB, "saves"]
    command += [f"run_dir={dirs.run}", f"shm_dir={dirs.shm}"]
    document = assert_exact(command, env=daemon.environ(), cwd=dirs.base, options=(*ONE_KILL, "--timeout", "100s"))

    assert (document["job"], document["killed_after"], document["compared_steps"]) == ("arrays", 3, [4, 5, 6])
    assert document["not_compared_values"] == ["clock"]
    assert files(dirs) == before


@pytest.mark.full
@pytest.mark.parametrize("has_finished", [False, pytest.param(True, marks=full)])
def test_a_real_job_that_a_service_starts_is_named(daemon: Daemon, has_finished: bool) -> None:
    base, job = daemon.dirs.base, [*JOB, "steps=2"]
    if has_finished:
        subprocess.run(job, env=daemon.environ(), check=True, timeout=100, capture_output=True)
        assert "job arrays" not in run_check(["true"], env=daemon.environ()).err
    serve = 'until [ -e submitted ]; do sleep 0.1; done; "$@"; touch served'
    with subprocess.Popen(["sh", "-c", serve, "sh", *job], env=daemon.environ(), cwd=base) as service:
        try:
            submit = ["sh", "-c", "touch submitted; until [ -e served ]; do sleep 0.1; done"]
            checked = run_check(submit, options=JSON, env=daemon.environ(), cwd=base, timeout=200)
        finally:
            service.kill()
    assert checked.code == 1
    assert "job arrays has started on your real daemon" in checked.err
    assert "job arrays started on your real daemon" in checked.document["error"]["message"]


@full
def test_a_running_daemon_sees_nothing(daemon: Daemon) -> None:
    assert_exact([*JOB, f"run_dir={daemon.dirs.run}", f"shm_dir={daemon.dirs.shm}"], env=daemon.environ())
    assert daemon.status().jobs == []


@pytest.mark.full
def test_only_the_restart_finds_files_in_the_output_directory(env: dict[str, str], tmp_path: Path) -> None:
    script = 'ls "$BAFT_CHECK_OUTPUT" | wc -l >> "$CHECK_TEST/found"; touch "$BAFT_CHECK_OUTPUT/own"; exec "$@"'
    assert_exact(["sh", "-c", script, "sh", *JOB], env=env)
    assert (tmp_path / "found").read_text().split() == ["0", "0", "1"]


@pytest.mark.smoke
def test_a_mismatch_names_the_step_rank_tensor_and_cause(env: dict[str, str]) -> None:
    checked = run_check([*TWO_RANKS, *JOB, "forgets_position=1", "steps=6"], options=(), env=env | ATTEMPT_ID)
    assert checked.code == 4, checked.err
    assert "side effects" in checked.err.splitlines()[0]
    assert "the training ended after 6 saved steps" in checked.err
    assert checked.out.splitlines()[:4] == [
        "mismatch: job arrays (2 ranks) does not resume exactly after SIGKILL at step 3.",
        "first difference: step 4, rank 1",
        "  1 tensor: weights",
        "  data.batch is 1 instead of 4",
    ]
    assert "likely cause: The data position differs (data.batch)" in checked.out


@pytest.mark.parametrize(
    ("quirks", "code", "result", "causes"),
    [
        pytest.param(["noisy_from=4"], 5, "nondeterministic", [], marks=full),
        pytest.param(["noisy_from=0"], 5, "nondeterministic", [], marks=full),
        pytest.param(["noisy_from=0", "forgets_position=0"], 4, "mismatch", ["data_position"], marks=full),
        pytest.param(["forgets_average"], 5, "incomplete", ["unsaved_state"], marks=pytest.mark.slow),
        pytest.param(["fresh"], 4, "mismatch", ["not_resumed"], marks=full),
        pytest.param(["fails_to_load"], 4, "mismatch", ["restart_failed"], marks=full),
    ],
    ids=str,
)
def test_verdicts(env: dict[str, str], quirks: list[str], code: int, result: str, causes: list[str]) -> None:
    checked = run_check([*JOB, *quirks], options=JSON, env=env)
    document = checked.document
    assert (checked.code, document["ok"], document["result"]) == (code, False, result), checked.out
    assert [cause["kind"] for cause in document["causes"]] == causes


@full
def test_the_job_and_the_kill_can_be_chosen(env: dict[str, str]) -> None:
    options = ("--steps", "6", "--job", "arrays", "--kill-after", "1")
    document = assert_exact([*JOB, "warm_up"], options=options, env=env)
    assert (document["job"], document["compared_steps"]) == ("arrays", [2, 3, 4, 5, 6])
    assert assert_exact([*JOB, "warm_up"], options=(), env=env)["job"] == "warm-up"


@pytest.mark.full
def test_an_unseeded_script_is_killed_twice_in_four_runs(env: dict[str, str]) -> None:
    checked = run_check([*JOB, "unseeded"], options=("--seed",), env=env)
    assert checked.code == 0, checked.out + checked.err
    assert checked.out.startswith("exact: job arrays (1 rank) resumed after SIGKILL at steps 7 and 17,")
    assert "not tested: Whatever first happens after step 20" in checked.out
    assert "run 4 of 4" in checked.err.splitlines()[-1]


@full
def test_no_matches_are_counted_if_the_weights_were_left_out(env: dict[str, str]) -> None:
    checked = run_check([*JOB, "unseeded"], env=env)
    assert (checked.code, checked.out.split(":")[0]) == (5, "nondeterministic")
    assert "match" not in checked.out
    assert "--seed" in checked.out


@full
def test_ranks_may_outlive_their_launcher(env: dict[str, str]) -> None:
    assert_exact(["sh", "-c", '"$@" &', "sh", *JOB], env=env)


@pytest.mark.full
@pytest.mark.parametrize(
    ("command", "options", "code", "message"),
    [
        (["true"], (), 1, "run 1: the command exited, and never attached to baftd."),
        ([*JOB, "fails_at=2"], (), 1, "run 1: the command exited with status 1, after step 2."),
        pytest.param([*JOB, "steps=1"], (), 1, "the check needs 2 saved steps, and it saved 1.", marks=full),
        pytest.param([*JOB, "steps=1"], ("--job", "other"), 1, "never attached as job other.", marks=full),
        pytest.param(["sleep", "600"], ("--timeout", "1s"), 1, "saved no step for 1 s", marks=full),
        pytest.param(
            ["sh", "-c", 'mkdir "$CHECK_TEST/output" && exec "$@"', "sh", *JOB],
            ("--steps", "2"),
            1,
            "files that it wrote in run 1",
            marks=full,
        ),
        pytest.param(["true"], ("--auto-attach",), 1, "No Python process loaded the hooks", marks=full),
        pytest.param(["train.py"], (), 2, "use `baftd check -- python train.py`", marks=full),
        pytest.param(
            ["env", "RANK=0", "WORLD_SIZE=2", *JOB], ("--rendezvous-timeout", "1s"), 1, "only 1 of 2 ranks", marks=full
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_command_that_cannot_be_checked_is_explained(
    env: dict[str, str], command: list[str], options: tuple[str, ...], code: int, message: str
) -> None:
    checked = run_check(command, options=("--json", *options), env=env | ATTEMPT_ID)
    assert (checked.code, checked.document["kind"]) == (code, "error")
    assert message in checked.err
    if "fails_at=2" in command:
        assert "| out of \ufffd[31mluck" in checked.err


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=full)])
def test_a_signal_ends_the_check_and_leaves_nothing(env: dict[str, str], tmp_path: Path, number: int) -> None:
    log = tmp_path / "log"
    with (
        log.open("w") as output,
        subprocess.Popen([*CHECK, "--verbose", "--", *JOB, "hangs_at=2"], env=env, stderr=output) as check,
    ):
        try:
            wait_until(lambda: "hanging" in log.read_text(), log.read_text, timeout=200)
        finally:
            check.send_signal(number)
        assert check.wait(100) == 130


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "no command was given"),
        (("--steps", "1", "--", "true"), "--steps must be at least 2"),
        (("--kill-after", "3,", "--", "true"), "not a positive integer"),
        (("--kill-after", "20,3", "--", "true"), "leaves none of the 20 steps"),
        (("--seed", "python", "train.py"), "not a non-negative integer"),
        (("--steps", "x", "--", "true"), "not a positive integer"),
        (("--steps", "4", "--kill-after", "4", "--", "true"), "leaves none of the 4 steps"),
    ],
)
def test_invalid_usage(cli: Cli, arguments: tuple[str, ...], message: str) -> None:
    code, _, err = cli("check", *arguments)
    assert code == 2
    assert message in err
