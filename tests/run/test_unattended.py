"""How the `unattended` setting reaches `baftd run`, and that it reaches nothing else."""

import sys
from math import inf

import pytest

from baftd.cli.common.options import resolve_settings
from baftd.cli.main import build_parser, main
from baftd.settings import Settings
from baftd.tools.selftest.sandbox import INHERITED_SETTINGS, child_environment
from tests.support.check import assert_exact

TRANSIENT_NAN = """
import numpy, baft_client
weights = numpy.zeros(64)
with baft_client.attach_arrays("demo", {"w": weights}) as ckpt:
    first = ckpt.resume() + 1
    for step in range(first, 5):
        with ckpt.update():
            weights += numpy.nan if (first, step) == (1, 4) else 1
        ckpt.step()
        ckpt.save()
print("from", first, "to", weights[0])
"""
CHECKED = """
import os, numpy, baft_client
assert "BAFTD_UNATTENDED" not in os.environ
weights = numpy.zeros(64)
with baft_client.attach_arrays("demo", {"w": weights}) as ckpt:
    for step in range(ckpt.resume(), 12):
        with ckpt.update():
            weights += 1
        ckpt.step()
"""


def parse(line):
    return build_parser("run").parse_args(["run", *line.split()])


@pytest.mark.parametrize(
    ("flags", "command", "is_on"),
    [
        ("--unattended", "python train.py", True),
        ("--unattended", "-- true", True),
        ("--unattended --job j", "python train.py --unattended x", True),
        ("--unattended true", "-- python", True),
        ("--unattended off", "python", False),
        ("--unattended=false", "python", False),
        ("", "python train.py --unattended", False),
    ],
)
def test_the_flag_needs_no_value(flags, command, is_on):
    arguments = parse(f"{flags} {command}")
    assert (resolve_settings(arguments).unattended, arguments.command) == (is_on, command.split())


def test_off_differs_from_an_absent_option():
    arguments = parse("--hang-timeout off python")
    assert (arguments.hang_timeout, arguments.start_timeout, arguments.given_limit) == (inf, None, None)
    assert parse("--crash-loop-limit 3 python").given_limit == 3


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("source", [pytest.param("flag", marks=pytest.mark.full), "variable", "init"])
def test_a_transient_nan_is_rolled_back(launch, run_dirs, monkeypatch, source):
    if source == "init":
        monkeypatch.chdir(run_dirs.base)
        assert main(["init", "--redis", "redis://127.0.0.1:1"]) == 0
    flags = ["--redis=off", f"--durable-dir={run_dirs.durable}", *["--unattended"] * (source == "flag")]
    env = {"BAFTD_UNATTENDED": "1"} if source == "variable" else {}
    run = launch([sys.executable, "-c", TRANSIENT_NAN], *flags, env=env)
    assert run.wait() == 0, run.output
    assert "from 4 to 4.0" in run.output


def test_selftest_ignores_it(tmp_path):
    environment = child_environment({"BAFTD_UNATTENDED": "true"}, Settings(unattended=True), tmp_path, tmp_path)
    assert environment == child_environment({}, Settings(), tmp_path, tmp_path)
    assert "unattended" not in INHERITED_SETTINGS


@pytest.mark.full
def test_check_ignores_it(tmp_path):
    assert_exact([sys.executable, "-c", CHECKED], cwd=tmp_path, env={"BAFTD_UNATTENDED": "true"})
