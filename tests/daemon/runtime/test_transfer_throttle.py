"""Transfers that nobody waits for yield to training, unless that starves them."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

import pytest

from baftd.daemon.runtime.priority import ThreadPriorities
from baftd.daemon.runtime.throttle import MIN_TRANSFER_RATE, RATE_CHECK_INTERVAL, UNTHROTTLED_BYTES, TransferThrottle


def in_a_thread(work: Callable[[], None]) -> None:
    """Nobody changes the priority of the tests."""
    failed: list[BaseException] = []

    def run() -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised again below
            failed.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join(30)
    assert not thread.is_alive()
    if failed:
        raise failed[0]


def test_a_transfer_takes_only_cores_that_nobody_wants_until_it_starves() -> None:
    now = 0.0
    priorities = ThreadPriorities()
    if "raise" in priorities.denied:
        pytest.skip("this process may not take priority back: its threads keep a share of a core")
    own = os.sched_getscheduler(0)
    pace = TransferThrottle(priorities, lambda: now)

    def work() -> None:
        nonlocal now
        pace(UNTHROTTLED_BYTES)
        assert os.sched_getscheduler(0) == own, "small state does not wait"
        for _ in range(10):
            assert pace(int(MIN_TRANSFER_RATE * RATE_CHECK_INTERVAL)) == 0.0
            assert os.sched_getscheduler(0) == os.SCHED_IDLE
            now += RATE_CHECK_INTERVAL / 2
        now += 2 * RATE_CHECK_INTERVAL
        pace(1 << 20)
        assert pace.starved
        assert os.sched_getscheduler(0) == own
        assert os.getpriority(os.PRIO_PROCESS, threading.get_native_id()) == os.getpriority(os.PRIO_PROCESS, 0)
        now += RATE_CHECK_INTERVAL / 10
        pace(int(MIN_TRANSFER_RATE * 2 * RATE_CHECK_INTERVAL))
        now += RATE_CHECK_INTERVAL
        pace(1 << 20)
        assert not pace.starved, "it moves again: it yields again"
        assert os.sched_getscheduler(0) == os.SCHED_IDLE

    in_a_thread(work)


def test_a_transfer_that_is_held_back_on_purpose_does_not_starve() -> None:
    now = 0.0
    rate = MIN_TRANSFER_RATE / 10
    pace = TransferThrottle(ThreadPriorities(), lambda: now, lambda nbytes: nbytes / rate)

    def work() -> None:
        nonlocal now
        for _ in range(20):
            now += pace(int(rate))
            now += 1e-3
        assert now > 2 * RATE_CHECK_INTERVAL
        assert not pace.starved

    in_a_thread(work)
