"""Describe a job's slow nodes, and those that cannot be watched, for `baftd status` and the web page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from baftd.text.display import join_limited

if TYPE_CHECKING:
    from baftd.wire.messages.job_reports import JobProgress


def straggler_warning(progress: JobProgress) -> str:
    """Name the slow nodes and what the operator can do, or return "" if there are none."""
    if not progress.stragglers:
        return ""
    findings = [
        f"rank {slow.rank} on {slow.node} computes for {slow.seconds:.3g} s per step "
        f"instead of {slow.expected_seconds:.3g} s"
        for slow in progress.stragglers
    ]
    command = f"`baftd drain {progress.stragglers[0].node}`"
    if progress.run is None:
        advice = f"If it stays slow, restart the job without it; {command} needs `baftd run --nnodes`."
    else:
        advice = f"If it stays slow, replace it with {command}."
    return f"{join_limited(findings, 3, '; ')}. Check the node. {advice}"


def holdback_lines(progress: JobProgress) -> Iterator[str]:
    """Yield a line that names the nodes that hold back commits, if there are any."""
    if findings := [f"{found.node} {found.text}" for found in progress.holdbacks]:
        command = f"Run `baftd status -v` on {progress.holdbacks[0].node} for details."
        yield f"commits are held back: {join_limited(findings, 3, '; ')}. {command}"


def unwatched_lines(progress: JobProgress) -> Iterator[str]:
    """Yield why a slow node would go unnoticed. A job on one node has no other to hold up."""
    from baftd.wire.messages.job_reports import UNWATCHED_REASONS

    if len(progress.nodes) < 2:
        return
    for reason, nodes in progress.unwatched.items():
        which = "" if len(nodes) == len(progress.nodes) else f" on {join_limited(nodes, 4)}"
        yield f"stragglers are not watched{which}: {UNWATCHED_REASONS.get(reason, reason)}"
