"""The file through which a trainer reports to `baftd run`, also if their versions differ."""

from __future__ import annotations

import json
import os
import signal
import struct
import subprocess
import threading
from contextlib import closing
from pathlib import Path

import pytest

from baftd.supervision import rank_file
from baftd.supervision.rank_file import RankDirectory, RankFile, RankIdentity
from baftd.supervision.rank_state import Probe
from baftd.system.procfs import start_time

IDENTITY = {"job": "gpt", "attempt_id": "a", "rank": 0, "world": 1, "pid": 1, "pid_start": 0}
HEADER = struct.Struct("7Q5xB2x")
"""Step, phase, resumed step, epoch + 1, probe request, import time and boundaries, and among the flags, `Reporting`."""


def test_the_layout_is_fixed(tmp_path: Path) -> None:
    with closing(RankFile.create(tmp_path, RankIdentity(**IDENTITY))) as file:
        file.set_resumed(5, 2)
        for step in (5, 15, 15, 25):  # a forced save repeats its step
            file.set_step(step)
        file.request_probe()
        state = file.read()
    assert (state.step, state.resumed_step, state.epoch, state.boundaries) == (25, 5, 2, 2)
    data = next(tmp_path.glob("*.rank")).read_bytes()
    assert data == HEADER.pack(25, 0, 5, 3, 2, 0, 2, 1) + json.dumps(IDENTITY).encode()


OTHER_LAYOUTS = {
    "no reporting": HEADER.pack(9, 1, 5, 3, 0, 0, 0, 0) + json.dumps(IDENTITY).encode(),
    "further field": HEADER.pack(9, 77, 5, 3, 0, 0, 4, 1) + json.dumps(IDENTITY | {"layout": 2}).encode(),
    "longer header": b"\xff" * 128 + json.dumps(IDENTITY).encode(),
    "empty": b"",
}


@pytest.mark.parametrize("case", OTHER_LAYOUTS)
def test_a_file_with_another_layout_is_left_alone(tmp_path: Path, case: str) -> None:
    with closing(RankDirectory(tmp_path / "run", probes=True)) as directory:
        (other := directory.path / "other.rank").write_bytes(OTHER_LAYOUTS[case])
        RankFile.create(directory.path, RankIdentity(**IDENTITY | {"rank": 1})).close()
        for _ in range(2):
            assert ([rank.rank for rank in directory.read()], directory.unreadable) == ([1], {other})


@pytest.mark.slow
def test_baftd_run_says_that_it_cannot_watch_such_a_trainer(launch) -> None:
    run = launch(["sh", "-c", 'echo other > "$BAFT_RUN_DIR/other.rank"'])
    assert run.wait() == 0, run.output
    assert run.output.count("cannot watch a trainer of another baftd version") == 1


PROBE = Probe(
    ["load (data.py:7)", "...", "<module> (train.py:30)"], {"0": 2}, lines=(30, 4, 7), lines_at_boundary=(33,)
)


def test_each_answer_to_a_probe_is_read_once(tmp_path: Path) -> None:
    with closing(RankFile.create(tmp_path, RankIdentity(**IDENTITY))) as file:
        file.request_probe()
        assert file.read_probe() is None
        file.answer_probe(PROBE)
        file.request_probe()
        assert file.read_probe() is None, "that answer may be from an earlier step"
        file.answer_probe(PROBE)
        assert [file.read_probe(), file.read_probe()] == [PROBE, None]


def test_a_broken_directory_gives_no_answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(RankFile.create(tmp_path, RankIdentity(**IDENTITY))) as file:
        file.request_probe()
        file.answer_probe(PROBE)
        (path := next(tmp_path.glob("*.rank")).with_suffix(".probe")).write_text("{")
        assert file.read_probe() is None
        path.unlink()
        path.mkdir()
        assert file.read_probe() is None
        repaired = threading.Event()
        monkeypatch.setattr(rank_file, "_SCAN_TIMEOUT", 0.01)
        monkeypatch.setattr(Path, "read_bytes", lambda path: repaired.wait(30) or b"{}")
        assert file.read_probe() is None
        repaired.set()


@pytest.mark.parametrize("number", [0, signal.SIGKILL, signal.SIGABRT])
def test_the_fatal_signal_is_remembered(tmp_path: Path, number: int) -> None:
    with subprocess.Popen(["sh", "-c", f"ulimit -c 0; kill -STOP $$; kill -{number:d} $$; exit 6"]) as process:
        identity = RankIdentity(**IDENTITY | {"pid": process.pid, "pid_start": start_time(process.pid)})
        with closing(RankFile.create(tmp_path, identity)) as file:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
            stopped = file.read()
            process.send_signal(signal.SIGCONT)
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            zombie = file.read()
            process.wait(30)
            assert [stopped.signal, zombie.signal, file.read().signal] == [0, number, number]
