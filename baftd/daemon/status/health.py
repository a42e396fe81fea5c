"""List the reasons why a job is not protected.

`baftd status` shows the list, and trainers receive it with every heartbeat reply.
"""

from __future__ import annotations

from collections.abc import Iterator

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import ClientState
from baftd.daemon.runtime.faults import FaultTable
from baftd.wire.messages import Finish, Saved
from baftd.wire.messages.keepalive import Problem

__all__ = ["final_problem", "host_problems", "job_problems"]

DURABLE_GRACE = 60.0
"""Seconds after which a single failed durable write is reported, unless a later write has succeeded."""


def job_problems(job: LocalJob) -> list[Problem]:
    """Return the current problems of `job`. This runs on every heartbeat, so it must not do I/O."""
    problems = [*_commit_problems(job), *_durable_problems(job), *_memory_problems(job)]
    if divergence := job.divergence.problem:
        problems.append(Problem("diverged", divergence, fatal=False))
    if reason := job.stats.unrestorable(job.token):
        problems.append(Problem("unrestorable", f"the last run found nothing to restore: {reason}", fatal=False))
    return [Problem(problem.kind, problem.message[:4000], problem.fatal) for problem in problems]


def host_problems(faults: FaultTable) -> list[Problem]:
    """Return this node's host faults for a trainer's log. `strict` raises only if they cause a problem of the job."""
    return [
        Problem(f"host_{fault.dependency}", f"{fault.message} {fault.hint}".rstrip()[:4000], fatal=False)
        for fault in faults.current()
    ]


def final_problem(job: LocalJob, request: Finish, saved: Saved) -> str:
    """Return why a job that has finished with `saved` lacks its last step, or "" if it does not."""
    if problem := job.divergence.problem or request.error:
        return problem[:4000]
    refusal = _refusal(job)
    if saved.step >= request.step or (request.is_optional and not refusal):
        return ""
    cause = saved.aborted[1] if saved.aborted and saved.aborted[0] == request.step else job.stats.last_skip
    return (refusal or f"the last step, {request.step}, was not saved: {cause or 'it had no snapshot'}")[:4000]


def _refusal(job: LocalJob) -> str:
    """Describe the newest refused step, unless a commit has followed it."""
    _, refused = job.incomplete.newest(job.machine.history.epoch)
    if refused is None or refused.step <= job.committed_step:
        return ""
    return f"step {refused.step} was not saved: {refused.reason}"


def _commit_problems(job: LocalJob) -> Iterator[Problem]:
    """Yield a refused step, or the stall that ranks of the current attempt have reported, until a commit follows."""
    if refusal := _refusal(job):
        yield Problem("no_commit", refusal)
        return
    view = job.view
    committed = view.committed.step if view is not None and view.committed is not None else 0
    stalls = {
        client.rank: client.stall
        for client in job.clients.of_job(job.name)
        if client.stall is not None and client.token == job.token and client.stall.committed >= committed
    }
    if stalls:
        rank = min(stalls)
        others = f" (reported by {format_ranks(sorted(stalls))})" if len(stalls) > 1 else ""
        yield Problem("no_commit", f"rank {rank}: {stalls[rank].message}{others}")


def _memory_problems(job: LocalJob) -> Iterator[Problem]:
    """Yield a problem if ranks have skipped snapshots because another slot does not fit into memory."""
    ranks = job.machine.allocator.ranks_short_of_memory()
    if ranks:
        message = (
            f"snapshots of {format_ranks(ranks)} are skipped while all slots are held, because another does not fit"
        )
        yield Problem("memory", f"{message}: {job.machine.allocator.denial(ranks[0])}", fatal=False)


def _durable_problems(job: LocalJob) -> Iterator[Problem]:
    """Yield a problem if durable writes of the current attempt are fenced, keep failing or hang."""
    view = job.view
    if view is None or view.token is None:
        return
    failures = [
        failure
        for failure in job.durable.requests.failures
        if failure.checkpoint.epoch == view.token.epoch and (view.durable is None or failure.checkpoint > view.durable)
    ]
    if failures:
        last = failures[-1]
        finished = any(client.state is ClientState.FINISHED for client in job.clients.of_job(job.name))
        if last.fenced:
            hint = "If that is a different experiment, give each its own job name."
            yield Problem("durable", f"durable writes are fenced by another run of this job: {last.reason} {hint}")
        elif len(failures) > 1:
            yield Problem("durable", f"durable writes keep failing, last at step {last.checkpoint.step}: {last.reason}")
        elif finished or job.context.clock() - last.time >= DURABLE_GRACE:
            message = f"the durable write of step {last.checkpoint.step} failed: {last.reason}"
            yield Problem("durable", message, fatal=False)
    elif hang := job.durable.stall:
        yield Problem("durable", f"a durable write is not making progress: {hang}", fatal=False)
