"""Fixtures for the tests of `baftd run`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from scripts.harness.daemon import RunDirs
from tests.support.supervised import SupervisedRun, kill_background_daemon


@pytest.fixture
def launch(run_dirs: RunDirs) -> Iterator[Callable[..., SupervisedRun]]:
    """Start `baftd run` in the test's directories. The arguments are those of `SupervisedRun`."""
    runs: list[SupervisedRun] = []

    def start(*arguments: Any, **options: Any) -> SupervisedRun:
        runs.append(SupervisedRun(run_dirs, *arguments, **options))
        return runs[-1]

    yield start
    for run in runs:
        run.close()
    kill_background_daemon(run_dirs)
