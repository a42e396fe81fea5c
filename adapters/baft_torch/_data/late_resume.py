"""Make the early restarts of `baftd check` choose between seeking and replaying as one late in an epoch would."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from baft_client.process import fork_hooks
from baft_client.session import Session
from baft_torch._data.length import length_of
from baft_torch._data.position import Position
from baft_torch._data.verdict import Verdict
from baftd.settings.isolation import check_directory

__all__ = ["is_extrapolated", "report_to_check", "verdict_for_check"]


def is_extrapolated() -> bool:
    """Return True if a replay's time is estimated from a few batches. The workers' starts must then not count."""
    return check_directory() is not None


def verdict_for_check(verdict: Verdict, saved: Position, loader: Any) -> Verdict:
    """Under a check, return the verdict with the time of a replay up to the epoch's end. Otherwise, keep it."""
    if not is_extrapolated() or saved.index < 2 or (length := length_of(loader)) is None:
        return verdict
    seconds_per_batch = verdict.seconds / (saved.index - 1)  # under a check, the first batch is not timed
    return replace(verdict, seconds=seconds_per_batch * length)


def report_to_check(*, is_too_early: bool) -> None:
    """Tell the check, if there is one, whether a resume that would seek later in the epoch has to replay."""
    for session in fork_hooks.active_sessions():
        if isinstance(session, Session) and session._check is not None:
            session._check.probe.sought(is_too_early=is_too_early)
