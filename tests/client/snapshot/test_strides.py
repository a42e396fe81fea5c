"""Test sessions whose step boundaries advance by several steps."""

from __future__ import annotations

import random

import pytest

from baft_client.connection.boundaries import Boundaries
from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.errors import Degraded
from baftd.wire.messages import Begin, Cadence, Skip, SnapshotRequest, Timings
from tests.support.trainer import Places, Trainer


def launch(trainer: Trainer, *strides: int) -> None:
    for stride in strides:
        trainer.step += stride - 1
        trainer.one_step()
        assert trainer.session.settle(5)


def test_a_snapshot_follows_the_first_launch_that_passes_the_interval(where: Places) -> None:
    with where.daemon(every=10) as daemon, Trainer(where).join() as trainer:
        launch(trainer, 7, 7, 3, 2, 1, 101, 7)
        begun = daemon.wait_for(Begin, count=4)
        assert [(one.step, one.max_stride) for one in begun] == [(7, 7), (14, 7), (20, 7), (121, 101)]
        assert [trainer.session.due(step) for step in (128, 129, 135)] == [False, False, True]
        timings = daemon.wait_for(Timings, count=3)
        assert [(one.step, one.stride) for one in timings[:3]] == [(7, 7), (14, 3), (17, 2)]


def test_a_future_step_is_the_next_boundary_only_if_the_caller_says_so(where: Places) -> None:
    with where.daemon(every=10), Trainer(where).join() as trainer:
        launch(trainer, 1)
        assert not trainer.session.due(15)
        assert trainer.session.due(15, ended=True)
        assert trainer.session.needs_state(15)


def test_a_boundary_that_raises_in_strict_mode_does_not_make_the_next_one_due(where: Places) -> None:
    with where.daemon(every=10), Trainer(where, strict=True).join() as trainer:
        launch(trainer, 9)
        trainer.session._skips.defer_error(Degraded("an earlier snapshot failed."))
        with pytest.raises(Degraded):
            trainer.boundary()
        assert not trainer.session.due(11)


def test_a_request_stays_open_for_three_launches(where: Places) -> None:
    with where.daemon(every=1000), Trainer(where, options={"exit_wait": "0 s"}).join() as trainer:
        launch(trainer, 7)
        saver, requested = trainer.session._on_demand, []
        saver.on_message(SnapshotRequest(token=trainer.session._state.token, step=10**6))
        for _ in range(4):
            requested.append(trainer.session.requested(trainer.step + 7))
            launch(trainer, 7)
        assert requested == [True, True, True, False]


def test_a_late_schedule_is_answered_with_a_step_that_was_a_boundary(where: Places) -> None:
    with where.daemon(every=100) as daemon, Trainer(where).join() as trainer:
        launch(trainer, 7, 7, 7, 7, 7)
        assert daemon.token is not None
        daemon.push(Cadence(token=daemon.token, from_step=10, every=20, earlier=[(0, 100, 0)]))
        assert [one.step for one in daemon.wait_for(Skip)] == [21]


@pytest.mark.parametrize("seed", range(20))
def test_the_missed_step_is_the_newest_boundary_that_other_ranks_saved(seed: int) -> None:
    rng = random.Random(seed)
    known = SnapshotCadence(0, rng.randint(1, 40))
    late = SnapshotCadence(rng.randint(1, 200), rng.randint(1, 40), rng.choice([0, 3]), (known,))
    boundaries, expected, step = Boundaries(), None, 0
    for _ in range(30):
        previous, step = step, step + rng.randint(1, 15)
        boundaries.add(step)
        if late.is_due(step, previous):
            expected = None if known.is_due(step, previous) else step
        assert late.missed(known, step, boundaries.recent) == expected
