"""Migration of jobs, with their full history, from the in-process coordinator to Redis (`baftd adopt`).

The history is written to Redis first, and only then does the job's `coordinator.json` point to Redis. An interrupted
migration can be repeated.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

from baftd.checkpoint.model.ids import check_job_name
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.records import Record
from baftd.coordination.inprocess import InProcessCoordinator
from baftd.coordination.owner import FILE, Owner
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address
from baftd.daemon.runtime.coordinator_factory import policy_from_settings
from baftd.daemon.runtime.state_files import JournalFiles
from baftd.errors import BaftError, JobNameError, Unreachable
from baftd.memory.journal import FileOps
from baftd.settings import Settings
from baftd.settings.state_dir import node_state_dir

__all__ = ["MigrationResult", "migrate_jobs"]


@dataclass(frozen=True)
class MigrationResult:
    """The outcome of migrating one job."""

    job: str
    epoch: int = 0
    highest_step: int = 0
    error: BaftError | None = None
    """The error that left the job unchanged, if any."""


async def migrate_jobs(
    settings: Settings, only: str | None, *, ops: FileOps | None = None
) -> AsyncIterator[MigrationResult]:
    """Migrate the state directory's jobs that are not in Redis yet, or just the job `only`.

    No daemon may be running on the state directory. An error in one job does not stop the others. Raises `Unreachable`.
    """
    files, settings = JournalFiles(ops), replace(settings, state_dir=node_state_dir(settings))
    in_process, redis = (Owner(settings.state_dir, files, kind) for kind in ("in-process", "redis"))
    address = Address.read(
        settings.redis, settings.redis_password_file, settings.redis_ca, settings.redis_sentinel_password_file
    )
    coordinator = RedisCoordinator(
        address,
        policy=policy_from_settings(settings, durable=not settings.is_tier_off),
        lease=settings.node_lease,
        random_bits=lambda: secrets.randbits(64),
        clock=time.monotonic,
    )
    try:
        for job in files.directories(settings.state_dir):
            if not _is_job_name(job) or only not in (None, job) or not in_process.owns(job):
                continue
            try:
                records = await _read_records(settings, files, job)
                await coordinator.adopt(job, records)
                store = (await coordinator.view(job)).store
                if store:
                    redis.claim(job, settings.node, store)
                else:  # the job has no history, so it needs no owner
                    files.remove(settings.state_dir / job / FILE)
                history = await coordinator.history(job)
            except Unreachable:
                raise
            except BaftError as error:
                yield MigrationResult(job, error=error)
            except OSError as error:
                message = f"job {job}: {error.filename or settings.state_dir}: {error.strerror}; the job is unchanged."
                yield MigrationResult(job, error=BaftError(message, hint="Run `baftd adopt` again."))
            else:
                yield MigrationResult(job, history.epoch, history.highest_step)
    finally:
        await coordinator.close()


async def _read_records(settings: Settings, files: JournalFiles, job: str) -> tuple[Record, ...]:
    """Return all records that the in-process coordinator has stored for a job."""
    coordinator = InProcessCoordinator(
        settings.state_dir,
        policy=policy_from_settings(settings, durable=not settings.is_tier_off),
        files=files,
        random_bits=lambda: secrets.randbits(64),
        clock=time.monotonic,
    )
    await coordinator.start(NodeInfo(settings.node, ""), lambda job, event: None, only=job)
    try:
        return await coordinator.records(job)
    finally:
        await coordinator.close()


def _is_job_name(name: str) -> bool:
    try:
        check_job_name(name)
    except JobNameError:
        return False
    return True
