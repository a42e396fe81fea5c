"""Find the nodes that keep a training job's steps from being committed. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import median_high

from baftd.checkpoint.health.node_loss import MIN_SLOW_SECONDS
from baftd.wire.messages.job_reports import CommitTimes, Holdback, JobReport

MIN_ABORTED = 3
MIN_LAG, MIN_STEP_SHARE = 1.0, 0.5
"""The seconds, and the share of a step, by which a node must usually report after the others."""
MIN_OPEN_SECONDS = 30.0
"""Seconds for which other nodes must have waited for a report that is missing."""
MAX_SLOW_SENDERS = 16


def find_holdbacks(reports: Mapping[str, JobReport]) -> list[Holdback]:
    """Compare the nodes of one attempt, and return the worst first."""
    times = {node: report.commits for node, report in sorted(reports.items()) if report.commits is not None}
    if len(times) < 2 or not all(report.has_coordinator for report in reports.values()):
        return []
    step_seconds = max(report.step_seconds for report in reports.values())
    # While a report is missing, the other nodes run out of slots, so their skips only follow.
    if missing := list(_missing(reports, times, max(MIN_OPEN_SECONDS, 3 * step_seconds))):
        return missing
    skipping = sorted(_skipping(times), key=lambda found: -found.steps)
    late = sorted(_late(times, max(MIN_LAG, MIN_STEP_SHARE * step_seconds)), key=lambda found: -found.seconds)
    return skipping + late


def find_slow_senders(reports: Mapping[str, JobReport]) -> list[str]:
    """Return the nodes that a long round of replication still waits for. It may be the job's usual time."""
    slow = (node for node, report in reports.items() if report.sending_seconds > MIN_SLOW_SECONDS / 2)
    return sorted(slow)[:MAX_SLOW_SENDERS]


def _missing(reports: Mapping[str, JobReport], times: Mapping[str, CommitTimes], limit: float) -> Iterator[Holdback]:
    """Yield the nodes that have trained past a step without reporting it. One that has not may only be waiting."""
    oldest = max(times.values(), key=lambda own: own.open_seconds)
    if oldest.open_seconds < limit:
        return
    for node, own in times.items():
        if own.reported_step < oldest.open_step < reports[node].step:
            text = f"has not reported step {oldest.open_step}, for which others have waited {oldest.open_seconds:.0f} s"
            yield Holdback(node=node, kind="missing", text=text, seconds=oldest.open_seconds)


def _skipping(times: Mapping[str, CommitTimes]) -> Iterator[Holdback]:
    for node, own in times.items():
        if own.aborted >= MIN_ABORTED:
            text = f"has aborted {own.aborted} of the last {own.decided} snapshots for all nodes ({own.reason})"
            yield Holdback(node=node, kind="skips", text=text, steps=own.aborted)


def _late(times: Mapping[str, CommitTimes], limit: float) -> Iterator[Holdback]:
    waits = {node: own.wait for node, own in times.items() if own.wait is not None}
    usual = median_high(waits.values()) if waits else 0.0
    for node, wait in waits.items():
        if (lag := usual - wait) >= limit:
            text = f"usually reports its snapshots {lag:.1f} s after the other nodes"
            yield Holdback(node=node, kind="late", text=text, seconds=lag)
