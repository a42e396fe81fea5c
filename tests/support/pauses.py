"""Pause a test's daemons at seeded moments, to expose tests that assume a prompt daemon."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from scripts.harness.daemon import Daemon

MAX_PAUSE = 0.3
"""Seconds. Well below the tests' node leases, so that a paused daemon is late but not lost."""
MEAN_GAP = 0.2


def draw_pauses(seed: str) -> Iterator[tuple[float, float, float]]:
    """Yield the seconds until the next pause, its length, and a fraction that selects the daemon."""
    rng = random.Random(seed)
    while True:
        yield 0.02 + rng.expovariate(1 / MEAN_GAP), rng.uniform(0.02, MAX_PAUSE), rng.random()


@contextmanager
def pausing_daemons(seed: str) -> Iterator[None]:
    """Keep pausing the daemons that this process has started through `Daemon`, one at a time."""
    done = threading.Event()

    def run() -> None:
        for gap, length, choice in draw_pauses(seed):
            if done.wait(gap):
                return
            if daemons := list(Daemon.started):
                with daemons[int(choice * len(daemons))].paused():
                    done.wait(length)

    thread = threading.Thread(target=run, name="pause-daemons")
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(30)
