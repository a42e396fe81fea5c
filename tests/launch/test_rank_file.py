"""The file through which a trainer reports to `baftd run`, also if their versions differ."""

from __future__ import annotations

import json
import struct
from contextlib import closing
from pathlib import Path

from baftd.supervision.rank_file import RankFile, RankIdentity
from baftd.supervision.rank_state import Phase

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
