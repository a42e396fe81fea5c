"""Warm restarts under `baftd run`, with a real daemon and the NumPy trainer."""

from __future__ import annotations

import fcntl
import os
import pty
import shlex
import signal
import termios
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from baftd.system.processes import find_process
from baftd.system.procfs import initial_environment
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.numpy_trainer import state_digest
from tests.support.supervised import TIMEOUT, SupervisedRun, default_signals, trainer
from tests.support.warm_job import template_pids

Launch = Callable[..., SupervisedRun]


def restart_warm(launch: Launch, command: Sequence[str], *flags: str, **options: Any) -> tuple[SupervisedRun, int]:
    """Kill the first attempt once it has left a template, and return the run and the PID of the warm trainer."""
    run = launch(command, "--warm-restart", *flags, **options)
    pid = run.wait_for("training")[0]["pid"]
    run.wait_for_text("warm restart: ready")
    os.kill(pid, signal.SIGKILL)
    pid = run.wait_for("training", 2)[1]["pid"]
    run.wait_for_text("supervised_job.py starts warm")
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


@pytest.mark.slow
def test_nothing_outlives_a_killed_run(launch: Launch, daemon: Daemon) -> None:
    run, _ = restart_warm(launch, trainer())
    wait_until_gone(run, run.process.kill)
    assert run.output.count("`baftd run` has died") == 1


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
    if method != "fork":
        run.wait_for_text("warm restart: not ready")
    done.touch()
    assert run.wait() == 0
    assert run.output.count("the trainer always starts cold") == (method != "fork")


@pytest.mark.slow
def test_a_restart_is_warm_by_default(launch: Launch, daemon: Daemon) -> None:
    run = launch(trainer(steps=8, faults=[["kill", 4, 0]]))
    assert run.wait() == 0
    assert "warm restart: supervised_job.py starts warm" in run.output
    assert run.events("finished")[0]["digest"] == state_digest(8)


@pytest.mark.slow
def test_the_flag_turns_it_off(launch: Launch, daemon: Daemon) -> None:
    run = launch(trainer(), "--no-warm-restart")
    pid = run.wait_for("training")[0]["pid"]
    assert "BAFT_WARM_SOCKET" not in initial_environment(pid)
    assert not template_pids(run.process.pid)
    assert "warm restart" not in run.output


@pytest.mark.slow
def test_no_template_outlives_a_run_that_finishes(launch: Launch, daemon: Daemon) -> None:
    done = daemon.dirs.base / "done"
    run = launch(trainer(until=str(done)), "--warm-restart")
    run.wait_for_text("warm restart: ready")
    (template,) = template_pids(run.process.pid)
    done.touch()
    assert run.wait() == 0
    assert find_process(template) is None
    assert "has died" not in run.output
