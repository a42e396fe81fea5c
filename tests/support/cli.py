"""Run the `baftd` command in the test process, against the test's own directories."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Any

import pytest

from baftd.cli.main import main
from scripts.harness.daemon import RunDirs
from tests.support.fakes.canned_server import AnsweringServer

Serve = Callable[[dict[type, Any]], AnsweringServer]
"""Starts a server that answers each request class with the given reply or replies."""


class Cli:
    """Runs `baftd` in this process and captures its output."""

    def __init__(self, dirs: RunDirs, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self.dirs = dirs
        self._capsys = capsys
        for name in [name for name in os.environ if name.startswith("BAFTD_")]:
            monkeypatch.delenv(name)
        for name, value in dirs.environ().items():
            if name.startswith("BAFTD_"):
                monkeypatch.setenv(name, value)
        monkeypatch.chdir(dirs.base)

    def __call__(self, *arguments: str) -> tuple[int, str, str]:
        """Run the command and return its exit code, stdout and stderr."""
        try:
            code = main(arguments)
        except SystemExit as end:
            code = int(end.code or 0)
        captured = self._capsys.readouterr()
        return code, captured.out, captured.err

    def json(self, *arguments: str) -> tuple[int, dict[str, Any]]:
        """Run the command with --json and return its exit code and the parsed document."""
        code, out, _ = self(*arguments, "--json")
        document: dict[str, Any] = json.loads(out)
        assert document["version"] == 1
        return code, document
