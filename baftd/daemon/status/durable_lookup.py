"""Find a job's newest usable durable checkpoint when the coordinator knows none.

The coordinator remembers only the last durable step. If that has diverged, is damaged, or a restart has abandoned it,
only the tier can tell which older one is left. It is asked once for each such change, which takes a listing and one
small read. A job that is not open gets no views, so the commands that change its checkpoints mark its record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from weakref import WeakKeyDictionary

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.view import JobView
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.activity import JobActivity, SavedCheckpoint
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.status.job_summary import is_resumable_from_durable
from baftd.errors import BaftError
from baftd.storage.base.interface import DurableCheckpoint, Tier

__all__ = ["DurableLookup"]

RETRY_DELAY = 60.0
"""Seconds before a tier that could not be read is asked again."""


class _Question(NamedTuple):
    """What the answer of a lookup depends on."""

    epoch: int
    durable: CheckpointId | None
    marks: tuple[Divergence, ...]
    quarantined: tuple[CheckpointId, ...]
    damaged: tuple[CheckpointId, ...]


class DurableLookup:
    """Corrects the durable checkpoint in the jobs' records. Use only on the event loop."""

    def __init__(self, context: DaemonContext, jobs: Mapping[str, LocalJob]) -> None:
        self._context = context
        self._jobs = jobs
        self._answered: WeakKeyDictionary[LocalJob, _Question] = WeakKeyDictionary()
        self._running: asyncio.Task[None] | None = None
        """There is one at a time, so that a hung tier occupies only one worker thread."""
        self._retry_at = 0.0

    def advance(self) -> None:
        """Begin to look up the jobs that need it, unless a lookup is running."""
        context, tier = self._context, self._context.tier
        for job, question in list(self._answered.items()):
            if question != _question_of(job):  # The record has moved on, even if the same question comes up again.
                del self._answered[job]
        is_running = self._running is not None and not self._running.done()
        if tier is None or is_running or context.is_shutting_down or context.clock() < self._retry_at:
            return
        if due := [record for record in list(context.activity.records.values()) if self._is_due(record)]:
            self._running = context.tasks.start(self._look_up(tier, due), "lookup of durable checkpoints")

    async def wait(self, timeout: float) -> None:
        """Wait at most `timeout` seconds for the running lookup."""
        if self._running is not None and not self._running.done():
            await asyncio.wait({self._running}, timeout=timeout)

    def _is_due(self, record: JobActivity) -> bool:
        if (job := self._jobs.get(record.name)) is None:
            return record.needs_durable_lookup
        return _question_of(job) is not None and (record.needs_durable_lookup or job not in self._answered)

    async def _look_up(self, tier: Tier, records: Iterable[JobActivity]) -> None:
        for record in filter(self._is_due, records):
            try:
                await self._correct(tier, record)
            except (BaftError, OSError) as error:  # The host's faults report it.
                record.needs_durable_lookup = True
                self._context.log.debug(
                    "query_failed", job=record.name, query="newest durable checkpoint", why=str(error)
                )
                self._retry_at = self._context.clock() + RETRY_DELAY

    async def _correct(self, tier: Tier, record: JobActivity) -> None:
        """Record the tier's answer, unless the job has changed in the meantime."""
        name, coordinator = record.name, self._context.coordinator
        job = self._jobs.get(name)
        question = _question_of(job)
        record.needs_durable_lookup = False
        if job is not None and job.view is not None:
            view, history = job.view, job.machine.history
        else:
            view, history = await coordinator.view(name), (await coordinator.history(name)).copy()
        header = await self._find(tier, name, history, view)

        has_changed = self._jobs.get(name) is not job or _question_of(job) != question
        if has_changed or record.needs_durable_lookup:
            record.needs_durable_lookup = True
            return
        if job is not None and question is not None:
            self._answered[job] = question
        if header is None:
            record.checkpoints.pop("durable", None)
            return
        found = header.checkpoint
        saved_at = record.snapshot_time(found) if job is None else job.recorder.describe(found).saved_at
        record.checkpoints["durable"] = SavedCheckpoint(found.epoch, found.step, saved_at or header.written_at or None)

    async def _find(self, tier: Tier, name: str, history: History, view: JobView) -> DurableCheckpoint | None:
        query = self._context.workers.query_storage
        stored = await query(tier.checkpoint_ids, name)
        candidates = [checkpoint for checkpoint in stored if is_resumable_from_durable(history, view, checkpoint)]
        for checkpoint in sorted(candidates, key=history.order, reverse=True):
            for header in await query(tier.read_headers, name, [checkpoint]):
                return header
        return None


def _question_of(job: LocalJob | None) -> _Question | None:
    """Return None unless the job is open and needs a lookup that would not compete with its restore."""
    if job is None or job.closed:
        return None
    view, history = job.view, job.machine.history
    if view is None or history.head is None or is_resumable_from_durable(history, view, view.durable):
        return None
    has_written_nothing = history.head.parent is None and view.durable is None
    if has_written_nothing or job.recorder.record.state == "starting":
        return None
    return _Question(history.epoch, view.durable, history.head.divergences, view.quarantined, view.damaged_durable)
