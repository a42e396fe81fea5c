"""Find a job's newest usable durable checkpoint when the coordinator knows none.

The coordinator remembers only the last durable step. If that has diverged, or a restart has abandoned it, only the tier
can tell which older one is left. It is asked once for each such change, which takes a listing and one small read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import NamedTuple
from weakref import WeakKeyDictionary

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.activity import SavedCheckpoint
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.status._job_summary import is_resumable
from baftd.errors import BaftError
from baftd.storage.base.interface import Tier

__all__ = ["DurableLookup"]

RETRY_DELAY = 60.0
"""Seconds before a tier that could not be read is asked again."""


class _Question(NamedTuple):
    """What the answer of a lookup depends on."""

    epoch: int
    durable: CheckpointId | None
    marks: tuple[Divergence, ...]
    quarantined: tuple[CheckpointId, ...]


class DurableLookup:
    """Corrects the durable checkpoint in the records of open jobs. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._answered: WeakKeyDictionary[LocalJob, _Question] = WeakKeyDictionary()
        self._running: asyncio.Task[None] | None = None
        """There is one at a time, so that a hung tier occupies only one worker thread."""
        self._retry_at = 0.0

    def advance(self, jobs: Iterable[LocalJob]) -> None:
        """Begin to look up the jobs that need it, unless a lookup is running."""
        context, tier = self._context, self._context.tier
        is_running = self._running is not None and not self._running.done()
        if tier is None or is_running or context.is_shutting_down or context.clock() < self._retry_at:
            return
        if due := [job for job in jobs if _question_of(job) not in (None, self._answered.get(job))]:
            self._running = context.tasks.start(self._look_up(tier, due), "lookup of durable checkpoints")

    async def wait(self, timeout: float) -> None:
        """Wait at most `timeout` seconds for the running lookup."""
        if self._running is not None and not self._running.done():
            await asyncio.wait({self._running}, timeout=timeout)

    async def _look_up(self, tier: Tier, jobs: Iterable[LocalJob]) -> None:
        for job in jobs:
            question = _question_of(job)
            try:
                found = await self._find(tier, job)
            except (BaftError, OSError) as error:  # The host's faults report it.
                job.log.debug("query_failed", query="newest durable checkpoint", why=str(error))
                self._retry_at = self._context.clock() + RETRY_DELAY
                continue
            if question is None or question != _question_of(job):
                continue
            self._answered[job] = question
            record = job.recorder.record
            if found is None:
                record.checkpoints.pop("durable", None)
            else:
                record.checkpoints["durable"] = found

    async def _find(self, tier: Tier, job: LocalJob) -> SavedCheckpoint | None:
        query = self._context.workers.query_storage
        stored = await query(tier.checkpoint_ids, job.name)
        candidates = [checkpoint for checkpoint in stored if is_resumable(job, checkpoint)]
        for checkpoint in sorted(candidates, key=job.machine.history.order, reverse=True):
            for header in await query(tier.read_headers, job.name, [checkpoint]):
                saved_at = job.recorder.describe(checkpoint).saved_at or header.written_at or None
                return SavedCheckpoint(checkpoint.epoch, checkpoint.step, saved_at)
        return None


def _question_of(job: LocalJob) -> _Question | None:
    """Return None if the job needs no lookup, or if one would compete with its restore."""
    view, head = job.view, job.machine.history.head
    if job.closed or view is None or head is None or is_resumable(job, view.durable):
        return None
    has_written_nothing = head.parent is None and view.durable is None
    if has_written_nothing or job.recorder.record.state == "starting":
        return None
    return _Question(head.token.epoch, view.durable, head.divergences, view.quarantined)
