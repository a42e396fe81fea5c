"""Which nodes plan a prefetch between two attempts. Each plan asks every node of the cluster."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from baftd.daemon.recovery import spare

EMPTY = {"members": (), "lost": (), "unavailable": (), "evicted": {}}


def count_plans(monkeypatch, polls):
    """Follow a roster through `polls`, each a node rank and a fencing epoch. The node took part only in epoch 1."""
    monkeypatch.setattr(spare, "POLL_INTERVAL", 0)
    machine = SimpleNamespace(participates_in=lambda token: token == 1)
    job = SimpleNamespace(name="job", machine=machine, clients=SimpleNamespace(of_job=lambda name: []))
    remaining = iter(polls)

    def read_roster(name):
        if (poll := next(remaining, None)) is None:
            return None
        node_rank, job.token = poll
        job.view = SimpleNamespace(committed=job.token, peer=None, durable=None)
        role = ("spare", None) if node_rank is None else ("member", node_rank)
        return Mock(role_of=lambda node: role, successors={}, generation=2, phase="running", **EMPTY)

    async def follow():
        tasks = []
        start = SimpleNamespace(start=lambda work, name: tasks.append(asyncio.ensure_future(work)))
        context = Mock(node="a", roster=read_roster, tasks=start)
        spare.Spare(context, "job", prefetcher, {"job": job}, AsyncMock(), Mock()).update()
        await asyncio.wait_for(tasks[0], 10)

    prefetcher = AsyncMock(**{"plan.return_value": None})
    asyncio.run(follow())
    return prefetcher.plan.await_count


@pytest.mark.parametrize(
    ("polls", "plans"),
    [
        pytest.param([(3, 1), (3, 2)], 0, id="a member sees the new epoch before it is asked to load"),
        pytest.param([(3, 1), (2, 2)], 1, id="a member gets another node rank"),
        pytest.param([(3, 1), (None, 2), (3, 3)], 1, id="a member returns after a time as a spare"),
        pytest.param([(3, 2)], 1, id="a new member"),
    ],
)
def test_only_a_node_with_a_new_rank_plans_a_prefetch(monkeypatch, polls, plans):
    assert count_plans(monkeypatch, polls) == plans
