"""When a write stops waiting for a throttled store."""

import pytest

from baftd.daemon.job.durable.store_wait import StoreWait


@pytest.mark.parametrize(
    ("is_periodic", "blocks_snapshots", "bytes_per_second", "gives_up_at"),
    [(True, True, 0, 30), (True, False, 0, None), (False, True, 0, None), (True, True, 1, None)],
)
def test_only_a_stalled_periodic_write_yields_to_snapshots(
    is_periodic, blocks_snapshots, bytes_per_second, gives_up_at
):
    wait = StoreWait()

    def gives_up(now):
        wait.on_throttled(now, waited=now, written=now * bytes_per_second)
        return wait.should_give_up(now, is_periodic=is_periodic, blocks_snapshots=blocks_snapshots)

    assert next(filter(gives_up, range(600)), None) == gives_up_at


def test_an_earlier_wait_does_not_count():
    wait = StoreWait()
    wait.on_throttled(100, waited=100, written=0)
    assert wait.stalled_seconds(200) == 0
    wait.on_throttled(700, waited=2, written=0)
    assert wait.stalled_seconds(700) == 2
