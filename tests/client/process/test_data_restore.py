"""The warning, the progress lines and the pause of a data replay."""

from __future__ import annotations

import itertools
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from baft_client.process import _data_restore, _pauses, fork_hooks
from baft_client.process._data_restore import DataRestore, ReplayEstimate, restoring_data
from baft_client.session import Session
from scripts.harness.daemon import wait_until


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(_data_restore, "monotonic", lambda: clock.now)
    return clock


def test_an_estimate_warns_once_above_a_minute():
    warnings = []
    estimate = ReplayEstimate(lambda *warning: warnings.append(warning))
    for batches, expected in ((60, 0), (60, 0), (61, 1), (200, 1)):
        for _ in range(batches):
            estimate.add(1.0, "it is a stream. Give it a state")
        estimate.reset()
        assert len(warnings) == expected
    assert warnings[0][0] == "slow_replay"
    assert warnings[0][1].endswith("over a minute: it is a stream. Give it a state")


@pytest.mark.parametrize(("ranks", "world"), [(range(1), 1), (range(3), 3), (range(16, 24), 64)])
def test_a_node_logs_two_lines_a_minute(clock, monkeypatch, caplog, ranks, world):
    for rank in ranks:
        monkeypatch.setattr(fork_hooks, "active_sessions", [SimpleNamespace(job="j", rank=rank, world=world)].copy)
        restore = DataRestore()
        restore.advance(1, 2)
        clock.now += 20  # a second replay starts its workers
        for done in range(1, 291):
            clock.now += 1
            restore.advance(done, 290)
    assert len(caplog.records) == 10
    assert {record.msg.fields["rank"] for record in caplog.records} == set(ranks)
    assert "has read 190 of 290 trained batches again, with about 100 s left." in caplog.text


def test_a_block_is_a_pause_only_while_it_advances(run_dirs, monkeypatch):
    monkeypatch.setattr(_pauses, "WINDOW", 0.2)
    monkeypatch.setattr(_data_restore, "reading", float)
    with closing(Session.attach("job", settings=run_dirs.settings())) as session:
        is_paused, done = session.run_reporter.is_waiting, itertools.count(2)
        with restoring_data() as restore:
            wait_until(lambda: restore.advance(1, 10**9) or not is_paused(), "the pause ends")
            wait_until(lambda: restore.advance(next(done), 10**9) or is_paused(), "the pause continues")
        assert not is_paused()


def test_the_daemon_counts_nested_blocks_once_as_data(daemon, clock):
    for attempt in range(2):
        with closing(Session.attach("job", settings=daemon.dirs.settings(), incarnation=f"{attempt:032x}")) as session:
            with restoring_data():
                clock.now += 8  # part of the start
            session.resume()
            session.restored()
            with restoring_data(), restoring_data():
                clock.now += 0.125
            if attempt:
                time.sleep(0.4)
                session.skip(1, "there is no state", force=True)
                wait_until(lambda: daemon.status().progress["job"].restarts, "the restart's cost")
    (cost,) = daemon.status().progress["job"].restarts
    assert cost.redo_parts == {"data": 0.125, "first_step": pytest.approx(cost.seconds["redo"] - 0.125)}
