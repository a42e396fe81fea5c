"""Validation of the steps that ranks report, so that one wrong number cannot move a job ahead of its ranks.

The rule is the same as for timings (`MAX_STEP_JUMP`): a step far ahead of the latest known one is rejected until a
later message confirms it. A job that starts at a step unknown to this daemon therefore loses one message.
"""

from __future__ import annotations

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.daemon.scheduling.planner import MAX_STEPS_AHEAD, max_step_jump
from baftd.errors import FormatError
from baftd.wire.messages import Begin, Skip

__all__ = ["check_step", "is_plausible_step"]


def _latest_known_step(job: LocalJob, client: Client) -> int:
    """Return the latest step known on this node for the rank or its job."""
    return max(client.step, job.planner.latest_step, job.machine.history.highest_step)


def is_plausible_step(job: LocalJob, client: Client, step: int) -> bool:
    """Return True if `step` is at most `MAX_STEP_JUMP` boundaries ahead of the latest known step."""
    return step <= _latest_known_step(job, client) + max_step_jump(client.max_stride)


def is_possible_step(job: LocalJob, client: Client, step: int) -> bool:
    """Return True unless `step` is too far ahead for a later message to confirm it."""
    return step <= _latest_known_step(job, client) + MAX_STEPS_AHEAD


def check_step(job: LocalJob, client: Client, message: Begin | Skip, message_type: str) -> None:
    """Raise `FormatError` for a step far ahead of the job, unless it confirms the rank's previous message.

    Rejections are counted, and the first one per trainer is logged as a warning.
    """
    client.max_stride = max(client.max_stride, message.max_stride)
    step, jump = message.step, max_step_jump(client.max_stride)
    known, before, client.unconfirmed_step = _latest_known_step(job, client), client.unconfirmed_step, -1
    if step <= known + jump:
        return
    confirmable = is_possible_step(job, client, step)
    if confirmable and 0 <= before < step <= before + jump:
        return
    client.unconfirmed_step = step
    job.counters.add("steps_refused")
    outcome = "it is accepted once a later step confirms it" if confirmable else "it is ignored"
    problem = (
        f"rank {client.rank} reported step {step} ({message_type}), but the "
        f"latest known step of job {job.name} is {known}: "
        f"{outcome}."
    )
    log = job.log.debug if client.sent_implausible_step else job.log.warning
    log("step_refused", rank=client.rank, why=problem)
    client.sent_implausible_step = True
    raise FormatError(problem)
