"""Run the PyTorch quickstart with forked trainers and, with --full, both demos as scripts/quickstart.sh runs them."""

from __future__ import annotations

import fcntl
import importlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, processes_with
from scripts.harness.zygote import Zygote, as_subprocess

pytestmark = pytest.mark.slow
needs_mindspore = pytest.mark.skipif(find_spec("mindspore") is None, reason="MindSpore is not installed")


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the demo in a subprocess."""
    paths = [str(ROOT), str(ROOT / "clients"), str(ROOT / "adapters"), os.environ.get("PYTHONPATH", "")]
    return subprocess.run(
        [sys.executable, str(ROOT / "scripts" / "examples" / "quickstart.py"), *arguments],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(path for path in paths if path)},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )


def run_here(zygote: Zygote, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    """Run the demo in this process and fork its trainers, which saves six imports of torch."""
    monkeypatch.syspath_prepend(str(ROOT / "scripts" / "examples"))
    quickstart = importlib.import_module("quickstart")
    monkeypatch.setattr(importlib.import_module("demonstration"), "subprocess", as_subprocess(zygote))
    monkeypatch.setattr(sys, "argv", ["quickstart.py", *arguments])
    status: int = quickstart.main()
    return status


@pytest.mark.timeout(300)
def test_the_quickstart_shows_what_it_promises_and_leaves_nothing(
    zygote: Zygote, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code = run_here(zygote, monkeypatch, "--steps", "40")
    check_output(code, capsys.readouterr().out)


@pytest.mark.full
@pytest.mark.timeout(300)
def test_it_does_so_as_a_user_starts_it() -> None:
    done = run("--steps", "48")
    check_output(done.returncode, done.stdout + done.stderr)


def check_output(code: int, output: str) -> None:
    """Check that every part of the demo succeeded and that it cleaned up."""
    assert code == 0, output
    for promised in (
        r"kill -9 \d+ \(rank 1\) in step \d+",
        r"restore plan for job gpt: step \d+",
        r"steps lost to the crash +[012] ",
        r"restore time +\d+\.\d\d s",
        r"overhead of snapshots +[+-]\d+\.\d % \+- \d+\.\d of a step",
        r"losses +bit-identical",
    ):
        assert re.search(promised, output), (promised, output)
    assert_directories_removed()


def assert_directories_removed() -> None:
    for name in ("shm-dir", "run-dir"):
        assert not Path((ROOT / ".quickstart" / name).read_text().strip()).exists()


@pytest.mark.full
def test_a_second_one_in_the_same_checkout_is_refused() -> None:
    place = os.open(ROOT, os.O_RDONLY)
    try:
        fcntl.flock(place, fcntl.LOCK_EX)
        done = run()
    finally:
        os.close(place)
    assert done.returncode == 1
    assert "another quickstart or demo is running" in done.stdout


def test_a_step_count_that_makes_no_sense_is_refused() -> None:
    assert run("--steps", "5").returncode == 2


@contextmanager
def mindspore_demo(tmp_path: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Start the MindSpore demo in its own process group, and check that it leaves nothing behind."""
    command = [sys.executable, str(ROOT / "scripts/examples/quickstart_mindspore.py"), *arguments]
    with subprocess.Popen(
        ["env", "--default-signal=INT", *command],  # a shell's background job inherits an ignored SIGINT
        env=os.environ | {"QUICKSTART_TEST": str(tmp_path)}, cwd=tmp_path, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True, start_new_session=True,
    ) as demo:  # fmt: skip
        try:
            yield demo
        finally:
            demo.terminate()
    assert not processes_with("QUICKSTART_TEST", str(tmp_path))
    assert not list(tmp_path.iterdir())
    assert_directories_removed()


@pytest.mark.full
@needs_mindspore
@pytest.mark.timeout(1500)
def test_pangu_continues_exactly_on_a_replacement_node(tmp_path: Path) -> None:
    with mindspore_demo(tmp_path) as demo:
        output, _ = demo.communicate()
    assert demo.returncode == 0, output
    assert re.search(r"losses +bit-identical", output), output
    assert re.findall(r"^ +(\d) +peer .* peer replica$", output, re.MULTILINE) == ["2", "3"], output
    (victim,) = re.findall(r"destroyed (node-[ab]) after step", output)
    assert not (ROOT / ".quickstart" / victim).exists()
    losses = [float(loss) for loss in re.findall(r"step +\d+ +loss (\S+)", output)]
    assert losses[-1] < 0.8 * losses[0], output
    (share,) = re.findall(r"copied in bubbles +([\d.]+)%", output)
    assert 0 < float(share) <= 100, output
    picture = (ROOT / ".quickstart/bubbles.svg").read_text()
    assert all(label in picture for label in ("rank 0", "rank 3", "snapshot copy in a bubble"))


@pytest.mark.full
@needs_mindspore
def test_a_callback_that_cannot_be_built_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CXX", "no-such-compiler")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.syspath_prepend(str(ROOT / "scripts" / "examples"))
    assert not importlib.import_module("quickstart_mindspore").build_callback()
    assert re.search(r"without `launch_callback`.*no-such-compiler.*Install g", capsys.readouterr().out)


@pytest.mark.full
@needs_mindspore
@pytest.mark.timeout(600)
def test_ctrl_c_stops_the_workers_that_msrun_detached(tmp_path: Path) -> None:
    with mindspore_demo(tmp_path, "--ranks-per-node", "1", "--steps", "100000") as demo:
        assert demo.stdout is not None
        assert any(re.search(r"step +1 +loss", line) for line in demo.stdout)
        os.killpg(demo.pid, signal.SIGINT)
        output, _ = demo.communicate()
    assert (demo.returncode, output.strip()) == (130, "interrupted; all processes were stopped")
