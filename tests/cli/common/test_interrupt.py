"""Signals unwind a command, which reports what it has changed."""

import signal

import pytest

from baftd.cli.commands import start, version
from baftd.cli.common.interrupt import on_interrupt
from baftd.cli.main import main

HANDLERS = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL, signal.SIGHUP: signal.SIG_DFL}


@pytest.fixture(autouse=True)
def default_handlers():
    previous = {number: signal.signal(number, handler) for number, handler in HANDLERS.items()}
    yield
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("number", HANDLERS)
def test_cleanup_survives_a_repeated_signal_and_the_change_is_reported(number, monkeypatch, capsys):
    removed = []

    def run(arguments):
        assert callable(signal.getsignal(signal.SIGTERM))
        with on_interrupt("Nothing has changed."), on_interrupt(lambda: f"Removed {len(removed)} file."):
            try:
                signal.raise_signal(number)
            finally:
                signal.raise_signal(signal.SIGTERM)
                removed.append("file")

    monkeypatch.setattr(version, "run", run)
    assert main(["version"]) == 128 + number
    assert capsys.readouterr().err == "baftd: interrupted. Removed 1 file.\n"
    assert signal.getsignal(number) == HANDLERS[number]


def test_nohup_is_respected(monkeypatch):
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    monkeypatch.setattr(version, "run", lambda arguments: signal.raise_signal(signal.SIGHUP) or 0)
    assert main(["version"]) == 0


def test_the_daemon_keeps_its_own_signal_handling(monkeypatch):
    monkeypatch.setattr(start, "run", lambda arguments: signal.getsignal(signal.SIGTERM) != signal.SIG_DFL)
    assert main(["start"]) == 0
