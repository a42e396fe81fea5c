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
from baftd.supervision.rank_file import RankFile, RankIdentity
from baftd.supervision.rank_state import Phase, Probe
from baftd.system.procfs import start_time

IDENTITY = {"job": "gpt", "attempt_id": "a", "rank": 0, "world": 1, "pid": 1, "pid_start": 0}
RELEASED_HEADER = struct.Struct("6Q16x")
"""Step, phase, resumed step, epoch + 1, probe request and import time, then an unused word and the flags."""


def test_the_file_of_a_released_trainer_is_read(tmp_path: Path) -> None:
    (path := tmp_path / "old.rank").write_bytes(RELEASED_HEADER.pack(9, 1, 5, 3, 0, 0) + json.dumps(IDENTITY).encode())
    with closing(RankFile(path)) as file:
        state = file.read()
    assert (state.step, state.phase, state.resumed_step, state.epoch, state.boundaries) == (9, Phase.TRAINING, 5, 2, 0)


def test_boundaries_are_counted_where_a_released_launcher_does_not_read(tmp_path: Path) -> None:
    with closing(RankFile.create(tmp_path, RankIdentity(**IDENTITY))) as file:
        file.set_resumed(5, 2)
        for step in (5, 15, 15, 25):  # a forced save repeats its step
            file.set_step(step)
        assert file.read().boundaries == 2
    data = next(tmp_path.glob("*.rank")).read_bytes()
    assert RELEASED_HEADER.unpack_from(data) == (25, 0, 5, 3, 0, 0)
    assert data[56:] == bytes([0, 0, 0, 0, 0, 1, 0, 0]) + json.dumps(IDENTITY).encode()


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


def test_probes_work_with_released_launchers_and_trainers(tmp_path: Path) -> None:
    (path := tmp_path / "old.rank").write_bytes(RELEASED_HEADER.pack(9, 1, 5, 3, 1, 0) + json.dumps(IDENTITY).encode())
    with closing(RankFile(path)) as file:
        file.answer_probe(PROBE)
        assert [*json.loads((tmp_path / "old.probe").read_text())] == [
            "stack",
            "collectives",
            "collectives_at_boundary",
        ]
        file.request_probe()
        file.answer_probe(Probe(PROBE.stack, {"0": 2}))
        assert file.read_probe() == Probe(PROBE.stack, {"0": 2}, lines=(30, 7))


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
