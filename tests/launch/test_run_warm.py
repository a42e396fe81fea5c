"""`baftd run --warm-restart` with a real daemon and the NumPy trainer."""

from __future__ import annotations

import fcntl
import os
import pty
import shlex
import signal
import sys
import termios
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from baft_client.process import run_reporter
from baftd.launch.restart_costs import _imports_dominate
from baftd.system.processes import find_process
from baftd.wire.messages.progress import RestartCost
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.numpy_trainer import state_digest
from tests.support.supervised import TIMEOUT, SupervisedRun, default_signals, trainer

Launch = Callable[..., SupervisedRun]


def restart_warm(launch: Launch, command: Sequence[str], *flags: str, **options: Any) -> tuple[SupervisedRun, int]:
    """Kill the first attempt once a process is parked, and return the run and the PID of the warm trainer."""
    run = launch(command, "--warm-restart", *flags, **options)
    pid = run.wait_for("training")[0]["pid"]
    run.wait_for_text("warm restart: ready")
    os.kill(pid, signal.SIGKILL)
    pid = run.wait_for("training", 2)[1]["pid"]
    run.wait_for_text("supervised_job.py starts in a parked process, with numpy")
    assert "always starts cold" not in run.output
    return run, pid


def wait_until_gone(run: SupervisedRun, end: Callable[[], object]) -> None:
    processes = run.processes()
    end()
    run.wait()
    wait_until(lambda: not any(find_process(one.pid) for one in processes), "all processes to exit", timeout=TIMEOUT)


@pytest.mark.slow
def test_each_signal_arrives_exactly_once_and_the_weights_are_right(launch: Launch, daemon: Daemon) -> None:
    names, done = ["SIGTERM", "SIGINT", "SIGUSR1"], daemon.dirs.base / "done"
    run, _ = restart_warm(launch, trainer(count=[*names, "SIGUSR2"], until=str(done)), "--save-signal=USR1")
    senders: list[Callable[[int], object]] = [
        run.process.send_signal,
        lambda number: os.killpg(run.process.pid, number),
        lambda number: [process.send(number) for process in reversed(run.processes())],
    ]
    for count, send in enumerate(senders, start=1):
        for name in names:
            send(signal.Signals[name])
        run.wait_for("signal", 4 * count - 1)
        run.process.send_signal(signal.SIGUSR2)  # this follows any duplicate
        wait_until(lambda n=count: run.output.count("SIGUSR2") == n, "SIGUSR2", timeout=TIMEOUT)  # type: ignore[misc]
        assert sorted(event["name"] for event in run.events("signal")) == sorted([*names, "SIGUSR2"] * count)
    wait_until(lambda: "saved_on_signal" in daemon.log, lambda: daemon.log, timeout=TIMEOUT)
    wait_until_gone(run, done.touch)
    assert run.wait() == 0
    finished = run.events("finished")[0]
    assert finished["digest"] == state_digest(finished["step"])


@pytest.mark.full
def test_a_hang_is_detected_and_followed_by_another_restart(launch: Launch, daemon: Daemon) -> None:
    run, pid = restart_warm(launch, trainer(), "--hang-timeout=2s")
    os.kill(pid, signal.SIGSTOP)
    run.wait_for("training", 3)
    assert f"rank 0 (pid {pid}) stalled: stopped by a signal" in run.output
    assert find_process(pid) is None
    wait_until_gone(run, run.process.terminate)
    assert run.wait() == 128 + signal.SIGTERM
    assert "of job demo is durable" in run.output


@pytest.mark.full
def test_nothing_outlives_a_killed_run(launch: Launch, daemon: Daemon) -> None:
    run, _ = restart_warm(launch, trainer())
    run.wait_for_text("Still ready")
    wait_until_gone(run, run.process.kill)


@pytest.mark.full
def test_ctrl_z_and_ctrl_c_reach_a_warm_trainer(launch: Launch, daemon: Daemon) -> None:
    def take_terminal() -> None:
        default_signals()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)

    def state() -> str:
        return getattr(find_process(pid), "state", "")

    master, slave = pty.openpty()
    try:
        run, pid = restart_warm(launch, trainer(), stdin=slave, preexec_fn=take_terminal)
        os.write(master, b"\x1a")
        wait_until(lambda: state() == "T", "the stop", timeout=TIMEOUT)
        os.killpg(run.process.pid, signal.SIGCONT)
        wait_until(lambda: state() != "T", "the continuation", timeout=TIMEOUT)
        os.write(master, b"\x03")
        assert run.wait() == 128 + signal.SIGINT
    finally:
        os.close(master)
        os.close(slave)
    assert "of job demo is durable" in run.output


@pytest.mark.full
def test_warm_workers_of_a_launcher_that_returns_are_supervised(launch: Launch, daemon: Daemon) -> None:
    done = daemon.dirs.base / "done"
    run, pid = restart_warm(launch, ["sh", "-c", f"setsid {shlex.join(trainer(until=str(done)))} &"])
    os.kill(pid, signal.SIGKILL)
    run.wait_for("training", 3)
    done.touch()
    assert run.wait() == 0
    assert run.output.count("was killed by SIGKILL") == 2


@pytest.mark.full
def test_a_command_that_skips_the_hook_is_told_why_it_starts_cold(launch: Launch, daemon: Daemon) -> None:
    run = launch([sys.executable, "-I", "-c", "exit(3)"], "--warm-restart", "--max-restarts=1")
    assert run.wait() == 3
    assert "warm restart: starting cold: no Python process of the command ran for 3 s" in run.output


def wrapped(code: str, command: Sequence[str]) -> list[str]:
    """Return a command that runs `code`, in which `train()` runs the script of `command`."""
    train = "train = functools.partial(runpy.run_path, sys.argv[0], run_name='__main__')"
    return [command[0], "-c", f"import functools, runpy, sys; del sys.argv[0]; {train}; {code}", *command[1:]]


@pytest.mark.parametrize(
    "method",
    [
        pytest.param(name, marks=pytest.mark.slow if name == "spawn" else pytest.mark.full)
        for name in ("spawn", "forkserver", "fork")
    ],
)
def test_a_trainer_in_a_new_interpreter_is_reported_as_cold(launch: Launch, daemon: Daemon, method: str) -> None:
    done, script = daemon.dirs.base / "done", daemon.dirs.base / "parent.py"
    start = f"import multiprocessing as m; child = m.get_context({method!r}).Process(target=train); child.start()"
    python, _, code, *arguments = wrapped(start, trainer(until=str(done)))
    script.write_text(f"if __name__ == '__main__': {code}; child.join()")
    run = launch([python, str(script), *arguments], "--warm-restart")
    run.wait_for("training")
    run.wait_for_text("warm restart: not ready")  # the parent imports no library
    done.touch()
    assert run.wait() == 0
    assert run.output.count("the trainer always starts cold") == (method != "fork")


@pytest.mark.parametrize(
    ("seconds", "flags", "hints"),
    [
        pytest.param(600, [], 1, marks=pytest.mark.slow),
        pytest.param(0.1, [], 0, marks=pytest.mark.full),
        pytest.param(600, ["--warm-restart"], 0, marks=pytest.mark.full),
    ],
)
def test_slow_imports_suggest_the_flag_once(
    launch: Launch, daemon: Daemon, seconds: float, flags: list[str], hints: int
) -> None:
    code = f"import baft_client.process.run_reporter as r; r._estimate_import_time = lambda: {seconds}; train()"
    command = wrapped(code, trainer(steps=12, faults=[["kill", 4, 0], ["kill", 8, 0]]))
    run = launch(command, "--restart-delay=1s", *flags)
    assert run.wait() == 0
    costs = [line for line in run.output.splitlines() if "The restart cost" in line]
    assert (len(costs), sum("--warm-restart" in line for line in costs)) == (2, hints)


@pytest.mark.parametrize(
    ("start", "redo", "imports", "expected"), [(6, 2, 5, True), (60, 2, 5, False), (6, 60, 5, False), (1, 0, 1, False)]
)
def test_when_imports_dominate(start: float, redo: float, imports: float, expected: bool) -> None:
    cost = RestartCost(epoch=2, at=0.0, steps_redone=1, seconds={"start": start, "redo": redo})
    assert _imports_dominate(cost, imports) is expected


def test_long_work_before_attaching_is_not_counted_as_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pathlib.Path.read_text", lambda path: "100 200 7")  # it got a third of a core
    monkeypatch.setattr("time.process_time", lambda: 0.01)
    assert run_reporter._estimate_import_time() == pytest.approx(0.03)
    monkeypatch.setattr("time.process_time", lambda: 1e6)
    assert run_reporter._estimate_import_time() == pytest.approx(3 * run_reporter.SECONDS_PER_MODULE * len(sys.modules))
