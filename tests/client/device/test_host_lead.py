"""A host that runs several steps ahead of its device, with a daemon that chooses the number of slots."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import pytest

from baft_client.source import OutcomeKind
from scripts.harness.daemon import wait_until
from tests.support.device_job import TIMEOUT, DeviceJob
from tests.support.idle_job import slot_files

DEFAULT_SLOTS = 3
STEPS = 30
SETTLED_BY = 20


def train_ahead(job: DeviceJob, lead: int) -> tuple[list[int], set[int]]:
    """Train with the device `lead` steps behind at every boundary. Return the missed and the committed steps.

    The host waits for everything that the daemon can do meanwhile, so only the number of slots decides the misses.
    """
    sim, state = job.sim, job.session._state
    blocked: deque[tuple[int, int]] = deque()
    pending: deque[int] = deque()
    missed, committed = [], set()

    def finish_oldest_step() -> None:
        step, ticket = blocked.popleft()
        sim.release(ticket)
        if step in pending:
            wait_until(lambda: state.committed.get("memory") == step, f"the commit of step {step}", timeout=TIMEOUT)
            committed.add(pending.popleft())

    for _ in range(STEPS):
        while len(blocked) > (0 if state.must_register else lead):
            finish_oldest_step()
        if state.must_register:  # unpinning the old slots waits for the device
            job.train(1)
            continue
        if len(pending) + 1 < state._slot_count:  # one slot holds the committed step
            job.wait_for_slot()
        ticket = sim.hold(job.streams[0])
        outcome = job.boundary()
        blocked.append((job.step, ticket))
        (pending if outcome.kind is OutcomeKind.BEGAN else missed).append(job.step)
        job.next_step()
    while blocked:
        finish_oldest_step()
    return missed, committed


@pytest.mark.sample("cuda-2-1", "ascend-3-2")
@pytest.mark.parametrize(("lead", "spares"), [(1, 0), (2, 1), (3, 2)])
def test_a_host_that_is_ahead_gets_spare_slots_and_then_commits_every_step(
    new_job: Callable[..., DeviceJob], lead: int, spares: int
) -> None:
    job = new_job().start()
    assert job.daemon.dirs.settings().slots == "auto"
    missed, committed = train_ahead(job, lead)
    assert job.session.counters.declares == 1 + spares
    assert len(slot_files(job.daemon.dirs, job.name)) == DEFAULT_SLOTS + spares
    assert bool(missed) == bool(spares)
    assert committed >= set(range(SETTLED_BY, job.step + 1))
    job.close()
    assert job.restore() == job.step
