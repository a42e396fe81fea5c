"""Know what this node's `baftd run` can do for an operator.

A `baftd run` reports its ranks' progress and asks the daemon for requests. One that has yet to report, as after a
restart of the daemon, is recognized only as an ancestor of its trainers.
"""

from __future__ import annotations

from collections.abc import Mapping

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.supervision.model.incident import Request
from baftd.system.processes import find_process
from baftd.system.procfs import is_shim
from baftd.wire.messages.operating import RunState, TrainerState


def find_rollback(job: LocalJob | None, epoch: int) -> Request | None:
    """Return a request if `baftd restore`, and no other attempt, has fenced `epoch`.

    This is read from the history, so no notice of it can get lost.
    """
    if job is None or job.token is None or not 0 < epoch < job.token.epoch:
        return None
    later = [metadata.token for metadata in job.machine.history.epochs() if metadata.token.epoch > epoch]
    is_manual = {token.is_manual for token in later if not token.is_provisional}
    return Request(kind="rollback", at=epoch) if is_manual == {True} else None


class LocalRuns:
    """Describes the runs on this node."""

    def __init__(self, context: DaemonContext, clients: ClientTable, jobs: Mapping[str, LocalJob]) -> None:
        self._context = context
        self._clients = clients
        self._jobs = jobs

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
                is_watched=is_running and board.epoch(job) >= epoch,
            )
        return RunState(is_running, board.account(job), board.pending(job), trainers)

    def is_restored(self, name: str) -> bool:
        """Return whether `baftd restore` has opened the job's newest epoch."""
        job = self._jobs.get(name)
        return job is not None and job.token is not None and job.token.is_manual


def _descends_from_run(trainer: Client) -> bool:
    """Return True if a `baftd run` has started the trainer. False also if this daemon cannot see its processes."""
    process = find_process(trainer.pid) if trainer.pid_visible else None
    while process is not None and process.parent:
        try:
            if is_shim(process.parent):
                return True
        except OSError:  # It has exited, or is hidden.
            return False
        process = find_process(process.parent)
    return False
