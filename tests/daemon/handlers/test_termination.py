"""What a daemon asks others when its training processes are told to end."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from baftd.checkpoint.model.membership import NodeInfo
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.handlers.termination import TerminationHandler
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime.clients import Client
from baftd.wire.messages.nodes import InventoryReply, NodeReply, NodeRequest
from tests.support.bulk_nodes import two_nodes
from tests.support.images import make_slot


def test_all_ranks_of_a_node_have_the_others_asked_once(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A job that makes way ends all at the same time: with 512 nodes of 8 ranks that were 2 million questions."""
    asked: list[str] = []

    async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        asked.append(node)
        await asyncio.sleep(0)
        return InventoryReply(broken=node == "node-7")

    async def nodes(*, sure: bool) -> list[SimpleNamespace]:
        names = ["node-a", *(f"node-{number}" for number in range(1, 512))]
        return [SimpleNamespace(alive=True, info=NodeInfo(name, "0" * 32)) for name in names]

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (a, _, links):
            monkeypatch.setattr(links, "request", ask)
            monkeypatch.setattr(type(a.context.coordinator), "is_multi_node", True)
            monkeypatch.setattr(a.context.coordinator, "nodes", nodes)
            endings = TerminationHandler(
                a.context,
                cast("SnapshotHandler", None),
                RankFailureNotifier(a.context),
                SnapshotRequester(a.context, {}),
            )
            ranks = [cast("Client", SimpleNamespace(attempt_id="ab" * 16, token=None)) for _ in range(8)]
            assert await asyncio.gather(*(endings._has_dead_rank(a.job, rank) for rank in ranks)) == [True] * 8
            assert len(asked) == 511
            assert await endings._has_dead_rank(a.job, ranks[0])
            assert len(asked) == 2 * 511  # what was true then may have changed

    asyncio.run(body())
