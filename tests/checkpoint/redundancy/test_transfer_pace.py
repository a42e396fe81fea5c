"""When a transfer counts as too slow for its round or its restore."""

import pytest

from baftd.checkpoint.redundancy.transfer_pace import WINDOW_SECONDS, Transfer, TransferPace, exceeds_limit

GB = 10**9


@pytest.mark.parametrize(
    ("total", "rate", "other", "is_slow"),
    [
        pytest.param(11 * GB, 0.0125 * GB, Transfer(11 * GB, 5), True, id="one slow link"),
        pytest.param(11 * GB, 0.0125 * GB, Transfer(11 * GB, 400), False, id="all links are slow"),
        pytest.param(11 * GB, 0.1 * GB, Transfer(11 * GB, 1), False, id="slower, but soon over"),
        pytest.param(11 * GB, 0.0125 * GB, Transfer(GB // 10, 0.1), False, id="few tensors change"),
        pytest.param(400 * GB, 2 * GB, Transfer(40 * GB, 20), False, id="larger shards"),
    ],
)
def test_a_transfer_is_compared_with_those_of_other_nodes(total, rate, other, is_slow):
    pace = TransferPace(total, 0.0)
    assert not pace.is_suspect(0, WINDOW_SECONDS - 1)
    assert (pace.is_suspect(rate * WINDOW_SECONDS, WINDOW_SECONDS) and pace.is_outpaced([other])) == is_slow


def test_a_link_that_slows_down_is_judged_by_its_last_window():
    pace = TransferPace(400 * GB, 0.0)
    assert not pace.is_suspect(200 * GB, WINDOW_SECONDS)
    assert pace.is_suspect(201 * GB, 2 * WINDOW_SECONDS)


def test_a_longer_limit_takes_a_longer_observation():
    assert not exceeds_limit(Transfer(GB, 99), 100 * GB, limit=1000)
    assert exceeds_limit(Transfer(GB, 100), 11 * GB, limit=1000)
    assert not exceeds_limit(Transfer(GB, 100), 10 * GB, limit=1000)
