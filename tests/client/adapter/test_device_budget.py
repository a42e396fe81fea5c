"""Test how device-to-host copies are distributed over the gaps of a step."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from baft_client.adapter.device_budget import GapEstimator, RemainingBytes

sizes = st.lists(st.integers(0, 5000), max_size=8)
budgets = st.lists(st.integers(0, 6000), max_size=12)


@given(sizes, budgets, st.integers(1, 1024))
def test_every_byte_is_taken_once_and_no_budget_is_exceeded(sizes: list[int], budgets: list[int], piece: int) -> None:
    remainder = RemainingBytes(sizes, piece)
    reached = [0] * len(sizes)
    for budget in [*budgets, None]:
        before, taken = remainder.left, 0
        for index, begin, end in remainder.take(budget):
            assert begin == reached[index]
            assert end == sizes[index] or end % piece == begin % piece == 0
            reached[index], taken = end, taken + end - begin
        assert remainder.left == before - taken
        assert budget is None or taken <= budget
        assert budget is None or taken == before or taken > budget - piece, "less than a piece of it is wasted"
    assert reached == sizes
    assert remainder.left == 0


def test_what_could_not_be_copied_is_still_left() -> None:
    remainder = RemainingBytes([100, 200, 300], 10)
    ranges = remainder.take(None)
    assert [next(ranges), next(ranges)] == [(0, 0, 100), (1, 0, 200)]
    del ranges  # as a loop does whose body raises
    assert remainder.left == 500
    assert list(remainder.take(None)) == [(1, 0, 200), (2, 0, 300)]


@given(st.lists(st.floats(0, 1e3), min_size=1, max_size=8), st.integers(0, 100_000), st.integers(1, 4096))
def test_gaps_share_everything_by_their_length(lengths: list[float], total: int, piece: int) -> None:
    gaps = GapEstimator()
    gaps.record(enumerate(lengths))
    left = total
    for number, length in enumerate(lengths):
        share = gaps.share(number, left, piece)
        assert share is not None
        rest = sum(lengths[number:])
        if number < len(lengths) - 1 and rest > 1e-6:
            assert left * length / rest - 1 <= share < left * length / rest + piece
        left -= min(left, share)
    assert left == 0


def test_gaps_that_come_no_more_are_forgotten_and_one_long_one_is_no_rule() -> None:
    gaps = GapEstimator()
    assert gaps.share(0, 100, 1) is None
    for odd in (1.0, 1.0, 50.0, 1.0, 1.0):
        gaps.record([(0, odd), (1, 1.0), (2, 2.0)])
    assert gaps.share(0, 100, 1) == 25
    gaps.record([])
    assert gaps.share(2, 100, 1) == 100
    gaps.record([(0, 1.0), (1, 1.0)])
    assert gaps.share(2, 100, 1) is None
    assert gaps.share(1, 100, 1) == 100
