"""Fine-tune the real distilgpt2 under `baftd run`, kill it twice, and compare the final weights."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs, wait_until
from scripts.harness.http_clients import fetch

pytestmark = pytest.mark.full

TEXT = """Four score and seven years ago our fathers brought forth on this continent, a new nation,
conceived in Liberty, and dedicated to the proposition that all men are created equal.
"""


@pytest.mark.timeout(1500)
def test_killed_run_reaches_the_same_weights(run_dirs: RunDirs, tmp_path: Path) -> None:
    (tmp_path / "reference.txt").write_text(TEXT)
    (tmp_path / "killed.txt").write_text(TEXT, encoding="utf-8-sig", newline="\r\n")

    def run(job: str, *, kills: int) -> str:
        command = [sys.executable, "-m", "baftd.cli.main", "run", "--", "sh", "-c", 'echo $$ >pid; exec "$@"', "sh"]
        command += [sys.executable, str(ROOT / "scripts/examples/finetune_gpt2.py"), f"{job}.txt", "--job", job]
        command += ["--epochs", "3", "--batch-size", "1", "--block-size", "8"]
        log = tmp_path / f"{job}.log"
        with log.open("w") as output:
            process = subprocess.Popen(command, cwd=tmp_path, env=daemon.environ(), stdout=output, stderr=output)

        def has_checkpoint(attempt: int) -> bool:
            assert process.poll() is None, log.read_text()
            outputs = re.split(r"Restart \d", log.read_text())
            return len(outputs) > attempt and bool(re.search(r"loss \S+  checkpoint [1-9]", outputs[attempt]))

        try:
            for attempt in range(kills):
                wait_until(lambda attempt=attempt: has_checkpoint(attempt), log.read_text, timeout=400)
                os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
            assert process.wait(400) == 0, log.read_text()
        finally:
            process.terminate()
            process.wait(120)
        return log.read_text()

    with Daemon(run_dirs, interval="auto", http_listen="127.0.0.1:0") as daemon:
        reference, killed = run("reference", kills=0), run("killed", kills=2)
        url = daemon.status().http_url
        metrics, overview = fetch(url, "/metrics").text, fetch(url, "/api/overview").json()

    expected, actual = (set(re.findall(r"epoch \d+  step \d+  loss \S+", text)) for text in (reference, killed))
    assert actual <= expected
    assert killed.count("resumed from step") == 2
    (digest,) = re.findall(r"weights sha256 \w{64}", reference)
    assert digest in killed
    assert 'baftd_job_resumes_total{tier="memory",training_job="killed"} 2.0' in metrics
    assert {job["name"]: job["restarts"] for job in overview["jobs"]} == {"reference": 0, "killed": 2}
