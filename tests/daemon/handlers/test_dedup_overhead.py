"""A job whose full copies force a long snapshot interval is deduplicated, but only for a large gain."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.daemon.handlers.dedup import MIN_MEASURED_STEPS, DedupHandler
from baftd.wire.messages.equality import DeclaredFingerprints
from scripts.harness.daemon import RunDirs

GIB = 1 << 30
TOKEN = FencingToken(1, "a" * 32)
HELD = [TensorEntry(f"w{n}", "U8", (GIB,), GIB, "stable", (GIB,), ((0, GIB),)) for n in range(4)]


async def _call(function: Any, *arguments: Any) -> Any:
    return function(*arguments)


@pytest.mark.parametrize(
    ("changes", "switches"),
    [
        pytest.param({}, True, id="a long interval"),
        pytest.param({"world": 2}, False, id="too few replicas"),
        pytest.param({"every": 4}, False, id="a short interval"),
        pytest.param({"step_seconds": 0.01}, False, id="little work at risk"),
        pytest.param({"copy_bound": False}, False, id="the cost is not in the copy"),
        pytest.param({"available": 35 * GIB}, False, id="no memory for both layouts"),
        pytest.param({"deduplicate": "never"}, False, id="never"),
    ],
)
def test_switch(run_dirs: RunDirs, changes: dict[str, Any], switches: bool) -> None:
    case: dict[str, Any] = {
        "world": 4, "every": 40, "step_seconds": 1.0, "copy_bound": True, "available": 64 * GIB, "deduplicate": "auto",
    } | changes  # fmt: skip

    async def run() -> None:
        started: list[asyncio.Future[None]] = []
        context, job = MagicMock(tier=None), MagicMock(token=TOKEN, layouts={})
        context.settings = run_dirs.settings(interval="auto", deduplicate=case["deduplicate"])
        context.coordinator.is_multi_node = False
        context.workers.urgent = _call
        context.available_memory.return_value = case["available"]
        context.clock.return_value = 0.0
        context.tasks.start = lambda work, _name: started.append(asyncio.ensure_future(work))
        clients: list[Any] = [
            SimpleNamespace(rank=rank, world=case["world"], token=TOKEN, alive=True, peer=rank)
            for rank in range(case["world"])
        ]
        job.clients.of_job.return_value = clients
        job.is_registered.return_value = False
        job.replicas.placement.promised_bytes = 0
        job.planner.configure_mock(latest_step=0, stride=1, is_copy_bound=case["copy_bound"])
        job.view.cadence.every, job.progress.median_step = case["every"], case["step_seconds"]
        handler = DedupHandler(context)
        options = {"aux_bytes": 0, "fingerprints": DeclaredFingerprints()}
        plans = [await handler.register(job, client, TOKEN, HELD, (), **options) for client in clients]
        assert plans == [None] * len(clients)
        job.is_registered.return_value = True
        job.layouts = {client.rank: {"stable": 4 * GIB} for client in clients}

        job.planner.latest_step = MIN_MEASURED_STEPS
        handler.review(job)
        await asyncio.gather(*started)
        assert context.server.send.call_count == (len(clients) if switches else 0)

        job.planner.is_copy_bound = False  # deduplication has helped, which is no reason to switch back
        plans = [await handler.register(job, client, TOKEN, HELD, (), **options) for client in clients]
        assert [plan and plan.nbytes for plan in plans] == [(GIB,) * 4 if switches else None] * len(clients)
        assert ("overhead budget" in handler.layout_fields(job, TOKEN).get("dedup_reason", "")) == switches

    asyncio.run(run())
