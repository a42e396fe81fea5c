"""What a session needs to keep its last steps: a token, a daemon that is there, and words for what was kept."""

from __future__ import annotations

from typing import TYPE_CHECKING

from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.state import Standing
from baftd.errors import Fenced

if TYPE_CHECKING:
    from baftd.telemetry import Logger
    from baftd.wire.messages import Saved, WireToken

__all__ = ["reach_again", "say_finished", "token_of"]


def token_of(standing: Standing, link: IoThread, wait: float) -> WireToken:
    """The token to save or finish with. A daemon that is away is waited for, `wait` seconds at most. Raises Fenced or
    Unreachable."""
    me = standing.identity
    if standing.fenced:
        raise Fenced(f"job {me.job}, rank {me.rank}: {standing.fenced}.")
    if standing.token is None:
        raise link.unreachable("no token")
    if not link.wait_up(wait):
        raise link.unreachable(f"no answer within {wait:g} s" if wait else "still no answer")
    return standing.token


def reach_again(link: IoThread, log: Logger, step: int, wait: float) -> bool:
    """Wait for a daemon that is away. Returns whether one is there."""
    if link.state is LinkState.UP:
        return True
    log.warning("waiting", phase="the daemon is away", step=step, why=link.last_error)
    return link.wait_up(wait)


def say_finished(log: Logger, saved: Saved, step: int) -> None:
    """Log what is kept after `step` steps. Notes say why it is less than was asked for."""
    if saved.step < step:
        lost = f"step {step} has no snapshot: what was trained since step {saved.step} is not kept"
        saved.note = f"{lost}; {saved.note}" if saved.note else lost
    say = log.warning if saved.note else log.info
    say("finished", step=saved.step, tier=saved.tier, path=saved.path, note=saved.note)
