"""Fixtures for the CLI tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from baftd.cli.doctor import child_process
from scripts.harness.daemon import RunDirs
from tests.support.cli import Serve
from tests.support.fakes.canned_server import AnsweringServer


@pytest.fixture(autouse=True)
def reap_killed_children(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a killed fork of the large test process time to exit, or it would be abandoned and reported as a leak."""
    monkeypatch.setattr(child_process, "_REAP_TIMEOUT", 5.0)


@pytest.fixture
def serve(run_dirs: RunDirs) -> Iterator[Serve]:
    """Start a server that answers each request class with the given replies."""
    started: list[AnsweringServer] = []

    def start(answers: dict[type, Any]) -> AnsweringServer:
        lists = {kind: given if isinstance(given, list) else [given] for kind, given in answers.items()}
        server = AnsweringServer(run_dirs.socket, lists)
        started.append(server)
        return server.__enter__()

    yield start
    for server in started:
        server.stop()
