"""Tell `baftd run --auto-attach` what its final report must say about a job that attached."""

from __future__ import annotations

import os

from baftd.bootstrap import _baftd_hooks as hooks

__all__ = ["is_auto_attached", "record_no_checkpoint", "record_problem", "record_stop"]

_reported: set[str] = set()


def is_auto_attached() -> bool:
    """Return True if this process runs under `--auto-attach`, where the script may not have asked for checkpoints."""
    return hooks.JOB_VARIABLE in os.environ


def record_problem(job: str, problem: str) -> None:
    """Add a problem of `job` to the report, unless this process has added one. It may recur with other numbers."""
    if is_auto_attached() and job not in _reported:
        _reported.add(job)
        hooks.record(hooks.NOTE, f"job {job} is NOT protected: {problem}")


def record_no_checkpoint(job: str) -> None:
    """Record that `job` has finished without any checkpoint."""
    if is_auto_attached():
        hooks.record(hooks.UNSAVED, job)


def record_stop(job: str) -> None:
    """Record that `job` has been stopped because it would not resume exactly."""
    if is_auto_attached():
        hooks.record(hooks.STOPPED, job)
