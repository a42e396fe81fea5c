"""`baftd run` with torchrun, whose workers have their own sessions."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from baftd.system.processes import find_process
from scripts.harness.daemon import Daemon, wait_until
from tests.support.supervised import TIMEOUT, SupervisedRun, torchrun

Launch = Callable[..., SupervisedRun]


@pytest.mark.parametrize(
    ("fault", "evidence"),
    [
        pytest.param("sleep", "did not enter a collective", marks=pytest.mark.slow),
        pytest.param("stop", "stopped by a signal", marks=pytest.mark.full),
    ],
)
@pytest.mark.timeout(300)
def test_the_rank_that_stalled_is_named(fault: str, evidence: str, launch: Launch, daemon: Daemon) -> None:
    run = launch(torchrun(2, faults=[[fault, 5, 1]]), "--hang-timeout=5s", "--max-restarts=0")
    pid = next(event["pid"] for event in run.wait_for("resumed", 2) if event["rank"] == 1)
    assert run.wait() == 124
    assert f"rank 1 (pid {pid}) stalled: {evidence}" in run.output
    assert all(find_process(event["pid"]) is None for event in run.events("resumed"))
    assert "of job demo is durable" in run.output


@pytest.mark.full
@pytest.mark.timeout(300)
def test_the_save_signal_reaches_the_ranks_and_spares_torchrun(launch: Launch, daemon: Daemon) -> None:
    run = launch(torchrun(2, count=["SIGUSR1"]), "--save-signal=USR1")
    run.wait_for("training", 2)
    senders: list[Callable[[], object]] = [
        lambda: run.process.send_signal(signal.SIGUSR1),
        lambda: os.killpg(run.process.pid, signal.SIGUSR1),
        lambda: [process.send(signal.SIGUSR1) for process in run.processes()],
    ]
    for number, send in enumerate(senders, start=1):
        send()
        wait_until(
            lambda n=number: daemon.log.count("saved_on_signal") >= n == run.output.count("received SIGUSR1"),  # type: ignore[misc]
            "the save",
            timeout=TIMEOUT,
        )
    run.process.terminate()
    assert run.wait() == 1  # torchrun raises SignalException
    assert len(run.events("signal")) == 6
    assert len(run.events("resumed")) == 2
    assert "of job demo is durable in" in run.output


@pytest.mark.full
@pytest.mark.timeout(300)
def test_the_workers_of_a_killed_torchrun_are_gone_before_the_restart(launch: Launch, daemon: Daemon) -> None:
    run = launch(torchrun(2, steps=100))
    workers = [find_process(event["pid"]) for event in run.wait_for("training", 2)]
    assert workers[0] is not None
    os.kill(workers[0].parent, signal.SIGKILL)
    run.wait_for_text("Restart 1")
    assert all(worker is not None and find_process(worker.pid) != worker for worker in workers)
    assert run.wait_for("resumed", 4)[-1]["step"] >= 3
    assert run.wait() == 0
    assert [event["digest"] for event in run.events("finished")] == [2 * sum(range(1, 101))] * 2
