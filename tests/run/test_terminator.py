"""Waiting for killed processes."""

import os

import pytest

from baftd.system.processes import Process, Terminator, find_process


def test_a_process_that_releases_memory_extends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Process, "send", lambda process, number: None)
    terminator = Terminator(10.0)
    for now, ticks, progress_at in [(20.0, 0, 10.0), (100.0, 5, 100.0), (200.0, 9, 200.0), (300.0, 9, 200.0)]:
        terminator.advance([Process(os.getpid(), -1, exit_ticks=ticks)], now)
        assert terminator.progress_at == progress_at


def test_a_running_process_is_not_releasing_memory() -> None:
    process = find_process(os.getpid())
    assert process is not None
    assert process.exit_ticks == 0
