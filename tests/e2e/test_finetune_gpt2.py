"""Fine-tune the real distilgpt2 with the default snapshot interval, kill it, and compare the final weights."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs, wait_until

pytestmark = pytest.mark.slow

TEXT = """Four score and seven years ago our fathers brought forth on this continent, a new nation,
conceived in Liberty, and dedicated to the proposition that all men are created equal.
"""


@pytest.mark.timeout(1500)
def test_killed_run_reaches_the_same_weights(run_dirs: RunDirs, tmp_path: Path) -> None:
    (tmp_path / "reference.txt").write_text(TEXT)
    (tmp_path / "killed.txt").write_text(TEXT, encoding="utf-8-sig", newline="\r\n")

    def run(job: str, log: Path, *, kill: bool = False) -> str:
        command = [sys.executable, str(ROOT / "scripts/examples/finetune_gpt2.py"), f"{job}.txt", "--job", job]
        command += ["--epochs", "2", "--batch-size", "1", "--block-size", "8"]
        with log.open("w") as output:
            process = subprocess.Popen(command, cwd=tmp_path, env=daemon.environ(), stdout=output, stderr=output)
        try:
            if kill:
                committed = re.compile(r"step [3-9] .* checkpoint [1-9]")
                wait_until(
                    lambda: process.poll() is not None or bool(committed.search(log.read_text())),
                    log.read_text,
                    timeout=450,
                )
                process.kill()
            assert process.wait(450) == (-signal.SIGKILL if kill else 0), log.read_text()
        finally:
            process.kill()
            process.wait(30)
        return log.read_text()

    with Daemon(run_dirs, interval="auto") as daemon:
        reference = run("reference", tmp_path / "reference.log")
        run("killed", tmp_path / "killed.log", kill=True)
        resumed = run("killed", tmp_path / "resumed.log")

    expected, actual = (re.findall(r"epoch \d+  step \d+  loss \S+", text) for text in (reference, resumed))
    assert 0 < len(actual) < len(expected)
    assert actual == expected[-len(actual) :]
    (digest,) = re.findall(r"weights sha256 \w{64}", reference)
    assert digest in resumed
