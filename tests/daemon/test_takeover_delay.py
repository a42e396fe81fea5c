"""How long an attempt waits for Redis, and how long it stays away."""

import pytest

from baftd.daemon.interim.takeover import MIN_STAY, REPEAT_WINDOW, Takeovers, takeover_delay


@pytest.mark.parametrize(
    ("snapshot_interval", "nodes", "expected"),
    [(0.0, 2, 10.0), (0.01, 2, 0.75), (3.0, 2, 3.0), (60.0, 2, 10.0), (0.5, 400, 2.0), (0.5, 2048, 10.0)],
)
def test_the_delay_follows_the_snapshots_and_the_cluster(snapshot_interval: float, nodes: int, expected: float) -> None:
    assert takeover_delay(snapshot_interval, nodes, is_silent=True) == expected


def test_a_refusal_is_not_mistaken_for_a_lost_packet() -> None:
    assert takeover_delay(0.1, 2, is_silent=False) == 0.1


def test_only_a_repeated_takeover_delays_the_return() -> None:
    takeovers = Takeovers()
    takeovers.on_takeover(now=0.0)
    assert takeovers.may_return(now=0.0)
    takeovers.on_takeover(now=100.0)
    assert not takeovers.may_return(now=99.0 + MIN_STAY)
    assert takeovers.may_return(now=100.0 + MIN_STAY)
    takeovers.on_takeover(now=100.0 + REPEAT_WINDOW)
    assert takeovers.may_return(now=100.0 + REPEAT_WINDOW)


def test_a_stall_delays_the_return() -> None:
    takeovers = Takeovers()
    takeovers.on_stall(now=0.0)
    assert not takeovers.may_return(now=MIN_STAY - 1)
    assert takeovers.may_return(now=MIN_STAY)
