"""The expiry of idle jobs' memory."""

import asyncio
from types import SimpleNamespace

import pytest

from baftd.daemon import gc
from baftd.memory.arena import SweptJob
from tests.support.images import token


@pytest.mark.parametrize(("token_afterwards", "expected"), [(token(1), ["gpt"]), (token(2), [])])
def test_a_job_that_has_run_again_during_its_expiry_keeps_its_memory(monkeypatch, token_afterwards, expected):
    job = SimpleNamespace(token=token(1), view=None)
    removed, tasks = [], []

    async def fail_to_persist(name, persist_timeout):
        job.token = token_afterwards
        return "step 2 exists only in memory"

    reclaimer = SimpleNamespace(
        reclaim=None,
        evict=None,
        releasable_bytes=None,
        is_active=lambda name: False,
        in_use=lambda name: False,
        reason_to_keep=fail_to_persist,
        remove=lambda name, why, lost: removed.append(name),
    )
    context = SimpleNamespace(
        root=SimpleNamespace(jobs=lambda: ["gpt"]),
        settings=SimpleNamespace(memory_retention=0.0),
        tasks=SimpleNamespace(start=lambda work, name: tasks.append(work)),
        clock=lambda: 0.0,
        coordinator=None,
        tier=None,
    )
    monkeypatch.setattr(gc, "MemoryReclaimer", lambda *args: reclaimer)
    monkeypatch.setattr(gc, "sweep", lambda root, **options: [SweptJob("gpt", "/gpt", 1, "untouched")])
    gc.GarbageCollector(context, None, {"gpt": job}, None).start()
    (first_sweep,) = tasks
    asyncio.run(first_sweep)
    assert removed == expected
