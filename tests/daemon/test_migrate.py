"""Taking jobs into Redis when something goes wrong on the way: it can be done again, and one job stops no other."""

from __future__ import annotations

import asyncio
import errno
import json

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.membership import NodeInfo
from baftd.coordination.inprocess import InProcessCoordinator
from baftd.daemon.migrate import MigrationResult, migrate_jobs
from baftd.daemon.runtime.state_files import JournalFiles
from baftd.memory.journal import FileOps
from baftd.settings import Settings
from scripts.harness.daemon import RunDirs
from scripts.harness.redis_server import RedisServer


class DiesAtTheEnd(FileOps):
    """Cannot replace a job's `coordinator.json` once Redis has the history."""

    def __init__(self, job: str) -> None:
        self.renames = 0
        self._job = job

    def rename(self, source: str, destination: str) -> None:
        if destination.endswith(f"/{self._job}/coordinator.json"):
            self.renames += 1
            if self.renames == 2:  # the first: the daemon's own coordinator opens the job
                raise OSError(errno.EIO, "Input/output error", destination)
        super().rename(source, destination)


async def train_alone(settings: Settings, *jobs: str) -> None:
    coordinator = InProcessCoordinator(
        settings.state_dir, policy=CommitPolicy(), files=JournalFiles(), random_bits=lambda: 1, clock=lambda: 0.0
    )
    await coordinator.start(NodeInfo(settings.node, "1" * 32), lambda job, event: None)
    for job in jobs:
        plan = await coordinator.plan(job, [], world=1, fresh=True)
        await coordinator.open_epoch(job, "a" * 32, plan, world=1, expected=0)
    await coordinator.close()


async def take(settings: Settings, only: str | None = None, ops: FileOps | None = None) -> list[MigrationResult]:
    return [one async for one in migrate_jobs(settings, only, ops=ops)]


def test_what_ended_halfway_is_done_again(run_dirs: RunDirs, redis_server: RedisServer) -> None:
    settings = run_dirs.settings(redis=redis_server.url)

    def owner(job: str) -> str:
        return str(json.loads((settings.state_dir / job / "coordinator.json").read_text())["coordinator"])

    async def scenario() -> None:
        await train_alone(settings, "bert", "gpt", "vit")
        assert [(one.job, one.epoch) for one in await take(settings, "vit")] == [("vit", 1)]
        bert, gpt = await take(settings, ops=DiesAtTheEnd("bert"))
        assert "Input/output error" in str(bert.error)
        assert (gpt.epoch, gpt.error) == (1, None)
        assert [owner(job) for job in ("bert", "gpt", "vit")] == ["in-process", "redis", "redis"]
        assert await take(settings) == [MigrationResult("bert", epoch=1)]
        assert owner("bert") == "redis"

    asyncio.run(scenario())


def test_a_job_without_a_history_is_nobody_s(run_dirs: RunDirs, redis_server: RedisServer) -> None:
    settings = run_dirs.settings(redis=redis_server.url)
    (settings.state_dir / "gpt").mkdir(parents=True)

    async def scenario() -> None:
        coordinator = InProcessCoordinator(
            settings.state_dir, policy=CommitPolicy(), files=JournalFiles(), random_bits=lambda: 1, clock=lambda: 0.0
        )
        await coordinator.start(NodeInfo(settings.node, "1" * 32), lambda job, event: None)
        await coordinator.view("gpt")
        await coordinator.close()
        assert await take(settings) == [MigrationResult("gpt")]
        assert not (settings.state_dir / "gpt" / "coordinator.json").exists()

    asyncio.run(scenario())
