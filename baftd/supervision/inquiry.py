"""Diagnose an attempt without a roster, wherever all nodes' evidence has been gathered. This module has no I/O."""

from __future__ import annotations

import copy
from collections.abc import Mapping

from msgspec.structs import replace

from baftd.supervision.accounting import summarize_evidence
from baftd.supervision.actions import respond
from baftd.supervision.diagnosis import diagnose, diagnose_ongoing
from baftd.supervision.model.incident import Evidence, Finding, History, Inquiry


def make_inquiry(history: History, *, has_ended: bool) -> Inquiry:
    """Leave out the times, which no diagnosis uses, so that the nodes of a job ask the same and share one finding."""
    incidents = [replace(incident, at=0.0) for incident in history.incidents]
    return Inquiry(history=replace(history, incidents=incidents), has_ended=has_ended)


def answer_inquiry(inquiry: Inquiry, evidence: Mapping[str, Evidence]) -> Finding:
    """Return what the evidence of one or more nodes shows. The incident has no time."""
    reports = evidence.values()
    node_ranks = {node: _node_rank(report) for node, report in evidence.items()}
    if not inquiry.has_ended:
        is_complete = sum(len(report.ranks) for report in reports) >= max(report.world for report in reports)
        ongoing = diagnose_ongoing(evidence, node_ranks, inquiry.history, 0.0, is_complete=is_complete)
        return Finding(nodes=len(evidence), incident=ongoing, worked_at=max(report.worked_at for report in reports))
    history = copy.deepcopy(inquiry.history)
    incident = diagnose(evidence, node_ranks, history, 0.0)
    respond(incident, evidence, history)
    lines = summarize_evidence(incident, evidence)
    return Finding(nodes=len(evidence), incident=incident, history=history, lines=lines)


def _node_rank(report: Evidence) -> int:
    return report.ranks[0].rank // len(report.ranks) if report.ranks else 0
