"""The durable tier is fenced beside the bytes of a restore: they do not wait for a slow directory, and no start
goes on before it is fenced."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.restore import Restore
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.runtime.workers import WorkerPools
from baftd.errors import Fenced
from baftd.wire.messages.nodes.restore import LoadShardsReply

TOKEN = FencingToken(2, "b" * 32)
AFRESH = RestorePlan(None, None, 0, 1, {}, (), 0)


class Tier:
    """A durable tier that opens an epoch only when shards are being brought."""

    def __init__(self, refuses: bool) -> None:
        self.bringing = threading.Event()
        self.opened: list[FencingToken] = []
        self.refuses = refuses

    def open_epoch(self, job: str, token: FencingToken) -> None:
        """Fence, or find out that the token itself is an older one."""
        assert self.bringing.wait(20), "nothing is brought until the tier is fenced"
        if self.refuses:
            raise Fenced(f"job {job}: overtaken.")
        self.opened.append(token)

    def sweep(self, job: str, *, skip_committed: bool = False) -> None:
        """Nothing was left."""


def bring(tier: Tier) -> RestorePlan:
    """Restore a rank on one node."""

    async def ask(node: str, message: Any, *, timeout: float) -> LoadShardsReply:
        tier.bringing.set()
        return LoadShardsReply()

    async def history(job: str) -> Any:
        return SimpleNamespace(token=TOKEN, rollback=None, head=None)

    async def run() -> RestorePlan:
        workers = WorkerPools()
        coordinator = SimpleNamespace(history=history)
        context: Any = SimpleNamespace(node="node-a", tier=tier, workers=workers, ask=ask, coordinator=coordinator)
        job: Any = SimpleNamespace(name="job", context=context, highest_step=0)
        restore = Restore(job, RestoreSpec(TOKEN.incarnation, 1, {0: "node-a"}), (JobSurvey((), {}, {}), AFRESH))
        try:
            await restore.load(TOKEN)
            return restore.plan
        finally:
            workers.close()

    return asyncio.run(run())


def test_shards_are_brought_meanwhile() -> None:
    tier = Tier(refuses=False)
    assert bring(tier) == AFRESH
    assert tier.opened == [TOKEN]


def test_a_start_that_is_overtaken_there_does_not_go_on() -> None:
    with pytest.raises(Fenced, match="overtaken"):
        bring(Tier(refuses=True))
