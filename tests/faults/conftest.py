"""Collect the rows of the fault table, print them after the run and, with `--write-table`, save them in README.md."""

from __future__ import annotations

import pytest

from tests.support.fault_table import Row, table, write

ROWS = pytest.StashKey[list[Row]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--write-table", action="store_true", help="update the fault table in tests/faults/README.md")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--write-table", default=False) and config.getoption("numprocesses", default=0):
        raise pytest.UsageError("--write-table collects its rows in one process; add -n 0.")


@pytest.fixture
def rows(request: pytest.FixtureRequest) -> list[Row]:
    """Return the list to which tests append their table rows."""
    return request.config.stash.setdefault(ROWS, [])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    """Print the rows of this run. Save them only if the run passed."""
    rows = config.stash.get(ROWS, [])
    if not rows:
        return
    terminalreporter.section("faults")
    terminalreporter.write_line(table(rows))
    if config.getoption("--write-table", default=False) and exitstatus == 0:
        write(rows)
