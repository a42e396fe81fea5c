"""Describe the expected time of a job's final save, for `baftd status` and `baftd doctor`."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING

from baftd.text.display import format_age, format_bytes

if TYPE_CHECKING:
    from baftd.wire.messages import FinalSaveStatus

MARGIN = 1.25
"""The factor by which the recommended `exit_wait` exceeds the estimate."""


def final_save_line(save: FinalSaveStatus) -> str:
    """Describe the estimate and its source."""
    source = "measured" if save.measured else "assumed"
    duration = f"about {format_age(save.seconds)}" if save.seconds >= 1 else "under 1 s"
    line = f"{duration} after SIGTERM ({format_bytes(save.bytes)} at {format_bytes(int(save.rate))}/s, {source})"
    return f"{line}, or minutes if the store throttles it like the latest write" if save.is_throttled else line


def final_save_warning(save: FinalSaveStatus) -> str:
    """Return advice if the trainers would exit before the save has finished, or else ""."""
    if save.seconds <= save.exit_wait:
        return ""
    return (
        f"exit_wait ({save.exit_wait:g} s) is shorter than a final save ({format_age(save.seconds)}), which the daemon "
        f"finishes only if it outlives the trainers. Set exit_wait to {ceil(MARGIN * save.seconds)} s, and the "
        f"scheduler's grace period above that.{'' if save.measured else ' `baftd save` measures the write rate.'}"
    )
