"""`baftd run` with a real daemon and the NumPy trainer."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
import termios
from collections.abc import Callable

import pytest

from baft_client.snapshot.audit import POSTPONED_SNAPSHOTS
from baftd.run.daemon import query_daemon
from baftd.system.processes import find_process
from baftd.wire.messages import StopRequest
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.network import needs_namespaces
from scripts.harness.numpy_trainer import state_digest
from tests.support.cli import Cli
from tests.support.supervised import BAFTD_RUN, TIMEOUT, SupervisedRun, daemon_pid, default_signals, trainer

Launch = Callable[..., SupervisedRun]


def durable(dirs: RunDirs) -> str:
    return f"--durable-dir={dirs.durable}"


def durable_steps(dirs: RunDirs, job: str = "demo") -> list[int]:
    return sorted(int(path.name.split("-")[1].split(".")[0]) for path in (dirs.durable / job).glob("step-*"))


def is_gone(pid: int) -> bool:
    return find_process(pid) is None


# ---------------------------------------------------------------- restarts and the final save


def test_torchrun_is_told_to_allow_for_exit_wait(launch: Launch) -> None:
    command = ["sh", "-c", "exit $TORCH_ELASTIC_SHUTDOWN_TIMEOUT"]
    assert launch(command, "--max-restarts=0", env={"BAFTD_EXIT_WAIT": "59.5 s"}).wait() == 70


@pytest.mark.smoke
def test_a_killed_job_is_restarted_and_ends_with_the_right_weights(launch: Launch, run_dirs: RunDirs) -> None:
    command = trainer(steps=12, faults=[["kill", 4, 0], ["raise", 8, 0]])
    run = launch(command, durable(run_dirs), "--job=typo", env={"BAFTD_INCARNATION": "0" * 32})
    assert run.wait() == 0
    assert [event["step"] for event in run.events("resumed")] == [0, 4, 8]
    assert run.events("finished")[0]["digest"] == state_digest(12)
    assert "the command was killed by SIGKILL. Restart 1 in" in run.output
    assert len(re.findall(r"job demo has caught up. The restart cost .*, redo .* and 0 steps redone", run.output)) == 2
    assert "--job is typo, but the command attached as demo" in run.output
    assert f"step 12 of job demo is durable in {run_dirs.durable}/demo/step-12" in run.output
    assert "not saved" not in run.output
    assert not is_gone(daemon_pid(run_dirs))
    assert not list(run_dirs.run.glob("baftd-run-*"))


@pytest.mark.full
def test_a_script_that_does_not_finish_is_told_what_it_lost(launch: Launch, run_dirs: RunDirs) -> None:
    script = (
        "import numpy, baft_client\n"
        "ckpt = baft_client.attach_arrays('demo', {'w': numpy.zeros(4)})\n"
        "ckpt.resume()\n"
        "ckpt.step()\n"
        "ckpt.save(durable=False)\n"
        "ckpt.step()\n"
    )
    settings = {"BAFTD_INTERVAL": "1000 steps", "BAFTD_ON_DEMAND": "false"}
    run = launch([sys.executable, "-c", script], durable(run_dirs), env=settings)
    assert run.wait() == 5
    assert re.search(r"last_step_not_saved.*step 2:.*ckpt\.finish\(\)", run.output)
    assert re.search(r"step 1 of job demo is durable .* Training had reached step 2, which was not saved", run.output)


AUDITED = """
import os, numpy, baft_client
state = {"w": numpy.zeros(1 << 16)}
with baft_client.attach_arrays("demo", state) as ckpt:
    first = ckpt.resume()
    while not ckpt.counters.audits:
        with ckpt.update():
            state["w"] += 1
        ckpt.step()
        state["w"][777] += int(os.environ["HIDDEN_WRITE"])
    print("first audit after", ckpt.counters.began, flush=True)
    ckpt.save(durable=False)
    if not first:
        os.kill(os.getpid(), 9)
"""


@pytest.mark.full
@pytest.mark.parametrize("writes", [False, True])
def test_a_restart_postpones_only_an_audit_that_has_passed(writes: bool, launch: Launch) -> None:
    run = launch([sys.executable, "-c", AUDITED], env={"BAFTD_INTERVAL": "1 steps", "HIDDEN_WRITE": str(int(writes))})
    assert run.wait() == 0
    first, second = map(int, re.findall(r"first audit after (\d+)", run.output))
    assert first <= 2
    assert (second > POSTPONED_SNAPSHOTS) != writes


def test_a_healthy_start_prints_one_line(launch: Launch, run_dirs: RunDirs) -> None:
    run = launch(trainer(steps=3), f"--durable-dir={run_dirs.durable}/new")
    assert run.wait() == 0
    start, *_, end = lines = [line for line in run.output.splitlines() if "baftd:" in line]
    assert start == "baftd: job demo: starting from step 0"
    assert end.startswith("baftd: step 3 of job demo is durable")
    assert set(lines[1:-1]) <= {"baftd: saving the last step of job demo."}


def test_a_durable_directory_that_cannot_be_created_starts_no_daemon(cli: Cli) -> None:
    (cli.dirs.base / "file").touch()
    code, _, err = cli("run", "--durable-dir", "file/checkpoints", "--", "true")
    assert (code, f"{cli.dirs.base}/file/checkpoints does not exist and cannot be created" in err) == (2, True)
    assert not cli.dirs.socket.exists()


@pytest.mark.full
def test_an_attempt_that_finishes_its_job_before_it_fails_has_made_progress(launch, daemon):
    run = launch(["sh", "-c", '"$@"; exit 1', "sh", *trainer(steps=3)], "--crash-loop-limit=1")
    assert run.wait() == 1
    assert len(run.events("resumed")) == 2
    assert "is still at step 0" not in run.output


@pytest.mark.slow
def test_a_crash_loop_stops_and_its_last_step_is_saved(launch: Launch, daemon: Daemon) -> None:
    run = launch(trainer(faults=[["kill", 4, 0]] * 9), "--crash-loop-limit=2")
    assert run.wait() == 128 + signal.SIGKILL
    assert len(run.events("resumed")) == 3
    assert "2 attempts in a row failed without committing a newer step (job demo is still at step 4)" in run.output
    assert durable_steps(daemon.dirs) == [4]


@pytest.mark.full
def test_statuses_and_streams_pass_through(launch: Launch, run_dirs: RunDirs) -> None:
    read, write = os.pipe()
    os.write(write, b"from a descriptor")
    os.close(write)
    script = f"cat; cat /dev/fd/{read}; exit 7"
    run = launch(
        ["sh", "-c", script], "--max-restarts=0", stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[read]
    )
    os.close(read)
    assert run.process.communicate(b"from stdin, ", TIMEOUT)[0] == b"from stdin, from a descriptor"
    assert run.wait() == 7
    assert "durable tier" not in run.output
    assert "no process of the command attached" in run.output
    for program, status in (("no-such-program", 127), (str(run_dirs.base), 126)):
        run = launch([program])
        assert run.wait() == status
        assert f"cannot execute {program}" in run.output
        assert "Restart" not in run.output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "no command was given"),
        (["--auto-attach", "--", "true"], "--auto-attach requires --job"),
        (["--max-restarts=-1", "--", "true"], "not a non-negative integer"),
        (["--hang-timeout=0s", "--", "true"], "too short"),
        (["--durable-dri", "/x", "--", "true"], "unrecognized arguments"),
    ],
)
def test_usage_errors(arguments: list[str], message: str, cli: Cli) -> None:
    code, _, err = cli("run", *arguments)
    assert code == 2
    assert message in err


@pytest.mark.full
def test_a_failed_final_save_is_not_a_success(launch: Launch, daemon: Daemon) -> None:
    script = f"{shlex.join(trainer(faults=[['kill', 4, 0]]))}; d={daemon.dirs.durable}; rm -r $d; touch $d"
    run = launch(["sh", "-c", script])
    assert run.wait() == 5
    assert "the last step of job demo may not be durable" in run.output


@pytest.mark.full
def test_a_run_that_is_refused_leaves_the_job_of_another_run_alone(launch: Launch, run_dirs: RunDirs) -> None:
    done = run_dirs.base / "done"
    flags = [durable(run_dirs), "--restore-wait=100ms", "--max-restarts=0"]
    owner, other = launch(trainer(until=str(done)), *flags), launch(trainer(job="other", steps=3), *flags)
    assert other.wait() == 0  # both raced to start the daemon
    owner.wait_for("training")
    duplicate = launch(trainer(), "--job=demo", *flags)
    assert duplicate.wait() == 1
    assert "TryAgain" in duplicate.output
    assert durable_steps(run_dirs) == []
    done.touch()
    assert owner.wait() == 0
    assert "job other" not in owner.output


# ---------------------------------------------------------------- the daemon


@pytest.mark.slow
def test_a_dead_daemon_is_replaced_with_its_settings(launch: Launch, run_dirs: RunDirs) -> None:
    assert launch(["true"], durable(run_dirs), "--durable-keep=7").wait() == 0
    assert launch(["true"], "--durable-dir=/elsewhere").wait() == 5
    done = run_dirs.base / "done"
    run = launch(trainer(until=str(done)), "--durable-keep=2")
    run.wait_for("training")
    assert "keeps durable_keep=7 (requested: 2)" in run.output
    first = daemon_pid(run_dirs)
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: query_daemon(run_dirs.settings()), "the next daemon", timeout=TIMEOUT)
    assert daemon_pid(run_dirs) != first
    done.touch()
    assert run.wait() == 0
    assert "started a new daemon" not in run.output
    assert len(run.events("resumed")) == 1
    assert durable_steps(run_dirs)[-1] >= 3


@pytest.mark.full
def test_no_start_daemon_only_waits(launch: Launch, run_dirs: RunDirs) -> None:
    run = launch(["true"], "--no-start-daemon", "--connect-timeout=1s")
    assert run.wait() == 6
    assert str(run_dirs.socket) in run.output
    assert not run_dirs.socket.exists()


# ---------------------------------------------------------------- signals


def send(run: SupervisedRun, number: int, scope: str) -> None:
    """Signal `baftd run` as Kubernetes does, its group as a terminal does, or every process as Slurm does."""
    if scope == "group":
        os.killpg(run.process.pid, number)
    else:
        for process in run.processes() if scope == "all" else run.processes()[:1]:
            process.send(number)


@pytest.mark.full
def test_each_signal_arrives_exactly_once(launch: Launch, daemon: Daemon) -> None:
    names, done = ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1"], daemon.dirs.base / "done"
    run = launch(trainer(count=[*names, "SIGUSR2"], until=str(done)))
    run.wait_for("training")
    for number, scope in enumerate(["first", "group", "all"], start=1):
        for name in names:
            if scope == "all":  # `baftd run` comes last, so that a delay in this loop cannot cause a duplicate
                for process in reversed(run.processes()):
                    process.send(signal.Signals[name])
            else:
                send(run, signal.Signals[name], scope)
        run.wait_for("signal", 6 * number - 1)
        send(run, signal.SIGUSR2, "first")  # signals are forwarded in order, so this follows any duplicate
        wait_until(lambda n=number: run.output.count("SIGUSR2") == n, "SIGUSR2", timeout=TIMEOUT)  # type: ignore[misc]
        assert sorted(event["name"] for event in run.events("signal")) == sorted([*names, "SIGUSR2"] * number)
    done.touch()
    assert run.wait() == 0


@pytest.mark.parametrize(
    "scope", [pytest.param("all", marks=pytest.mark.slow), pytest.param("first", marks=pytest.mark.full)]
)
def test_sigterm_saves_the_last_step_without_a_restart(scope: str, launch: Launch, run_dirs: RunDirs) -> None:
    run = launch(trainer(), durable(run_dirs), "--interval=1000 steps")
    run.wait_for("training")
    send(run, signal.SIGTERM, scope)
    assert run.wait() == 128 + signal.SIGTERM
    assert len(run.events("resumed")) == 1
    assert durable_steps(run_dirs)[-1] >= 3
    assert f"step {durable_steps(run_dirs)[-1]} of job demo is durable" in run.output


@pytest.mark.full
def test_a_termination_request_ends_the_back_off(launch: Launch, daemon: Daemon) -> None:
    run = launch(["false"], "--restart-delay=1h")
    run.wait_for_text("Restart 1 in 1 h")
    send(run, signal.SIGTERM, "first")
    assert run.wait() == 1


@pytest.mark.full
def test_the_command_reads_the_terminal_and_ctrl_c_spares_the_daemon(launch: Launch, run_dirs: RunDirs) -> None:
    def take_terminal() -> None:
        default_signals()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    master, slave = pty.openpty()
    script = f"read line </dev/tty; echo got $line; exec {shlex.join(trainer())}"
    run = launch(["sh", "-c", script], durable(run_dirs), stdin=slave, preexec_fn=take_terminal)
    try:
        os.write(master, b"input\n")
        run.wait_for("training")
        pid = daemon_pid(run_dirs)
        os.write(master, b"\x03")
        assert run.wait() == 128 + signal.SIGINT
    finally:
        os.close(master)
        os.close(slave)
    assert "got input" in run.output
    assert daemon_pid(run_dirs) == pid
    assert durable_steps(run_dirs)[-1] >= 3


# ---------------------------------------------------------------- leftover processes


@pytest.mark.parametrize(
    "scope", [pytest.param("group", marks=pytest.mark.slow), pytest.param("first", marks=pytest.mark.full)]
)
def test_trainers_do_not_outlive_a_killed_run(scope: str, launch: Launch, daemon: Daemon) -> None:
    run = launch(["sh", "-c", f"setsid {shlex.join(trainer())} & wait"])
    run.wait_for("training")
    processes = run.processes()
    send(run, signal.SIGKILL, scope)
    wait_until(lambda: all(is_gone(process.pid) for process in processes), "all processes to exit", timeout=TIMEOUT)
    assert "`baftd run` has died" in run.output
    assert durable_steps(daemon.dirs)[-1] >= 3
    assert not list(daemon.dirs.run.glob("baftd-run-*"))


@pytest.mark.full
def test_a_killed_shim_counts_as_a_failure(launch: Launch, daemon: Daemon) -> None:
    run = launch(trainer())
    first = find_process(run.wait_for("training")[0]["pid"])
    assert first is not None
    os.kill(first.parent, signal.SIGKILL)
    run.wait_for("training", 2)
    assert is_gone(first.pid)
    send(run, signal.SIGTERM, "first")
    assert run.wait() == 128 + signal.SIGTERM


@pytest.mark.full
def test_a_leftover_that_ignores_sigterm_is_gone_before_the_restart(launch: Launch, daemon: Daemon) -> None:
    script = "if [ -e pid ]; then ! kill -0 $(cat pid); else trap '' TERM; setsid sleep 600 & echo $! >pid; exit 1; fi"
    run = launch(["sh", "-c", script], "--exit-wait=1s", "--max-restarts=1")
    assert run.wait() == 0
    assert "killing the processes that did not exit within 11 s" in run.output


@pytest.mark.full
def test_workers_of_a_launcher_that_returns_at_once_are_supervised(launch: Launch, daemon: Daemon) -> None:
    worker = shlex.join(trainer(steps=40, faults=[["kill", 20, 0]]))
    run = launch(["sh", "-c", f"setsid {worker} & sleep 600 &"])
    assert run.wait() == 0
    assert f"worker process {run.events('resumed')[0]['pid']} was killed by SIGKILL" in run.output
    assert run.events("finished")[0]["digest"] == state_digest(40)


@pytest.mark.full
def test_terminating_the_workers_of_a_returned_launcher_is_not_a_success(launch: Launch, daemon: Daemon) -> None:
    run = launch(["sh", "-c", f"setsid {shlex.join(trainer())} &"])
    run.wait_for("training")
    send(run, signal.SIGTERM, "first")
    assert run.wait() == 128 + signal.SIGTERM
    assert durable_steps(daemon.dirs)[-1] >= 3


@pytest.mark.full
def test_as_pid_1(launch: Launch, run_dirs: RunDirs) -> None:
    needs_namespaces()
    prefix = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
    run = launch(trainer(faults=[["kill", 4, 0]]), durable(run_dirs), prefix=prefix)
    run.wait_for("training", 2)
    run.processes()[1].send(signal.SIGTERM)
    assert run.wait() == 128 + signal.SIGTERM
    assert durable_steps(run_dirs)[-1] >= 7


# ---------------------------------------------------------------- hangs


@pytest.mark.slow
def test_a_stopped_trainer_is_restarted(launch: Launch, daemon: Daemon, cli: Cli) -> None:
    run = launch(trainer(steps=5, faults=[["stop", 4, 0]]), "--hang-timeout=2s")
    assert run.wait() == 0
    assert f"rank 0 (pid {run.events('resumed')[0]['pid']}) stalled: stopped by a signal" in run.output
    assert run.events("finished")[-1]["digest"] == state_digest(5)
    wait_until(lambda: "incidents of demo: hang 1" in cli("status")[1], "the finished job's incident is shown")


@pytest.mark.full
def test_startup_pauses_and_a_long_interval_are_not_hangs(launch: Launch, run_dirs: RunDirs) -> None:
    command = trainer(steps=200, delay=3, paused=3, faults=[["paused", 4, 0]])
    run = launch(command, "--hang-timeout=2s", "--interval=1000 steps", "--max-restarts=0")
    assert run.wait() == 0


@pytest.mark.full
def test_a_daemon_outage_is_not_a_hang(launch: Launch, daemon: Daemon) -> None:
    run = launch(trainer(steps=150, faults=[["save", 100, 0]]), "--hang-timeout=2s", "--max-restarts=0")
    run.wait_for("training")
    daemon.request(StopRequest())
    assert run.wait() == 0
    assert "started a new daemon" in run.output
    assert durable_steps(daemon.dirs)[-1] == 150


@pytest.mark.full
def test_auto_attach_says_when_nothing_attached(daemon: Daemon) -> None:
    command = [*BAFTD_RUN, "--job=demo", "--auto-attach", "--", sys.executable, "-c", "pass"]
    result = subprocess.run(command, env=daemon.environ(), capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert result.returncode == 2
    assert "auto-attach: nothing attached" in result.stderr


# ---------------------------------------------------------------- what `baftd status` says afterward


@pytest.mark.full
def test_status_tells_a_failure_from_a_stop_and_a_finish(launch: Launch, daemon: Daemon, cli: Cli) -> None:
    assert launch(trainer(faults=[["raise", 4, 0]]), "--max-restarts=0").wait() == 1
    wait_until(lambda: "run failed" in cli("status")[1], "the failure is shown")

    run = launch(trainer(steps=10**6))
    wait_until(lambda: any(job.highest_step > 6 for job in daemon.status().jobs), "the job trains", timeout=TIMEOUT)
    run.process.terminate()
    assert run.wait() == 128 + signal.SIGTERM
    wait_until(lambda: daemon.status().jobs[0].outcome == "stopped", "the stop is recorded")
    assert "warning" not in cli("status")[1]

    last = daemon.status().jobs[0].highest_step + 2
    assert launch(trainer(steps=last)).wait() == 0
    wait_until(lambda: f"finished: demo (step {last})" in cli("status")[1], "the finished job is shown")
    assert f"it finished at step {last}" in cli("status", "--job", "demo")[2]
    assert cli("rm", "--job", "demo", "--yes")[0] == 0
    assert "finished" not in cli("status")[1]
