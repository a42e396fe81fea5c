"""Test the pauses behind --pause-daemons."""

from itertools import islice

from baftd.wire.credentials import is_stopped
from scripts.harness.daemon import wait_until
from tests.support.pauses import draw_pauses, pausing_daemons


def test_seed_determines_the_pauses():
    first, same, other = (list(islice(draw_pauses(seed), 20)) for seed in "aab")
    assert first == same != other


def test_daemon_is_paused_and_continues(daemon):
    with pausing_daemons("seed"):
        wait_until(lambda: is_stopped(daemon.pid), "a pause")
    assert daemon.status().pid == daemon.pid


def test_pause_does_not_thaw_a_frozen_daemon(daemon):
    daemon.freeze()
    with daemon.paused():
        pass
    assert is_stopped(daemon.pid)
