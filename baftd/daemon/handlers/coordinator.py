"""Dispatch of the coordinator's events to the components on this node."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from baftd.checkpoint.commit.events import (
    ApplyRetention,
    CheckpointCommitted,
    CheckpointQuarantined,
    CommitWithdrawn,
    CoordinatorEvent,
    JobFinished,
    NodeNotJoined,
    PublishView,
    StepAborted,
    TierAborted,
    WriteManifest,
)
from baftd.checkpoint.commit.peer import MIN_AUX_SECONDS
from baftd.daemon.durable.writer import DurableWriter
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.waiters import SaveWaiters
from baftd.daemon.runtime.context import DaemonContext
from baftd.wire.messages import Saved

__all__ = ["CoordinatorHandler"]


class CoordinatorHandler:
    """Listens to the coordinator.

    `release` frees a finished job's memory, and is called before the ranks are notified. `tick_within` schedules the
    coordinator's next tick no later than the given number of seconds from now.
    """

    def __init__(
        self,
        context: DaemonContext,
        jobs: Mapping[str, LocalJob],
        waiters: SaveWaiters,
        durable: DurableWriter | None,
        release: Callable[[LocalJob], None],
        tick_within: Callable[[float], None],
    ) -> None:
        self._context = context
        self._jobs = jobs
        self._waiters = waiters
        self._durable = durable
        self._release = release
        self._tick_within = tick_within
        waiters.durable_path = self._durable_path

    def __call__(self, name: str, event: CoordinatorEvent) -> None:
        """Handle one event. Never raises. Events for jobs that are not open on this node are ignored."""
        job = self._jobs.get(name)
        if job is None or job.closed:
            return
        try:
            self._dispatch(job, event)
        except Exception:
            self._context.counters.add("internal_errors")
            job.log.exception("decision_not_taken", decision=type(event).__name__)

    def _dispatch(self, job: LocalJob, event: CoordinatorEvent) -> None:
        if isinstance(event, PublishView):
            job.apply(job.machine.apply_view(event.view))
            job.copy_watch.observe(event.view, self._context.clock())
            job.planner.sync_view()
            self._waiters.on_view(job)
            single_node = not self._context.coordinator.is_multi_node
            replicated = event.view.committed == event.view.peer and event.view.is_replicated_by_current_attempt
            if not single_node and event.view.replicating is None and not replicated:
                # No further step may follow for a long time, so make sure that this one gets replicated.
                self._tick_within(max(MIN_AUX_SECONDS, self._context.settings.copies_every))
        elif isinstance(event, NodeNotJoined):
            job.log.warning("taken_for_lost", note="this node was unresponsive for too long; rejoining")
            job.apply(job.machine.not_joined())
        elif isinstance(event, CheckpointCommitted):
            self._on_committed(job, event)
        elif isinstance(event, StepAborted):
            job.counters.add("dead")
            job.recorder.on_commit_failure("memory")
            job.incomplete.on_aborted(event.checkpoint, f"rank {event.rank}: {event.reason}", self._context.clock())
            job.log.info("dead", rank=event.rank, step=event.checkpoint.step, why=event.reason)
            self._waiters.on_step_aborted(job, event.checkpoint, f"rank {event.rank}: {event.reason}")
        elif isinstance(event, CheckpointQuarantined):
            job.counters.add("quarantined")
            where = [f"rank {rank} on node {node}" if node else f"rank {rank}, durable" for rank, node in event.ranks]
            step, epoch = event.checkpoint.step, event.checkpoint.epoch
            job.log.error("quarantined", step=step, epoch=epoch, ranks=where, why=event.reason)
            if job.token is not None and epoch == job.token.epoch:
                self._waiters.on_step_aborted(job, event.checkpoint, event.reason)
        elif isinstance(event, CommitWithdrawn):
            job.withdrawn_in = job.token
            job.log.warning("withdrawn", step=event.checkpoint.step, ranks=list(event.ranks), why=event.reason)
        elif isinstance(event, WriteManifest) and self._durable is not None:
            self._durable.write_manifest(job, event)
        elif isinstance(event, TierAborted) and event.tier == "peer":
            job.counters.add("not_copied")
            job.recorder.on_commit_failure("peer")
            job.copy_watch.record_failure(event.reason)
            job.log.debug("not_copied", step=event.checkpoint.step, rank=event.rank, why=event.reason)
        elif isinstance(event, TierAborted) and self._durable is not None:
            job.recorder.on_commit_failure("durable")
            self._durable.on_aborted(job, event)
        elif isinstance(event, ApplyRetention) and self._durable is not None:
            self._durable.retain(job, event)
        elif isinstance(event, JobFinished):
            self._on_finished(job, event)

    def _on_committed(self, job: LocalJob, event: CheckpointCommitted) -> None:
        job.recorder.on_commit(event.tier, event.checkpoint)
        if event.tier != "durable":
            job.withdrawn_in = None  # a commit needs every rank, so the node is back
        if event.tier == "memory":
            job.incomplete.on_committed()
            job.counters.add("snapshots")
            sealed_at = job.stats.record_commit(event.checkpoint.step)
            if sealed_at is not None:
                job.spans.add("commit", sealed_at, step=event.checkpoint.step)
            job.log.debug("committed", step=event.checkpoint.step, epoch=event.checkpoint.epoch, tier=event.tier)
        elif event.tier == "peer":
            job.counters.add("copied")
            job.log.debug("committed", step=event.checkpoint.step, epoch=event.checkpoint.epoch, tier=event.tier)
        elif self._durable is not None:
            job.planner.failures.on_durable(event.checkpoint.step, self._context.clock())
            self._durable.on_committed(job, event)

    def _durable_path(self, job: LocalJob) -> str:
        view = job.view
        if self._durable is None or view is None or view.durable is None:
            return ""
        return self._durable.path(job, view.durable)

    def _on_finished(self, job: LocalJob, event: JobFinished) -> None:
        job.recorder.on_finish()
        step = event.checkpoint.step if event.checkpoint is not None else 0
        if event.tier == "durable":
            path = self._durable.path(job, event.checkpoint) if self._durable and event.checkpoint else ""
            job.log.info("finished", step=step, tier="durable", path=path)
            try:
                self._release(job)
            finally:  # the step is durable even if its memory cannot be freed
                saved = Saved(step=step, tier="durable", path=path, note=job.divergence.problem)
                self._waiters.on_job_finished(job, saved)
            return
        if event.checkpoint is None:
            note = "no checkpoint was committed"
        elif self._durable is None:
            note = "no durable tier is configured (set durable_dir)"
        elif failure := self._durable.last_failure.get(job.name, ""):
            note = f"the step could not be made durable ({failure})"
        else:
            note = f"nothing was trained since step {step} was restored, so nothing new was written"
        note += f"; the slots stay in {job.arena.path} for memory_retention. {job.divergence.problem}".rstrip()
        job.log.warning("finished", step=step, tier="memory", note=note)
        self._waiters.on_job_finished(job, Saved(step=step, tier="memory", note=note))
