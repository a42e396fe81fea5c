"""Progress bars appear on a terminal, and never in a pipe or with --json."""

import json
import re
import sys
from unittest.mock import Mock

import pytest

from baftd.cli.common.progress_display import ProgressLine
from baftd.daemon.runtime.write_progress import WriteProgress
from tests.compat import archive
from tests.compat.release import V010
from tests.support.deployment import deploy
from tests.support.terminal import on_terminal

ERASE_LINE = "\x1b[2K"


def run_on_terminal(dirs, command):
    with on_terminal([sys.executable, "-m", "baftd.cli.main", *command.split()], dirs.environ(), dirs.base) as terminal:
        terminal.read_until()
        assert terminal.process.returncode == 0, terminal.output
        return terminal.output


def has_bar(output, phase):
    return re.search(rf"{phase} .*\d+%.* / [\d.]+ \w*B", re.sub(r"\x1b\[[\d;?]*\w", "", output)) is not None


def test_bar_is_shown_and_erased(run_dirs):
    archive.unpack(V010.golden / "numpy.tar.xz", run_dirs, None)
    output = run_on_terminal(run_dirs, "restore --job golden --to out --durable-dir durable")
    assert has_bar(output, "verifying")
    assert has_bar(output, "writing")
    assert output.rpartition(ERASE_LINE)[2].startswith("job golden, step 5")
    assert json.loads(run_on_terminal(run_dirs, "verify --job golden --durable-dir durable --json"))["ok"]


def test_pipe_gets_only_waits(capsys, monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    line = ProgressLine()
    line.show("writing", 1, 2, unit="bytes")
    for _ in range(2):
        line.show("waiting\x1b[2J", 0, 0)
    line.close()
    assert capsys.readouterr() == ("", "waiting�[2J\n")


def test_pipe_gets_a_line_now_and_then(capsys, monkeypatch):
    clock = Mock(**{"monotonic.return_value": 0})
    monkeypatch.setattr("baftd.cli.common.progress_display.time", clock)
    line = ProgressLine(logs_amounts=True)
    for second in range(25):
        clock.monotonic.return_value = second
        line.show("verifying", second, 25)
    assert capsys.readouterr().err == "verifying: 40%\nverifying: 80%\n"


def test_finished_writes_count_until_the_last_one_ends():
    progress = WriteProgress()
    with progress.track("a", 10) as first, progress.track("b", 5):
        with progress.track("a", 20) as second:
            first(4)
            second(8)
            second(2)
            assert progress.totals("a") == (12, 30)
        assert progress.totals() == (24, 35)
    assert progress.totals() == (0, 0)


@pytest.mark.slow
def test_daemon_reports_bytes(node_zygote):
    with deploy("single", node_zygote) as site:
        dirs = site.nodes[0].dirs
        site.train(until=1, save=[1])
        assert has_bar(run_on_terminal(dirs, "verify --job job"), "verifying")
