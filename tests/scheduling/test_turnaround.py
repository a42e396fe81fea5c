"""The shortest interval that commits keep up with."""

import random

import pytest

from baftd.scheduling.turnaround import Turnaround


def after_commits(turnaround, durations, step_seconds=3.0, **options):
    intervals = []
    for seconds in durations:
        turnaround.on_commit(seconds)
        intervals.append(turnaround.interval(step_seconds, **options)[0])
    return intervals


@pytest.mark.parametrize(
    ("seconds", "stride", "steps"), [(0.01, 1, 1), (2.9, 1, 1), (3.9, 1, 3), (12.1, 1, 6), (40, 10, 30)]
)
def test_the_interval_covers_the_time_to_commit(seconds, stride, steps):
    assert after_commits(Turnaround(automatic=True), [seconds] * 2, stride=stride)[-1] == steps


def test_a_commit_that_spans_an_outage_does_not_decide():
    assert after_commits(Turnaround(automatic=True), [600, 4, 4, 600, 4]) == [4, 3, 3, 3, 3]


def test_the_interval_follows_a_lasting_change_but_not_noise():
    turnaround = Turnaround(automatic=True)
    assert set(after_commits(turnaround, [6.1, 5.9, 5.8, 6.2, 5.9] * 4)) == {4}
    assert after_commits(turnaround, [1] * 3) == [4, 4, 1]


def test_a_configured_interval_is_kept_while_steps_commit():
    turnaround = Turnaround(automatic=False)
    for step in range(5, 100, 5):
        turnaround.on_miss(0)
        turnaround.on_begin(0, step)
        assert after_commits(turnaround, [12]) == [1]


@pytest.mark.parametrize(("spacing", "steps"), [(2.0, 10), (300.0, 100)])
def test_a_paced_job_waits_for_its_replications(spacing, steps):
    assert after_commits(Turnaround(automatic=True), [4] * 4, replication=18.0, spacing=spacing)[-1] == steps


def test_snapshots_stop_overlapping_for_a_while_if_slots_run_out():
    turnaround, intervals = Turnaround(automatic=True), []
    for step in range(1, 50):
        if step in (2, 4, 6):
            turnaround.on_miss(0)
        turnaround.on_begin(0, step)
        intervals += after_commits(turnaround, [0.5])
    assert intervals == [1] * 5 + [2] * 31 + [1] * 13


@pytest.mark.parametrize("automatic", [True, False])
@pytest.mark.parametrize("ranks", [2, 8, 64])
def test_ranks_whose_grants_take_many_steps_come_to_share_them(ranks, automatic):
    """The daemon's clock does not show this delay, which arises in the ranks' I/O threads."""
    rng, turnaround = random.Random(ranks), Turnaround(automatic=automatic)
    granted_at, every, commits = [0] * ranks, 1, 0
    for step in range(1, 5000):
        if step % every:
            continue
        complete = max(granted_at) <= step
        for rank in range(ranks):
            if granted_at[rank] <= step:
                turnaround.on_begin(rank, step)
                granted_at[rank] = step + rng.randint(10, 30)
            else:
                turnaround.on_miss(rank)
        if complete:
            commits += 1
            turnaround.on_commit(0.0)
        every = turnaround.interval(1e-4)[0]
    assert commits > 50


@pytest.mark.parametrize(("commits", "steps"), [(True, 1), (False, 10)])
def test_waits_for_new_slots_count_only_while_nothing_commits(commits, steps):
    turnaround = Turnaround(automatic=True)
    for step in (5, 10, 15, 20):
        turnaround.on_miss(0, growing=True)
        turnaround.on_begin(0, step)
        after_commits(turnaround, [0.1] * commits)
    assert turnaround.interval(3.0)[0] == steps
