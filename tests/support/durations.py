"""A pytest plugin that ranks files and fixtures by the time that they took."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Generator

import pytest

SHOWN = 10


class Durations:
    """Prints the ranking after a run of many files, or with `--durations`."""

    def __init__(self) -> None:
        self._files: Counter[str] = Counter()
        self._fixtures: Counter[str] = Counter()
        self._unreported: Counter[str] = Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
        began = time.monotonic()
        try:
            return (yield)
        finally:
            self._unreported[f"{fixturedef.func.__module__}.{fixturedef.argname}"] += time.monotonic() - began

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.fixture_seconds = dict(self._unreported)  # xdist sends a report's attributes to the controller
        self._unreported.clear()
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._files[report.fspath] += report.duration
        self._fixtures.update(getattr(report, "fixture_seconds", {}))  # the report of a crashed worker has none

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        count = config.getoption("durations")
        if count is None and len(self._files) <= SHOWN:
            return
        for title, totals in (("slowest files", self._files), ("slowest fixture setups", self._fixtures)):
            terminalreporter.section(title)
            for name, seconds in totals.most_common(SHOWN if count is None else count or None):
                terminalreporter.write_line(f"{seconds:7.1f}s {name}")
