"""How long an attempt waits for Redis."""

import pytest

from baftd.daemon.interim.takeover import BACKOFF_SECONDS, TakeoverDelay


@pytest.mark.parametrize(
    ("snapshot_interval", "nodes", "expected"),
    [(0.0, 2, 10.0), (0.01, 2, 0.75), (3.0, 2, 3.0), (60.0, 2, 10.0), (0.5, 400, 2.0), (0.5, 2048, 10.0)],
)
def test_the_delay_follows_the_snapshots_and_the_cluster(snapshot_interval: float, nodes: int, expected: float) -> None:
    assert TakeoverDelay().seconds(snapshot_interval, nodes, now=0.0) == expected


def test_each_recent_takeover_doubles_the_delay() -> None:
    delay = TakeoverDelay()
    delay.on_takeover(now=0.0)
    delay.on_takeover(now=100.0)
    assert [delay.seconds(1.0, 2, now) for now in (100.0, BACKOFF_SECONDS, BACKOFF_SECONDS + 100)] == [4.0, 2.0, 1.0]
