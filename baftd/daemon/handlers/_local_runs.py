"""Know what this node's `baftd run` can do for an operator, whichever release it is of.

A `baftd run` lasts as long as its job, so it can be older than its daemon:

- From 0.5.0 on, it reports its ranks' progress and asks the daemon for requests.
- With `--nnodes`, that of 0.4.0 does neither, but obeys the roster. The daemon reports to the roster on its behalf.
- Any other takes no requests, and is recognized only as an ancestor of its trainers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from baftd.checkpoint.model._incident import Evidence, Progress, Request
from baftd.checkpoint.model._roster import RunReport
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.system.processes import find_process
from baftd.system.procfs import SHIM_TITLE
from baftd.wire.messages._operating import RunState, TrainerState


def find_rollback(job: LocalJob | None, epoch: int) -> Request | None:
    """Return a request if `baftd restore`, and no other attempt, has fenced `epoch`.

    This is read from the history, so no notice of it can get lost.
    """
    if job is None or job.token is None or not 0 < epoch < job.token.epoch:
        return None
    later = [metadata.token for metadata in job.machine.history.epochs() if metadata.token.epoch > epoch]
    is_manual = {token.is_manual for token in later if not token.is_provisional}
    return Request(kind="rollback", at=epoch) if is_manual == {True} else None


@dataclass
class _OlderAttempt:
    """An attempt of a `baftd run` of 0.4.0, which stops reporting its job and epoch when its ranks exit."""

    instance: str
    generation: int
    job: str
    epoch: int
    progress: Progress | None = None


class LocalRuns:
    """Describes the runs on this node, and completes the reports of the older ones."""

    def __init__(self, context: DaemonContext, clients: ClientTable, jobs: Mapping[str, LocalJob]) -> None:
        self._context = context
        self._clients = clients
        self._jobs = jobs
        self._older: dict[str, _OlderAttempt] = {}
        """By the name of the roster, which need not be that of the job."""

    def describe(self, job: str) -> RunState:
        """Return the state of the job's latest run, and how it relates to the ranks that are training here."""
        board = self._context.incidents
        is_running = board.is_running(job) or self._context.roster(job) is not None
        ranks = {rank.token.epoch: rank for rank in self._clients.of_job(job) if rank.is_training and rank.token}
        trainers = TrainerState()
        if ranks:
            epoch = max(ranks)
            trainers = TrainerState(
                epoch=epoch,
                has_run=is_running or _descends_from_run(ranks[epoch]),
                is_watched=is_running and self._watched_epoch(job) >= epoch,
            )
        return RunState(is_running, board.account(job), board.pending(job), trainers)

    def is_restored(self, name: str) -> bool:
        """Return whether `baftd restore` has opened the job's newest epoch."""
        job = self._jobs.get(name)
        return job is not None and job.token is not None and job.token.is_manual

    def _watched_epoch(self, job: str) -> int:
        older = [attempt.epoch for attempt in self._older.values() if attempt.job == job]
        return max([self._context.incidents.epoch(job), *older])

    def complete(self, roster: str, report: RunReport, now: float) -> RunReport:
        """Add the progress and a rollback to a report of 0.4.0. `now` is the time on the roster's clock."""
        if (attempt := self._follow_attempt(roster, report)) is None:
            return report
        if (job := self._jobs.get(attempt.job)) is not None:
            attempt.progress = self._read_progress(job, attempt, now)
        if (rollback := find_rollback(job, attempt.epoch)) is not None:
            report = replace(report, evidence=Evidence(steps=report.steps, request=rollback, progress=attempt.progress))
        current = self._context.roster(attempt.job)
        is_first = current is not None and self._context.node in current.members[:1]
        return replace(report, progress=attempt.progress) if is_first or report.state != "running" else report

    def _follow_attempt(self, roster: str, report: RunReport) -> _OlderAttempt | None:
        attempt = self._older.pop(roster, None)
        if report.command or report.state not in ("running", "stopping", "ended", "done"):
            return None
        if attempt and (attempt.instance, attempt.generation) != (report.instance, report.generation):
            attempt = None
        if report.epoch and (attempt is None or (attempt.job, attempt.epoch) != (report.job, report.epoch)):
            attempt = _OlderAttempt(report.instance, report.generation, report.job, report.epoch)
        if attempt is not None:
            self._older[roster] = attempt
        return attempt

    def _read_progress(self, job: LocalJob, attempt: _OlderAttempt, now: float) -> Progress | None:
        epoch = job.machine.history.find(attempt.epoch)
        if epoch is None or not (ranks := self._clients.of_attempt(job.name, epoch.token.incarnation)):
            return attempt.progress
        resumed = max(epoch.parent.step if epoch.parent else 0, ranks[0].resume.initial_step or 0)
        known = attempt.progress or Progress(job=job.name, resumed=resumed, step=resumed)
        step = min(rank.step for rank in ranks)
        if step <= known.step:
            return known
        return replace(
            known, step=step, last_at=now, first_step=known.first_step or step, first_at=known.first_at or now
        )


def _descends_from_run(trainer: Client) -> bool:
    """Return True if a `baftd run` has started the trainer. False also if this daemon cannot see its processes."""
    process = find_process(trainer.pid) if trainer.pid_visible else None
    while process is not None and process.parent:
        try:
            if Path(f"/proc/{process.parent}/comm").read_bytes().strip() == SHIM_TITLE:
                return True
        except OSError:  # It has exited, or is hidden.
            return False
        process = find_process(process.parent)
    return False
