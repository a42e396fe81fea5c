"""Dispatch of the coordinator's events to the components on this node."""

from __future__ import annotations

import time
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
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.bad_state import find_bad_state
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.fallback import on_round_completed, on_round_failed
from baftd.daemon.runtime.context import DaemonContext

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
        release: Callable[[LocalJob], None],
        tick_within: Callable[[float], None],
    ) -> None:
        self._context = context
        self._jobs = jobs
        self._release = release
        self._tick_within = tick_within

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
            job.final_replication.advance()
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
            self._on_step_aborted(job, event)
        elif isinstance(event, CheckpointQuarantined):
            job.counters.add("quarantined")
            where = [f"rank {rank} on node {node}" if node else f"rank {rank}, durable" for rank, node in event.ranks]
            step, epoch = event.checkpoint.step, event.checkpoint.epoch
            job.log.error(
                "quarantined", step=step, epoch=epoch, ranks=where, why=job.equality.explain(step, event.reason)
            )
            job.refuse_step(event.checkpoint, event.reason)
            job.verifier.reports.on_abort(event.checkpoint, "")
            job.equality.on_quarantined(event)
            job.durable.advance()
        elif isinstance(event, CommitWithdrawn):
            job.end.lost_shards = event.ranks
            job.log.warning("withdrawn", step=event.checkpoint.step, ranks=list(event.ranks), why=event.reason)
        elif isinstance(event, WriteManifest) and self._context.tier is not None:
            job.durable.write_manifest(event)
        elif isinstance(event, TierAborted) and event.tier == "peer":
            job.counters.add("not_copied")
            job.recorder.on_commit_failure("peer")
            job.copy_watch.record_failure(event.reason)
            job.log.debug("not_copied", step=event.checkpoint.step, rank=event.rank, why=event.reason)
            self._persist_unreplicated(job, event.checkpoint)
            on_round_failed(job, event.checkpoint, event.reason)
        elif isinstance(event, TierAborted) and self._context.tier is not None:
            job.recorder.on_commit_failure("durable")
            job.durable.on_aborted(event)
        elif isinstance(event, ApplyRetention) and self._context.tier is not None:
            job.durable.retain(event)
        elif isinstance(event, JobFinished):
            job.recorder.on_finish()
            job.durable.on_finished(event)
            if event.tier == "durable":
                self._context.incidents.finished.pop(job.name, None)
                if bad := find_bad_state(job, has_finished=True):
                    self._context.incidents.finished[job.name] = job.machine.history.epoch, bad
                self._release(job)

    def _on_committed(self, job: LocalJob, event: CheckpointCommitted) -> None:
        job.recorder.on_commit(event.tier, event.checkpoint)
        job.equality.on_committed(event)
        if event.tier != "durable":
            job.end.lost_shards = ()  # a commit needs every rank, so the node is back
        if event.tier == "memory":
            job.incomplete.on_committed(event.checkpoint)
            job.verifier.reports.on_commit(event.checkpoint)
            job.counters.add("snapshots")
            sealed_at = job.stats.record_commit(event.checkpoint)
            if sealed_at is not None:
                job.spans.add("commit", sealed_at, step=event.checkpoint.step)
                job.planner.turnaround.on_commit(time.monotonic() - sealed_at * 1e-9)
            job.log.debug("committed", step=event.checkpoint.step, epoch=event.checkpoint.epoch, tier=event.tier)
        elif event.tier == "peer":
            job.counters.add("copied")
            on_round_completed(job, event.checkpoint)
            job.log.debug("committed", step=event.checkpoint.step, epoch=event.checkpoint.epoch, tier=event.tier)
        elif self._context.tier is not None:
            job.planner.failures.on_durable(event.checkpoint.step, self._context.clock())
            job.durable.on_committed(event.checkpoint)

    def _persist_unreplicated(self, job: LocalJob, checkpoint: CheckpointId) -> None:
        """Persist a step that a paced job could not replicate. Its ranks can then reuse the replicated step's slots."""
        view = job.view
        if self._context.tier is None or view is None or view.token is None or view.peer is None:
            return
        if job.machine.allocator.is_paced and (view.durable is None or view.durable <= view.peer):
            self._context.tasks.start(job.durable.request(view.token, checkpoint.step), f"durable write of {job.name}")

    def _on_step_aborted(self, job: LocalJob, event: StepAborted) -> None:
        step, reason = event.checkpoint.step, f"rank {event.rank}: {event.reason}"
        job.counters.add("dead")
        job.recorder.on_commit_failure("memory")
        job.incomplete.on_aborted(event.checkpoint, reason, self._context.clock())
        job.verifier.reports.on_abort(event.checkpoint, reason if job.is_registered(event.rank) else "")
        if not job.is_registered(event.rank):  # otherwise the rank has reported it here
            job.stats.record_skip(event.rank, step, event.reason[:4000])
        job.log.info("dead", rank=event.rank, step=step, why=event.reason)
        job.durable.requests.on_step_aborted(step, reason)
        job.durable.advance()
