"""Retry a shared-memory allocation while memory can be reclaimed."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from baftd.checkpoint.node.leftovers import Purpose
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import NoRoom, NoRoomYet

__all__ = ["allocate"]

T = TypeVar("T")

MAX_JOBS_LISTED = 5


async def allocate(
    context: DaemonContext, job: LocalJob, attempt: Callable[[], Awaitable[T]], purpose: Purpose = Purpose.RESTORE
) -> T:
    """Call `attempt` until it succeeds or no more memory can be reclaimed.

    Do not hold `context.allocation_lock` around this call: reclaiming can wait for a durable write.

    Args:
        attempt: Allocates memory for `job`, or raises `NoRoom`.
        purpose: Decides which of the job's own leftovers may go if other jobs cannot free enough.

    Raises:
        NoRoom: The allocation does not fit. The message lists what other jobs hold.
    """
    exhausted = False
    may_take_slots = purpose in (Purpose.SNAPSHOT, Purpose.RESTORE)
    holders: list[str] = []
    while True:
        try:
            return await attempt()
        except NoRoom as error:
            if context.reclaim is not None and not exhausted:
                # Retry even if this call frees nothing: a concurrent call for another rank may have.
                freed, holders = await context.reclaim(job.name, max(1, error.missing))
                exhausted = not freed
            elif context.take_optional_slots is not None and may_take_slots:
                may_take_slots = await context.take_optional_slots(job.name, max(1, error.missing))
                exhausted = not may_take_slots
            elif context.evict is None or not await context.evict(job.name, max(1, error.missing), purpose):
                releasable = context.releasable_bytes(job.name) if context.releasable_bytes is not None else 0
                is_passing = purpose is Purpose.SNAPSHOT and 0 < error.missing <= releasable
                raise _denial(context, error, holders, NoRoomYet if is_passing else NoRoom) from error


def _denial(context: DaemonContext, error: NoRoom, holders: list[str], kind: type[NoRoom]) -> NoRoom:
    """Add the other jobs' memory use to an allocation error."""
    message, hint = error.message, error.hint
    if holders:
        more = f"; and {len(holders) - MAX_JOBS_LISTED} more jobs" if len(holders) > MAX_JOBS_LISTED else ""
        message += f" On node {context.node}, {'; '.join(holders[:MAX_JOBS_LISTED])}{more}."
        action = "set durable_dir and restart the daemon" if context.tier is None else "see `baftd status`"
        hint += f" An idle job's memory is freed once its newest checkpoint is durable: {action}."
    return kind(message, hint=hint.strip(), missing=error.missing)
