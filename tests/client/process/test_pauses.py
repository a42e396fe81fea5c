"""What `baftd run` sees of pauses, data replays and explicit saves."""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from baft_client.process import _pauses, fork_hooks
from baft_client.session import Session
from baftd.run.last_step import ExpectedStep
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory, RankFile, RankIdentity, Reporting
from baftd.supervision.rank_state import Phase
from scripts.harness.daemon import RunDirs, wait_until

IDENTITY = RankIdentity("job", "a", 0, 1, 1, 0)


@pytest.fixture
def session(run_dirs: RunDirs) -> Iterator[Session]:
    with closing(Session.attach("job", settings=run_dirs.settings())) as attached:
        yield attached


def test_overlapping_pauses_end_with_the_last(session: Session) -> None:
    with ExitStack() as later:
        with session.paused():
            session.run_reporter.set_phase(Phase.TRAINING)
            later.enter_context(_pauses.pause())
        assert session.run_reporter.is_waiting()
    assert not session.run_reporter.is_waiting()


@pytest.mark.parametrize("at_once", [True, False])
def test_a_replay_pauses_only_while_it_advances(
    session: Session, monkeypatch: pytest.MonkeyPatch, at_once: bool
) -> None:
    monkeypatch.setattr(_pauses, "WINDOW", 0.01)
    positions, seen = itertools.chain([0, 5, 9, 9, 9.5], itertools.count(20)), []

    def progress() -> float:
        seen.append(session.run_reporter.is_waiting())
        return next(positions)

    with _pauses.pause_while(progress, at_once=at_once):
        wait_until(lambda: len(seen) >= 7, "six windows")
    assert seen[1:7] == [at_once, True, True, False, False, True]
    assert not session.run_reporter.is_waiting()


def test_reading_a_file_is_progress(tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(bytes(2 << 20))
    before = _pauses.reading()
    (tmp_path / "data").read_bytes()
    assert _pauses.reading() >= before + 1


def test_a_pause_before_attaching_ends_with_its_block_or_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ranks = RankDirectory(tmp_path / "ranks", probes=False)
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(ranks.path))
    monkeypatch.setattr(fork_hooks, "has_attached", lambda: False)
    (ranks.path / f"{2**22 + 1}.paused").touch()  # above the highest PID
    with _pauses.pause():
        _pauses.call_paused(int)
        assert (ranks.read(), ranks.has_early_pause) == ([], True)
    assert (ranks.read(), ranks.has_early_pause) == ([], False)


def test_a_released_launcher_sees_no_step_in_a_save(tmp_path: Path) -> None:
    with closing(RankFile.create(tmp_path, IDENTITY, Reporting.SAVES)) as file:
        file.set_resumed(5, 2)
        assert (file.read().step, file.read().boundaries, file.read().reports_saves) == (5, 0, True)
        for count in range(1, 300):
            file.set_step(10 * count)
            assert (file.read().step, file.read().boundaries) == (10 * count, min(count, 252))
    assert struct.unpack_from("3Q", next(tmp_path.glob("*.rank")).read_bytes()) == (5, Phase.STARTING, 5)


@pytest.mark.parametrize("reporting", Reporting)
def test_a_script_that_chooses_its_saves_may_exit_without_its_last_step(tmp_path: Path, reporting: Reporting) -> None:
    with closing(RankFile.create(tmp_path, IDENTITY, reporting)) as file:
        file.set_resumed(0, 1)
        file.set_step(7)
        assert ExpectedStep([file.read()]).is_met_by(5) == (reporting is not Reporting.STEPS)
