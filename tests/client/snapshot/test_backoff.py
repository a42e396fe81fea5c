"""Test that ranks converge on the same steps when slot grants are slower than steps."""

from __future__ import annotations

import itertools
import random

import pytest

from baft_client.snapshot.backoff import MAX_INTERVAL, SlotBackoff


def commits(ranks: int, step: float, answer: float, steps: int, *, seed: int = 0, meet: bool = True) -> list[int]:
    """Steps that all ranks took. Each rank has its next slot about `answer` seconds after it has used one. `meet`: they
    do as `Meeting` says."""
    chance = random.Random(seed)
    meetings = [SlotBackoff(ranks) for _ in range(ranks)]
    free = [[0.0] for _ in range(ranks)]  # when each rank has its next slot
    found: list[int] = []
    news: list[tuple[float, int]] = []
    for number in range(1, steps):
        now, everybody = number * step, True
        committed = max((one for when, one in news if when <= now), default=0)
        for meeting, slots in zip(meetings, free, strict=True):
            if meet and not meeting.should_snapshot(number, committed, now):
                everybody = False
            elif slots[0] > now:
                meeting.record_miss()
                everybody = False
            else:
                slots[0] = now + answer * chance.uniform(0.5, 2.0)
        if everybody:
            found.append(number)
            news.append((now + answer, number))
            del news[:-8]
    return found


@pytest.mark.parametrize("ranks", [6, 64, 512])
def test_many_fast_ranks_have_steps_in_common(ranks: int) -> None:
    """Steps of 10 ms, answers within 20 to 80 ms."""
    assert len(commits(ranks, 0.01, 0.04, 3000, meet=False)) < 30
    found = commits(ranks, 0.01, 0.04, 3000)
    apart = [after - before for before, after in itertools.pairwise(found)]
    assert len(found) > 100
    assert max(apart) * 0.01 <= MAX_INTERVAL


def test_ranks_that_find_their_slots_take_every_step() -> None:
    assert len(commits(64, 0.1, 0.04, 500)) == 499


def test_no_rank_waits_for_longer_than_that() -> None:
    """A slot may be missing for minutes, because a disk is slow: the first one that is free is used soon."""
    for step in (0.01, 0.3, 2.0):
        meeting, taken = SlotBackoff(2), []
        for number in range(1000):
            if meeting.should_snapshot(number, 1, number * step):
                meeting.record_miss()
                taken.append(number)
        apart = [after - before for before, after in itertools.pairwise(taken)]
        assert max(apart) * step <= max(MAX_INTERVAL, step)


def test_a_rank_that_is_alone_takes_every_step_that_it_can() -> None:
    """Redis may be away for long, and each step may be the last one before a crash."""
    meeting = SlotBackoff(1)
    for number in range(1000):
        assert meeting.should_snapshot(number, 1, number * 0.01)
        meeting.record_miss()
