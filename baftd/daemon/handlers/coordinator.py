"""Dispatch of the coordinator's events to the components on this node."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from baftd.checkpoint.commit.machine import (
    Committed,
    CoordinatorInstruction,
    Dead,
    Finished,
    GivenUp,
    NotJoined,
    Publish,
    Quarantined,
    Retain,
    Withdrawn,
    WriteManifest,
)
from baftd.checkpoint.commit.peer import LIGHT_SECONDS
from baftd.daemon.durable.writer import DurableWriter
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.job.waiters import Waiters
from baftd.daemon.runtime.context import Context
from baftd.wire.messages import Saved

__all__ = ["Decisions"]


class Decisions:
    """Listens to the coordinator.

    `release` frees a finished job's memory, and is called before the ranks are notified. `tick_within` schedules the
    coordinator's next tick no later than the given number of seconds from now.
    """

    def __init__(
        self,
        context: Context,
        jobs: Mapping[str, JobOnNode],
        waiters: Waiters,
        durable: DurableWriter | None,
        release: Callable[[JobOnNode], None],
        tick_within: Callable[[float], None],
    ) -> None:
        self._context = context
        self._jobs = jobs
        self._waiters = waiters
        self._durable = durable
        self._release = release
        self._tick_within = tick_within
        waiters.durable_path = self._path

    def __call__(self, name: str, news: CoordinatorInstruction) -> None:
        """Handle one event. Never raises. Events for jobs that are not open on this node are ignored."""
        job = self._jobs.get(name)
        if job is None or job.closed:
            return
        try:
            self._take(job, news)
        except Exception:
            self._context.counters.add("internal_errors")
            job.log.exception("decision_not_taken", decision=type(news).__name__)

    def _take(self, job: JobOnNode, news: CoordinatorInstruction) -> None:
        if isinstance(news, Publish):
            job.apply(job.core.take_view(news.view))
            job.copy_watch.look(news.view, self._context.clock())
            job.pacing.look()
            self._waiters.settle(job)
            single_node = not self._context.coordinator.several_nodes
            replicated = news.view.committed == news.view.peer and news.view.copied_now
            if not single_node and news.view.copying is None and not replicated:
                # No further step may follow for a long time, so make sure that this one gets replicated.
                self._tick_within(max(LIGHT_SECONDS, self._context.settings.copies_every))
        elif isinstance(news, NotJoined):
            job.log.warning("taken_for_lost", note="this node was unresponsive for too long; rejoining")
            job.apply(job.core.not_joined())
        elif isinstance(news, Committed):
            self._committed(job, news)
        elif isinstance(news, Dead):
            job.counters.add("dead")
            job.incomplete.dead(news.checkpoint, f"rank {news.rank}: {news.reason}", self._context.clock())
            job.log.info("dead", rank=news.rank, step=news.checkpoint.step, why=news.reason)
            self._waiters.dead(job, news.checkpoint, f"rank {news.rank}: {news.reason}")
        elif isinstance(news, Quarantined):
            job.counters.add("quarantined")
            where = [f"rank {rank} on node {node}" if node else f"rank {rank}, durable" for rank, node in news.ranks]
            step, epoch = news.checkpoint.step, news.checkpoint.epoch
            job.log.error("quarantined", step=step, epoch=epoch, ranks=where, why=news.reason)
        elif isinstance(news, Withdrawn):
            job.withdrawn_in = job.token
            job.log.warning("withdrawn", step=news.checkpoint.step, ranks=list(news.ranks), why=news.reason)
        elif isinstance(news, WriteManifest) and self._durable is not None:
            self._durable.write_manifest(job, news)
        elif isinstance(news, GivenUp) and news.tier == "peer":
            job.counters.add("not_copied")
            job.copy_watch.given_up(news.reason)
            job.log.debug("not_copied", step=news.checkpoint.step, rank=news.rank, why=news.reason)
        elif isinstance(news, GivenUp) and self._durable is not None:
            self._durable.given_up(job, news)
        elif isinstance(news, Retain) and self._durable is not None:
            self._durable.retain(job, news)
        elif isinstance(news, Finished):
            self._finished(job, news)

    def _committed(self, job: JobOnNode, news: Committed) -> None:
        if news.tier != "durable":
            job.withdrawn_in = None  # a commit needs every rank, so the node is back
        if news.tier == "memory":
            job.incomplete.committed()
            job.counters.add("snapshots")
            sealed_at = job.training.committed(news.checkpoint.step)
            if sealed_at is not None:
                job.spans.add("commit", sealed_at, step=news.checkpoint.step)
            job.log.debug("committed", step=news.checkpoint.step, epoch=news.checkpoint.epoch, tier=news.tier)
        elif news.tier == "peer":
            job.counters.add("copied")
            job.log.debug("committed", step=news.checkpoint.step, epoch=news.checkpoint.epoch, tier=news.tier)
        elif self._durable is not None:
            job.pacing.failures.durable(news.checkpoint.step, self._context.clock())
            self._durable.committed(job, news)

    def _path(self, job: JobOnNode) -> str:
        view = job.view
        if self._durable is None or view is None or view.durable is None:
            return ""
        return self._durable.path(job, view.durable)

    def _finished(self, job: JobOnNode, news: Finished) -> None:
        step = news.checkpoint.step if news.checkpoint is not None else 0
        if news.tier == "durable":
            path = self._durable.path(job, news.checkpoint) if self._durable and news.checkpoint else ""
            job.log.info("finished", step=step, tier="durable", path=path)
            self._release(job)
            self._waiters.finished(job, Saved(step=step, tier="durable", path=path, note=job.divergence.problem))
            return
        if news.checkpoint is None:
            note = "no checkpoint was committed"
        elif self._durable is None:
            note = "no durable tier is configured (set durable_dir)"
        elif failure := self._durable.last_failure.get(job.name, ""):
            note = f"the step could not be made durable ({failure})"
        else:
            note = f"nothing was trained since step {step} was restored, so nothing new was written"
        note += f"; the slots stay in {job.arena.path} for memory_retention. {job.divergence.problem}".rstrip()
        job.log.warning("finished", step=step, tier="memory", note=note)
        self._waiters.finished(job, Saved(step=step, tier="memory", note=note))
