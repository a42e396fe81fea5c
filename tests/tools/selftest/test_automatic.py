"""Test `launch_callback=auto`: the decision, and how `baftd run` gets a record. A script stands in for the selftest."""

from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock

import pytest

from baftd.cli.doctor.host import check_launch_callback
from baftd.settings import Settings
from baftd.tools.selftest import automatic
from baftd.tools.selftest.decision import decide
from baftd.tools.selftest.launch_callback import Verdict, record_verdict
from baftd.tools.selftest.record import identify_node
from baftd.wire.messages.supervision import HeadReply
from scripts.harness.daemon import RunDirs
from tests.support.supervised import SupervisedRun, kill_background_daemon

pytestmark = pytest.mark.skipif(find_spec("mindspore") is None, reason="MindSpore is not installed")

PASSED = Verdict("passed", slowdown=0.005)
PASS = """
import os
from baftd.tools.selftest.record import *
write_record(Record(node=identify_node(os.environ), outcome="passed"), os.environ)
"""


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("MS_DEV_RUNTIME_CONF", raising=False)


def record(verdict: Verdict) -> None:
    assert record_verdict(verdict, identify_node(os.environ).device)


def replace_test(monkeypatch: pytest.MonkeyPatch, runs: Path, code: str) -> None:
    program = f"open({str(runs)!r}, 'a').write('run')\n{code}"
    monkeypatch.setattr(automatic, "_COMMAND", (sys.executable, "-c", program))
    monkeypatch.setattr(automatic, "_POLL_SECONDS", 0.01)


def prepare(job: str | None = None, *, is_canceled: bool = False) -> str:
    lines: list[str] = []
    automatic.prepare_launch_callback(Settings(), job, os.environ, lines.append, lambda: is_canceled)
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("verdict", "settings", "variables", "is_on"),
    [
        (None, Settings(), {}, False),
        (None, Settings(launch_callback=True), {}, True),
        (PASSED, Settings(), {}, True),
        (PASSED, Settings(launch_callback=False), {}, False),
        (PASSED, Settings(overhead_budget=0.004), {}, False),
        (Verdict("unusable", "no compiler"), Settings(), {}, False),
        (None, Settings(), {"MS_ENABLE_CKPT_D2H_ASYNC": "1"}, True),
        (None, Settings(), {"MS_ENABLE_CKPT_D2H_ASYNC": "0"}, False),
        (Verdict("passed", slowdown=0.5), Settings(), {"MS_DEV_RUNTIME_CONF": "a:1,high_performance_mode:False"}, True),
        (Verdict("failed", "wrong"), Settings(), {"MS_ENABLE_CKPT_D2H_ASYNC": "1"}, False),
    ],
)
def test_the_decision(verdict: Verdict | None, settings: Settings, variables: dict[str, str], is_on: bool) -> None:
    if verdict is not None:
        record(verdict)
    assert decide(settings, {**os.environ, **variables}).is_on == is_on


def test_a_test_on_another_type_of_device_is_not_recorded() -> None:
    assert not record_verdict(PASSED, "cpu" if identify_node(os.environ).device == "npu" else "npu")
    assert not decide(Settings(), os.environ).is_on


def test_the_model_and_the_driver_make_a_kind_of_node(tmp_path: Path) -> None:
    card, driver = "sys/bus/pci/devices/0000:c1:00.0", "usr/local/Ascend/driver/version.info"
    changes = [
        {},
        {"dev/davinci_manager": "", f"{card}/vendor": "0x19e5\n", f"{card}/class": "0x120000\n", f"{card}/device": "a"},
        {f"{card}/device": "b"},
        {driver: "Version=25.2.0"},
        {driver: "Version=25.3.0"},
    ]
    kinds = set()
    for files in changes:
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        kinds.add(repr(identify_node({}, tmp_path)))
    assert len(kinds) == len(changes)


def test_the_build_of_mindspore_makes_a_kind_of_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    package = tmp_path / "mindspore"
    (package / "lib").mkdir(parents=True)
    monkeypatch.setattr("baftd.tools.selftest.record.find_spec", lambda _: Mock(origin=str(package / "__init__.py")))
    changes = [(".commit_id", "[sha1]:aa"), (".commit_id", "[sha1]:bb"), ("lib/libmindspore_core.so", "x")]
    builds = set()
    for name, text in changes:
        (package / name).write_text(text)
        builds.add(identify_node({}, tmp_path).mindspore)
    assert len(builds) == len(changes)


def test_the_doctor_says_what_a_job_would_get() -> None:
    assert "baftd selftest --framework mindspore" in check_launch_callback(Settings()).advice
    record(Verdict("unusable", "no compiler"))
    finding = check_launch_callback(Settings())
    assert (finding.state, finding.text[:3], finding.text[-11:]) == ("warn", "off", "no compiler")
    record(PASSED)
    assert check_launch_callback(Settings()).text.startswith("on ")


def test_nodes_that_share_a_cache_run_one_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_test(monkeypatch, tmp_path / "runs", PASS)
    with ThreadPoolExecutor(3) as pool:
        outputs = list(pool.map(lambda _: prepare(), range(3)))
    assert "warning" not in "".join(outputs)
    assert prepare() == ""
    assert (tmp_path / "runs").read_text() == "run"


@pytest.mark.parametrize(
    ("code", "timeout", "why"),
    [("exit('baftd: error: no device')", 60, "status 1: no device"), ("import time; time.sleep(60)", 0.2, "within")],
)
def test_a_test_that_cannot_run_is_explained_and_not_repeated_at_once(
    code: str, timeout: float, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_test(monkeypatch, tmp_path / "runs", code)
    monkeypatch.setattr(automatic, "TIMEOUT", timeout)
    assert why in prepare()
    (line,) = prepare().splitlines()
    assert why in line


HOUR, DAY = 3600, 86400


def test_an_unusable_result_is_tested_again_ever_more_rarely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    replace_test(monkeypatch, tmp_path / "runs", "import time; time.sleep(60)")
    monkeypatch.setattr(automatic, "TIMEOUT", 0.05)
    assert "testing" in prepare()
    for delay in (HOUR, DAY, 7 * DAY, 7 * DAY):
        now += delay - 1
        (line,) = prepare().splitlines()
        assert "`baftd run` tests again" in line
        now += 2
        assert "testing" in prepare()

    now += 8 * DAY
    replace_test(monkeypatch, tmp_path / "runs", PASS)
    monkeypatch.setattr(automatic, "TIMEOUT", 60)
    assert "warning" not in prepare()
    assert decide(Settings(), os.environ).is_on


@pytest.mark.parametrize("outcome", ["passed", "failed", "unusable"])
def test_only_an_unusable_result_expires(outcome: str, monkeypatch: pytest.MonkeyPatch) -> None:
    record(Verdict(outcome, "why"))
    assert decide(Settings(), os.environ).untested is None
    later = time.time() + 365 * DAY
    monkeypatch.setattr(time, "time", lambda: later)
    assert (decide(Settings(), os.environ).untested is not None) == (outcome == "unusable")


def test_a_recovery_does_not_wait_for_the_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_test(monkeypatch, tmp_path / "runs", PASS)
    heads = {"old": HeadReply(committed=(1, 40)), "new": HeadReply()}
    monkeypatch.setattr(automatic, "query_head", lambda _, job: heads[job])
    assert "would delay the recovery of job old" in prepare("old")
    assert not (tmp_path / "runs").exists()
    assert "warning" not in prepare("new")
    assert (tmp_path / "runs").exists()


def test_a_canceled_test_leaves_no_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_test(monkeypatch, tmp_path / "runs", "import time; time.sleep(60)")
    assert "warning" not in prepare(is_canceled=True)
    assert decide(Settings(), os.environ).untested


def test_a_cache_that_cannot_be_used_stops_no_job(tmp_path: Path) -> None:
    (tmp_path / "baftd").touch()
    assert "XDG_CACHE_HOME" in prepare()


@pytest.mark.full
@pytest.mark.timeout(200)
def test_baftd_run_tests_once_and_only_before_msrun(run_dirs: RunDirs, tmp_path: Path) -> None:
    """This runs the real selftest, which ends early without a compiler."""
    outputs = []
    try:
        for name in ("other", "msrun", "msrun"):
            (tmp_path / name).write_text("#!/bin/sh\necho trained\n")
            (tmp_path / name).chmod(0o755)
            env = {"BAFTD_LAUNCH_CALLBACK": "auto", "CXX": "missing-compiler"}
            run = SupervisedRun(run_dirs, [str(tmp_path / name)], env=env)
            try:
                assert run.wait() == 0
            finally:
                run.close()
            outputs.append(run.output)
    finally:
        kill_background_daemon(run_dirs)
    assert all("trained" in output for output in outputs)
    assert ["testing whether" in output for output in outputs] == [False, True, False]
    assert [output.count("missing-compiler was not found") for output in outputs] == [0, 1, 1]
