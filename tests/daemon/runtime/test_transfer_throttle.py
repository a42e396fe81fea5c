"""Transfers that nobody waits for yield to training, unless that starves them."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

import pytest

from baftd.daemon.runtime.priority import Priorities
from baftd.daemon.runtime.throttle import AT_ONCE, LOOK_EVERY, STARVED, Yielding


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
    priorities = Priorities()
    if "raise" in priorities.refused:
        pytest.skip("this process may not take priority back: its threads keep a share of a core")
    own = os.sched_getscheduler(0)
    pace = Yielding(priorities, lambda: now)

    def work() -> None:
        nonlocal now
        pace(AT_ONCE)
        assert os.sched_getscheduler(0) == own, "small state does not wait"
        for _ in range(10):
            assert pace(int(STARVED * LOOK_EVERY)) == 0.0
            assert os.sched_getscheduler(0) == os.SCHED_IDLE
            now += LOOK_EVERY / 2
        now += 2 * LOOK_EVERY
        pace(1 << 20)
        assert pace.starved
        assert os.sched_getscheduler(0) == own
        assert os.getpriority(os.PRIO_PROCESS, threading.get_native_id()) == os.getpriority(os.PRIO_PROCESS, 0)
        now += LOOK_EVERY / 10
        pace(int(STARVED * 2 * LOOK_EVERY))
        now += LOOK_EVERY
        pace(1 << 20)
        assert not pace.starved, "it moves again: it yields again"
        assert os.sched_getscheduler(0) == os.SCHED_IDLE

    in_a_thread(work)


def test_a_transfer_that_is_held_back_on_purpose_does_not_starve() -> None:
    now = 0.0
    rate = STARVED / 10
    pace = Yielding(Priorities(), lambda: now, lambda nbytes: nbytes / rate)

    def work() -> None:
        nonlocal now
        for _ in range(20):
            now += pace(int(rate))
            now += 1e-3
        assert now > 2 * LOOK_EVERY
        assert not pace.starved

    in_a_thread(work)
