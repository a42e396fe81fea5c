"""Decide when a job with `--nnodes MIN:MAX` changes its size. This module has no I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping

from baftd.supervision.failures import failures_in_order
from baftd.supervision.model.incident import Evidence, Incident
from baftd.supervision.model.roster import Roster, RunReport
from baftd.text.display import pluralize

MIN_PROBATION, START_FACTOR = 60.0, 2.0
"""The seconds, and the multiple of the slowest start, for which spares must stay healthy before the job grows."""
FLAP_TIME = 6 * 3600.0
"""That wait doubles for each time that the job has grown within so many seconds."""
_REFUSAL = re.compile(r" raised \S*\b(UsageError|LayoutError|ModelMismatch)\b")


def observe_size(roster: Roster, first: RunReport, now: float) -> None:
    """Learn from the report of node rank 0 whether the running job could resume at another size."""
    size = len(roster.members)
    if first.progress is not None and first.progress.first_at:
        roster.trained_size, roster.has_tried_resize = size, False
    if first.reshards is None or roster.nnodes[0] == roster.nnodes[1]:
        return
    if not first.reshards and roster.fixed_size != size:
        roster.fixed_size = size
        roster.log(
            now,
            f"warning: the script does not resume with reshard=True, so the job stays at {pluralize(size, 'node')} "
            "despite --nnodes. If it loses one and has no spare, it waits for another.",
        )
    elif first.reshards and not roster.reshards:
        roster.fixed_size = 0
    roster.reshards = first.reshards


def growth(roster: Roster, first: RunReport, now: float) -> int:
    """Return the size to which a running job should grow now, or 0. A rack that returns causes only one restart."""
    room = roster.sizes[1] - len(roster.members)
    since = sorted(at for node, at in roster.spare_since.items() if node not in roster.set_aside)[: max(0, room)]
    if not (since and first.unattended and roster.reshards and first.progress and first.progress.first_at):
        return 0
    recent = sum(one.kind == "resize" and one.at > now - FLAP_TIME for one in roster.account.entries)
    wait = max(MIN_PROBATION, START_FACTOR * roster.history.slowest_start) * 2**recent
    # The wait ends with a step, so that the job is neither paused nor hung.
    is_due = first.progress.last_at >= max(since[-1], first.progress.first_at) + wait
    return len(roster.members) + len(since) if is_due else 0


def undo_resize(roster: Roster, incident: Incident, evidence: Mapping[str, Evidence]) -> str:
    """If an attempt has failed because of its new size, hold the job to the old one, and return why."""
    old, new = roster.trained_size, len(roster.members)
    if incident.steps or old == new or not roster.nnodes[0] <= old <= roster.nnodes[1]:
        return ""
    # Any other failure may be an outage. That is no reason to wait for a node, but growing is optional.
    is_refused = any(_REFUSAL.search(one.failure.summary) for one in failures_in_order(evidence))
    if not (is_refused or (new > old and (incident.is_shared or (incident.is_recurring and not incident.suspects)))):
        return ""
    roster.fixed_size = old
    return f"the job could not resume on {pluralize(new, 'node')}, so it returns to {old}: {incident.reason}"


def reconsider_size(roster: Roster, now: float, *, has_waited: bool) -> None:
    """Let a waiting job try to shrink once after all, since a script may reshard only when it has to."""
    is_short = roster.nnodes[0] <= len(roster.usable()) < roster.fixed_size
    if roster.request is not None and (is_short or roster.reshards):  # the code may have changed
        roster.fixed_size = 0
    elif is_short and has_waited and not roster.has_tried_resize:
        roster.fixed_size, roster.has_tried_resize = 0, True
        roster.log(now, "no node has joined, so the job tries once to resume on fewer nodes.")
