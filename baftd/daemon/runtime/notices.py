"""Pass a message through the coordinator, because its sender and its receivers do not reach each other."""

from __future__ import annotations

from typing import TypeVar

from msgspec import Struct, json

from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import Unreachable

T = TypeVar("T", bound=Struct)


async def leave_notice(context: DaemonContext, job: str, message: Struct) -> bool:
    """Replace the job's message of this type. Return False if the coordinator is unreachable too."""
    try:
        await context.coordinator.leave_notice(job, type(message).__name__, json.encode(message).decode())
    except Unreachable as error:
        context.log.warning("coordinator_away", job=job, why=str(error))
        return False
    return True


async def read_notice(context: DaemonContext, job: str, kind: type[T]) -> T | None:
    """Return the job's last message of a type, which may be about an earlier attempt. None if there is none to read."""
    if not context.coordinator.health().reachable:
        return None
    try:
        text = await context.coordinator.read_notice(job, kind.__name__)
    except Unreachable as error:
        context.log.warning("coordinator_away", job=job, why=str(error))
        return None
    return json.decode(text, type=kind) if text else None
