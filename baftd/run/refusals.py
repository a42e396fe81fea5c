"""Read what an attempt's processes have left with `_baftd_hooks.record_refusal`."""

from __future__ import annotations

from pathlib import Path

from baftd.bootstrap import _baftd_hooks as hooks
from baftd.supervision.model.incident import Refusal
from baftd.system.deadline import call_with_deadline

TIMEOUT = 1.0
"""Seconds for which a hung file system may delay the diagnosis."""
MAX_REASON_LENGTH = 1500


def read_refusal(directory: Path) -> Refusal | None:
    """Return the most definite refusal in an attempt's directory, if it has one and can be read."""
    try:
        return call_with_deadline(directory, lambda: _read(directory), TIMEOUT)
    except OSError:  # the daemon reports a broken directory, and the crash loop's limit still applies
        return None


def _read(directory: Path) -> Refusal | None:
    for kind in (hooks.JOB_OBSTACLE, hooks.NODE_OBSTACLE, hooks.SET_UP_ERROR, hooks.USAGE_ERROR):
        if (path := directory / kind).exists():
            return Refusal(
                reason=path.read_text("utf-8", "replace")[:MAX_REASON_LENGTH].rstrip(".")
                or "baftd has stopped the job",
                is_local=kind in (hooks.NODE_OBSTACLE, hooks.SET_UP_ERROR),
                is_of_new_job=kind in (hooks.JOB_OBSTACLE, hooks.NODE_OBSTACLE),
            )
    return None
