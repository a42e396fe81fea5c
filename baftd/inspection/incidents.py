"""Select and describe a job's incident for `baftd status`, `baftd nodes`, the web page and the metrics."""

from __future__ import annotations

from collections.abc import Iterable

from baftd.supervision.model.incident import Incident
from baftd.supervision.model.roster import Roster
from baftd.text.display import join_limited
from baftd.wire.messages.job_reports import IncidentStatus


def incident_status(incident: Incident | None) -> IncidentStatus | None:
    """Leave out the fields that only the diagnosis needs."""
    if incident is None:
        return None
    return IncidentStatus(
        incident.kind, incident.reason[:4000], sorted(incident.suspects), incident.at, incident.is_ongoing
    )


def select_incident(roster: Roster | None, reported: Iterable[IncidentStatus | None] = ()) -> IncidentStatus | None:
    """Return the ongoing or last incident. The roster decides, unless the job has since run without one."""
    newest = max(filter(None, reported), key=lambda one: (one.is_ongoing, one.at, one.reason), default=None)
    if roster is None:
        return newest
    known = [one for one in (*roster.history.incidents[-1:], roster.incident) if one is not None]
    if roster.phase == "over":
        if newest is not None and all(newest.at > one.at for one in known):
            return newest
        known = [one for one in known if not one.is_ongoing]
    return incident_status(known[-1] if known else None)


def incident_title(incident: IncidentStatus) -> str:
    """Return the text that precedes the reason of an ongoing incident. The account has those that are over."""
    return f"ongoing incident ({incident.kind}; suspects: {join_limited(incident.suspects) or 'none'})"
