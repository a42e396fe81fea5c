"""A node joins again until the coordinator knows what it knows."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from baftd.checkpoint.commit.events import CommitPolicy, NodeJoined
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.ids import next_incarnation
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.recovery.planner import RestorePlan
from tests.support.bulk_nodes import JOB, two_nodes
from tests.support.images import make_slot

AFRESH = RestorePlan(None, None, 0, 1, {}, (), 0)
PATIENCE = 20.0


def test_a_node_joins_again_when_an_epoch_began_and_was_lost_meanwhile(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it says when it joins is older than that epoch, of which only the nodes know by then."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (_, node, _links):
            job, again = node.job, asyncio.Event()
            assert job.view is not None
            before = JobCoordinator(JOB, store=next_incarnation(job.view.store, 1), policy=CommitPolicy())
            emptied = JobCoordinator(JOB, store=next_incarnation(before.store, 1), policy=CommitPolicy())

            async def join(name: str, inventory: ShardInventory | None) -> NodeJoined:
                if before.token is None:
                    before.open_epoch("ab" * 16, AFRESH, world=1, expected=0, now=0.0)
                    job.apply(job.machine.apply_view(before.view))
                else:
                    again.set()
                ready = emptied.join(node.context.node, node.context.instance_id, inventory, 0.0)
                return next(event for event in ready.actions if isinstance(event, NodeJoined))

            monkeypatch.setattr(node.context.coordinator, "join", join)
            job.apply(job.machine.not_joined())
            await asyncio.wait_for(again.wait(), PATIENCE)
            await job.flush()
            assert emptied.token == before.token
            assert job.machine.is_joined

    asyncio.run(body())
