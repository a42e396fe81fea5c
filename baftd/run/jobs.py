"""Ask the daemon about the jobs of a run, and make their last steps durable."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from math import inf

from baftd.errors import BaftError, NothingRestorable, TryAgain, Unreachable, UsageError
from baftd.run.last_step import ExpectedStep
from baftd.run.liveness import AskFailures, Failures, RemoteRank
from baftd.settings import Settings
from baftd.supervision.last_steps import read_last_step
from baftd.supervision.rank_state import RankState
from baftd.wire.client import Connection
from baftd.wire.messages import (
    JobStatus,
    Message,
    PrefetchRequest,
    Reply,
    SaveReply,
    SaveRequest,
    StatusReply,
    StatusRequest,
)
from baftd.wire.messages.supervision import (
    AttemptEnded,
    FailuresReply,
    FailuresRequest,
    HeadReply,
    HeadRequest,
    RestartNotice,
    TerminationAhead,
)

__all__ = [
    "announce_end",
    "announce_restart",
    "announce_termination",
    "committed_step",
    "has_finished",
    "query_failures",
    "query_head",
    "query_remote_ranks",
    "request_prefetch",
    "save_last_step",
    "try_request",
]

SNAPSHOT_TIMEOUT = 3.0
"""Seconds that one save request waits for ranks on other nodes, which cannot commit a step without this node's."""
RETRY_INTERVAL = 0.2
STOPPING_INTERVAL = 2.0
"""Seconds between queries of a daemon that is stopping."""
QUERY_TIMEOUT = 3.0
PATIENT_TIMEOUT = 10.0
"""Seconds for a question that is not repeated soon. They include the wait for a delegate that has just been lost."""
SECONDS_PER_RANK, MAX_EXTRA_SECONDS = 0.005, 15.0


def timeout_for_all_nodes(base: float, world: int) -> float:
    """Return the seconds for a question that involves all nodes of a job with so many ranks."""
    return base + min(SECONDS_PER_RANK * world, MAX_EXTRA_SECONDS)


def _query_status(settings: Settings, job: str) -> StatusReply:
    """Return the daemon's status, with only `job`. Raises `Unreachable` if no daemon responds."""
    with Connection(settings.socket) as connection:
        reply = connection.request(StatusRequest(job=job, local=True), 10.0)
    assert isinstance(reply, StatusReply)
    return reply


def request_prefetch(settings: Settings, job: str) -> None:
    """Have the daemon fetch or verify the job's checkpoint while the command starts."""
    # Only an optimization. `resume()` fetches what is missing and reports any fault.
    try_request(settings, PrefetchRequest(job=job), 1.0)


def query_remote_ranks(
    settings: Settings, local: Sequence[RankState], *, only_notable: bool = False
) -> list[RemoteRank] | None:
    """Return the live ranks of the same job other than `local`, or None if the daemon cannot tell.

    With `only_notable`, the daemon may leave out all but rank 0 and the waiting ranks that it has heard from last.
    """
    request = StatusRequest(job=local[0].job, ranks=True, local=only_notable)
    reply = try_request(settings, request, timeout_for_all_nodes(PATIENT_TIMEOUT, local[0].world))
    if not isinstance(reply, StatusReply) or reply.ranks is None:
        return None
    known = {rank.rank for rank in local}
    return [RemoteRank(r.rank, r.node, r.step, r.waiting, r.silent) for r in reply.ranks if r.rank not in known]


def query_failures(settings: Settings, question: AskFailures, *, world: int = 0) -> Failures | None:
    """Return what the other nodes report about an attempt, or None if the daemon cannot tell."""
    request = FailuresRequest(question.job, question.epoch, question.max_downtime)
    reply = try_request(settings, request, timeout_for_all_nodes(QUERY_TIMEOUT, world))
    if not isinstance(reply, FailuresReply):
        return None
    return Failures(reply.ended_on, reply.died, reply.lost, reply.missing, reply.waiting)


def query_head(settings: Settings, job: str, *, ask_nodes: bool = False) -> HeadReply | None:
    """Return how far a job has come in the cluster, or None if the daemon cannot tell."""
    reply = try_request(settings, HeadRequest(job, ask_nodes))
    return reply if isinstance(reply, HeadReply) else None


def has_finished(settings: Settings, job: str) -> bool:
    """Return whether a job is known to have finished in the cluster. This may ask every node."""
    head = query_head(settings, job, ask_nodes=True)
    return head is not None and head.finished


def announce_end(settings: Settings, members: Sequence[RankState], rank: int) -> None:
    """Tell all nodes that the attempt of `members` is over. Without a daemon, they notice only that ranks are gone."""
    if epoch := max(member.epoch or 0 for member in members):
        try_request(settings, AttemptEnded(members[0].job, epoch, rank))


def announce_restart(settings: Settings, job: str, epoch: int) -> None:
    """Let the terminating trainers of an attempt exit early. Without this notice, they wait for their durable write."""
    try_request(settings, RestartNotice(job, epoch), 1.0)


def announce_termination(settings: Settings, ranks: Sequence[RankState]) -> None:
    """Tell the daemon that the running ones of `ranks` are terminated next. Otherwise it may report them as dead."""
    for job, attempt_id in sorted({(rank.job, rank.attempt_id) for rank in ranks if rank.is_attached}):
        try_request(settings, TerminationAhead(job, attempt_id), 1.0)


def try_request(settings: Settings, message: Message, timeout: float = QUERY_TIMEOUT) -> Reply | None:
    """Return the daemon's reply, or None if the request fails."""
    # An outage of the daemon or of Redis is reported elsewhere.
    with contextlib.suppress(BaftError), Connection(settings.socket, connect_timeout=1.0) as connection:
        return connection.request(message, timeout)
    return None


def request_despite_stall(settings: Settings, message: Message, is_canceled: Callable[[], bool]) -> Reply | None:
    """Like `try_request`, but repeat the request for up to `connect_timeout` while the daemon is unresponsive."""
    deadline = time.monotonic() + settings.connect_timeout
    while True:
        with Connection(settings.socket, connect_timeout=1.0) as connection:
            try:
                return connection.request(message, QUERY_TIMEOUT)
            except BaftError as error:
                is_stalled = isinstance(error, Unreachable) and not connection.daemon_absent
        if not is_stalled or is_canceled() or time.monotonic() >= deadline:
            return None
        time.sleep(RETRY_INTERVAL)


def committed_step(settings: Settings, job: str) -> int:
    """Return the newest step that a job has committed in any tier, or 0. Raises `Unreachable` without a daemon."""
    status = next(iter(_query_status(settings, job).jobs), None)
    return 0 if status is None else max([status.restored or 0, *status.committed.values()])


def save_last_step(
    settings: Settings,
    job: str,
    epoch: int | None,
    *,
    expected: ExpectedStep,
    report: Callable[[str], None],
    check: Callable[[], None],
) -> tuple[str, bool]:
    """Make the newest checkpoint of a job durable after its local ranks have exited.

    A daemon outage, and ranks that are still exiting on other nodes, are waited for up to `connect_timeout`. A daemon
    that is stopping saves the step by itself, and is waited for until it exits.

    Args:
        settings: Selects the daemon.
        job: The job.
        epoch: The epoch in which this run last trained it, or None if none of its trainers was seen.
        expected: What its local ranks have trained.
        report: Prints a message about the progress.
        check: Called regularly. It may raise to cancel the wait.

    Returns:
        A description of the result, and False if the last step is unsaved, fenced or not finite, or may be missing
        from a configured durable tier. A job that the command has dropped for another need not be finite.
    """
    deadline, announced = inf, False

    def on_wait() -> None:
        nonlocal announced
        if not announced:
            announced = True
            report(f"saving the last step of job {job}.")
        check()

    while (last := read_last_step(settings, job, epoch)) is None:
        try:
            daemon = _query_status(settings, job)
            if daemon.ending:
                ask_at = time.monotonic() + STOPPING_INTERVAL
                deadline = ask_at + settings.connect_timeout
                while time.monotonic() < ask_at and read_last_step(settings, job, epoch) is None:
                    on_wait()
                    time.sleep(RETRY_INTERVAL)
                continue
            status = next(iter(daemon.jobs), None)
            # A save from replicas opens an epoch too, and a canceled job must not exit before that has finished.
            if status is not None and not expected.is_canceled and _belongs_to_another_run(status, epoch):
                where = f"job {job} now belongs to another run, and was left alone."
                return _judge(settings, job, expected, where, status.restored or 0)
            saved = _save(settings, job, on_wait)
            text, is_saved = _judge(settings, job, expected, _describe(saved), saved.step, saved.divergence)
            return f"{saved.fallback} The marked {text}" if saved.fallback else text, is_saved
        except (NothingRestorable, UsageError):  # UsageError: the daemon does not know the job
            return _judge(settings, job, expected, f"job {job} has no checkpoint to save.", 0)
        except BaftError as error:
            deadline = min(deadline, time.monotonic() + settings.connect_timeout)  # the first try may write for long
            if isinstance(error, TryAgain | Unreachable) and time.monotonic() < deadline:
                on_wait()
                time.sleep(RETRY_INTERVAL)
                continue
            if read_last_step(settings, job, epoch) is None:  # The daemon may have exited instead of replying.
                retry = f"If no node is lost, retry with `baftd save --job {job}`."
                return f"the last step of job {job} may not be durable: {error} {retry}", not expected.is_required
    saved = SaveReply(job, last.step, last.epoch, "durable", last.path)
    return _judge(settings, job, expected, _describe(saved), saved.step)


def _judge(
    settings: Settings, job: str, expected: ExpectedStep, text: str, saved: int, divergence: str | None = None
) -> tuple[str, bool]:
    """Add to `text` what a job has lost if its newest step is `saved`, and return whether the run has succeeded."""
    if divergence := expected.divergence if divergence is None else divergence:
        text += f" A restart would skip it: {divergence.rstrip('.')}. `baftd list` shows the other checkpoints."
        if expected.is_superseded:
            return text, True
    elif not expected.is_known:
        status = try_request(settings, StatusRequest(job=job, local=True))
        unsaved = status.unsaved.get(job) if isinstance(status, StatusReply) else None
        if not unsaved:
            return text, True
        return f"{text} Its daemon reports: {unsaved.rstrip('.')}.", not expected.is_required
    is_met = expected.is_met_by(saved)
    if is_met and (saved >= expected.step or not expected.reason):
        return text, not divergence
    reason = f"its trainers were fenced: {expected.fenced}" if expected.fenced else expected.reason
    reason = reason or _ask_why_unsaved(settings, job) or "not all ranks have a snapshot of it"
    what = f"Training had reached step {expected.step}, which" if expected.step else "The training"
    is_acceptable = is_met or not expected.is_required
    return f"{text} {what} was not saved: {reason.rstrip('.')}.", is_acceptable and not divergence


def _ask_why_unsaved(settings: Settings, job: str) -> str:
    """Return the daemon's reason, for a step that failed after its trainers had exited."""
    if not isinstance(status := try_request(settings, StatusRequest(job=job, local=True)), StatusReply):
        return ""
    return status.unsaved.get(job) or next((one.last_skip for one in status.jobs), "")


def _belongs_to_another_run(status: JobStatus, epoch: int | None) -> bool:
    if epoch:
        return status.epoch > epoch
    return any(client.state == "training" for client in status.clients)


def _save(settings: Settings, job: str, on_wait: Callable[[], None]) -> SaveReply:
    with Connection(settings.socket) as connection:
        reply = connection.request(SaveRequest(job, SNAPSHOT_TIMEOUT), on_progress=lambda _: on_wait())
    assert isinstance(reply, SaveReply)
    return reply


def _describe(reply: SaveReply) -> str:
    subject = f"step {reply.step} of job {reply.job}"
    if reply.tier != "durable":
        return f"{subject} is only in memory: {reply.note}."
    return f"{subject} is durable in {reply.path}." if reply.path else f"{subject} is durable."
