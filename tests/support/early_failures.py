"""A pytest plugin that shows each failure at once, because a run that is cut off never prints its summary."""

from __future__ import annotations

import pytest


class EarlyFailures:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and not hasattr(self._config, "workerinput"):
            errors = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
            self._config.get_terminal_writer().line("\n".join(["", f"FAILED {report.nodeid}", *errors[:5]]))
