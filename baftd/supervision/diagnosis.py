"""Turn the evidence of all nodes and the history of a run into an incident. This module has no I/O.

A failure reaches every node, and the first process to exit is often one that only waited. A node is therefore a suspect
only if its own evidence points to it. Suspecting no node is better than suspecting the wrong one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.supervision.failures import TOGETHER, NodeFailure, failures_in_order, find_causes
from baftd.supervision.model.incident import (
    ALL_RANKS,
    ISOLATED,
    MAX_SUSPECTS,
    BadState,
    Evidence,
    History,
    Incident,
    RankEvidence,
)
from baftd.supervision.node_names import name_nodes
from baftd.supervision.rank_errors import signature
from baftd.supervision.recurrence import (
    FEW_STEPS,
    cleared_by_errors,
    compare_with_history,
    ongoing_outage,
    open_incidents,
)
from baftd.supervision.stalls import find_stall, remark_on_devices

MAX_REASON_LENGTH = 2000
NO_NODE_RANK = -1
WORK = "work"
"""The signature of the incident for a job that works, but makes no steps."""
_NOT_REPEATED = ". If that has interrupted work between two steps, such as an export, the restart may not repeat it"


def diagnose(
    evidence: Mapping[str, Evidence],
    members: Mapping[str, int],
    history: History,
    now: float,
    lost: Collection[str] = (),
) -> Incident:
    """Explain why an attempt has failed. `members` has the node ranks, and `lost` the members that are gone."""
    case = _Case(evidence, members, history, now)
    incident = compare_with_history(case.explain_end(lost), history)
    cleared = cleared_by_errors(case.causes, members, open_incidents(history, incident.steps))
    cleared.difference_update(incident.suspects)
    cleared.update(incident.cleared)
    reason = incident.reason
    if case.may_have_interrupted_work(incident):
        reason = reason[: MAX_REASON_LENGTH - len(_NOT_REPEATED)] + _NOT_REPEATED
    return replace(incident, reason=reason, cleared=tuple(sorted(cleared)))


def diagnose_ongoing(
    evidence: Mapping[str, Evidence], members: Mapping[str, int], history: History, now: float, *, is_complete: bool
) -> Incident | None:
    """Explain what is wrong with a running attempt. Only if the evidence `is_complete` can it rule out a pause."""
    case = _Case(evidence, members, history, now)
    incident = (case.missing_step() if is_complete else None) or case.divergence()
    if incident is None:
        return None
    return replace(incident, is_ongoing=True, steps=0)


def find_bad_state(evidence: Mapping[str, Evidence]) -> BadState | None:
    """Return the first node's finding of a divergence, if any node has one."""
    return next((report.bad_state for report in evidence.values() if report.bad_state), None)


def has_recurred(bad: BadState, history: History) -> bool:
    """Return whether a job has reached the step of its previous divergence, and has failed to pass it."""
    return bad.good_step < history.bad_steps.get(bad.job, 0) <= bad.step


def is_left_to_script(bad: BadState, history: History) -> bool:
    """Return whether the job is a trial of a sweep that going back has not helped. Its script may drop it."""
    return history.is_sweep and has_recurred(bad, history)


def is_unattended(evidence: Mapping[str, Evidence]) -> bool:
    """Return whether any node has the setting `unattended`."""
    return any(report.unattended for report in evidence.values())


class _Case:
    """The evidence about one attempt."""

    def __init__(
        self, evidence: Mapping[str, Evidence], members: Mapping[str, int], history: History, now: float
    ) -> None:
        self._evidence = evidence
        self._members = members
        self._history = history
        self._now = now
        self._has_several_nodes = len(members) > 1
        self._ranks = {rank.rank: rank for report in evidence.values() for rank in report.ranks}
        self._node_of = {rank.rank: node for node, report in evidence.items() for rank in report.ranks}
        self._steps = max((report.steps for report in evidence.values()), default=0)
        self._working_nodes = sorted(
            node for node, report in evidence.items() if report.is_working and report.worked_at
        )
        """The nodes whose progress has continued after the step had become slow."""

        world = max((report.world for report in evidence.values()), default=0)
        self._stall = find_stall(list(self._ranks.values()), world) if self._ranks else None
        self._stalled: set[int] = set()
        """The ranks that have certainly stalled."""
        if self._stall is not None and self._stall.is_certain:
            self._stalled = self._ranks.keys() & self._stall.ranks

        self._failures = failures_in_order(evidence)
        self.causes = find_causes(self._failures, self._stalled)

    def explain_end(self, lost: Collection[str]) -> Incident:
        """Return what has ended the attempt. The explanations go from the strongest evidence to the weakest."""
        return (
            self._not_resumed()
            or self._not_resumable()
            or self._refused()
            or self._lost(lost)
            or self._hardware()
            or self._unhealthy()
            or self._unreachable()
            or self._diverged()
            or self._expired_limit()
            or self._error()
            or self._collective_timeout()
            or self._unknown()
        )

    def _incident(self, kind: str, reason: str, suspects: Collection[str] = (), **fields: Any) -> Incident:
        return Incident(
            kind=kind,
            reason=reason[:MAX_REASON_LENGTH],
            suspects={node: self._members.get(node, NO_NODE_RANK) for node in sorted(suspects)[:MAX_SUSPECTS]},
            at=self._now,
            steps=self._steps,
            **fields,
        )

    def _describe(self, failed: NodeFailure) -> str:
        if self._has_several_nodes:
            return f"{failed.failure.summary} (on node {failed.node})"
        return failed.failure.summary

    # ------------------------------------------------------------------ explanations

    def _not_resumed(self) -> Incident | None:
        for report in self._evidence.values():
            if report.not_resumed:
                return self._incident("not_resumed", report.not_resumed)
        return None

    def _not_resumable(self) -> Incident | None:
        for failed in self._failures:
            if failed.failure.is_not_resumable:
                return self._incident("not_resumable", self._describe(failed))
        return None

    def _refused(self) -> Incident | None:
        """A job that is under way is restarted after any error. Suspects are named only if all others are fine."""
        may_be_under_way = self._history.has_trained or self._steps > FEW_STEPS
        refusals = {
            node: report.refusal
            for node, report in sorted(self._evidence.items())
            if report.refusal is not None and (report.refusal.is_of_new_job or not may_be_under_way)
        }
        if not refusals:
            return None
        node, first = next(iter(refusals.items()))
        reason = f"{first.reason} (on node {node})" if self._has_several_nodes else first.reason
        is_local = all(refusal.is_local for refusal in refusals.values())
        has_other_nodes = len(refusals) < len(self._members) or not self._has_several_nodes
        suspects = refusals if is_local and has_other_nodes and len(refusals) <= MAX_SUSPECTS else ()
        return self._incident("refused", reason, suspects)

    def _lost(self, gone: Collection[str]) -> Incident | None:
        reported = {node for report in self._evidence.values() for node in report.lost}
        nodes = sorted(reported.union(gone))
        if not nodes:
            return None
        return self._incident("lost", f"the job lost {name_nodes(nodes)}", nodes)

    def _hardware(self) -> Incident | None:
        first_errors: dict[str, str] = {}
        for node, _, failure in self._failures:
            if failure.source == "hardware":
                first_errors.setdefault(node, failure.summary)
        nodes = sorted(first_errors)
        if not nodes:
            return None
        error = next(iter(first_errors.values()))
        reason = f"{name_nodes(nodes)} had a hardware error: {error}"
        # A broken link reaches all nodes of its domain, and a kernel's bug can look like broken memory.
        return self._incident("hardware", reason, nodes, signature=signature(error), is_shared=len(nodes) > 1)

    def _unhealthy(self) -> Incident | None:
        nodes = sorted(node for node, report in self._evidence.items() if report.health)
        if not nodes:
            return None
        reason = f"{name_nodes(nodes)} failed the health check: {self._evidence[nodes[0]].health}"
        return self._incident("unhealthy", reason, nodes)

    def _unreachable(self) -> Incident | None:
        """Most nodes have the leader's finding. Those that could not reach it have their own."""
        findings = Counter(report.cutoff for report in self._evidence.values() if report.cutoff is not None)
        if not findings:
            return None
        cutoff = max(findings, key=lambda finding: (findings[finding], finding.symptom != ISOLATED))
        reason = f"the job could not resume: {cutoff.reason}"
        return self._incident("unreachable", reason, cutoff.nodes, signature=cutoff.symptom)

    def _diverged(self) -> Incident | None:
        """Only an unattended run ends an attempt for a divergence."""
        bad = find_bad_state(self._evidence)
        if bad is None or not is_unattended(self._evidence):
            return None
        if is_left_to_script(bad, self._history):
            # The script may have given up, with an error or an exit status. Anything else has only coincided.
            has_expired = any(report.expired for report in self._evidence.values())
            has_died = any(not cause.has_error and (cause.is_of_rank or cause.failure.signal) for cause in self.causes)
            if has_expired or has_died:
                return None
        return self.divergence()

    def divergence(self) -> Incident | None:
        """Return the incident for a state that is not finite, or for replicas that differ."""
        bad = find_bad_state(self._evidence)
        if bad is None:
            return None
        return self._incident("diverged", bad.reason.rstrip("."), is_recurring=has_recurred(bad, self._history))

    def _expired_limit(self) -> Incident | None:
        for report in self._evidence.values():
            if report.expired == "start":
                return self.hang("the job hung before its first step")
            if report.expired:
                return self.hang("the job hung")
        return None

    def _error(self) -> Incident | None:
        if not self.causes:
            return None
        first = self.causes[0]
        symptom = first.symptom
        summary = first.failure.summary
        precedes_attaching = not first.is_of_rank and not self._evidence[first.node].ranks
        if precedes_attaching:
            summary += " before a trainer attached, so only its output has the error"

        alike = [cause for cause in self.causes if cause.symptom == symptom]
        if not first.has_error:
            alike = [cause for cause in alike if cause.failure.at <= first.failure.at + TOGETHER]
        nodes = sorted({cause.node for cause in alike})

        have_others_waited = len(nodes) > 1 or (self._has_several_nodes and self._evidence[first.node].is_late)
        if have_others_waited and all(cause.may_be_timeout for cause in alike):
            return None
        if len(nodes) == 1:
            reason = f"node {first.node} failed: {summary}" if self._has_several_nodes else summary
            if precedes_attaching and (outage := ongoing_outage(self._history)) is not None:
                # Its text is unknown, and the node may only have been the first to meet the outage again.
                return self._incident("shared_error", reason, nodes, signature=outage.signature, is_shared=True)
            return self._incident("error", reason, nodes, signature=symptom)
        if first.has_error:
            reason = f"{name_nodes(nodes)} failed with the same error: {summary}"
            return self._incident("shared_error", reason, nodes, signature=symptom, is_shared=True)
        reason = f"{name_nodes(nodes)} failed together: {summary}"
        return self._incident("unknown", reason, signature=symptom, is_shared=True)

    def _collective_timeout(self) -> Incident | None:
        if any(failed.is_of_rank and failed.failure.has_waited for failed in self._failures):
            return self.hang(f"the job hung until {self._describe(self._failures[0])}")
        return None

    def _unknown(self) -> Incident:
        reason = "no node has an error of its own"
        if self._failures:
            reason += f": {self._describe(self._failures[0])}"
        return self._incident("unknown", reason)

    # ------------------------------------------------------------------ hangs

    def missing_step(self) -> Incident | None:
        """Return the incident for a step that is late, unless a failure, a pause or work accounts for that."""
        reports = self._evidence.values()
        states = {rank.state for rank in self._ranks.values()}
        is_stopped = "stopped" in states
        is_paused = not states.isdisjoint({"paused", "finished"})
        if self._failures or (is_paused and not is_stopped):
            return None
        if is_stopped or not any(report.is_working for report in reports):
            return self.hang("a step is late") if any(report.is_late for report in reports) else None
        if any(report.is_overlong for report in reports):
            reason = (
                "no step has finished for an hour, but the job still loads batches, calls a model or writes files. "
                "If that is intended, wrap it in ckpt.paused(). Otherwise restart the job"
            )
            return self._incident("hang", reason, signature=WORK)
        return None

    def may_have_interrupted_work(self, incident: Incident) -> bool:
        """Return whether the end of the attempt may have cut short what the script does after a step."""
        reports = self._evidence.values()
        has_step_limit_expired = any(report.expired in ("learned", "fixed") for report in reports)
        if has_step_limit_expired and incident.place is not None:
            return True
        return bool(self._steps and self._working_nodes)

    def hang(self, what: str) -> Incident:
        """Return the incident for a job that makes no steps."""
        if self._working_nodes and all(rank.state != "stopped" for rank in self._ranks.values()):
            reason = f"{what}; work other than a step was still advancing"
            if self._has_several_nodes:
                reason += f" on {name_nodes(self._working_nodes)}"
            return self._incident("hang", f"{reason}. Allow more time for it", signature=WORK)

        unattached = sorted(node for node, report in self._evidence.items() if not (report.ranks or report.failure))
        are_others_starting = bool(self._ranks) and not self._steps
        if unattached and are_others_starting and not self._stalled:
            reason = f"{what}; {name_nodes(unattached)} stalled: no trainer has attached there"
            return self._incident("hang", reason, unattached, signature="stall")

        working = self._possibly_working()
        place = None
        if working:
            place = (min(self._stalled, default=ALL_RANKS), _place_of(working[0]))
        is_tolerated = any(map(self._is_at_known_place, working))
        if is_tolerated:
            what += ", at a place where long work gets an hour"
        reason = f"{what}; {self._describe_stall()}"
        if remark := remark_on_devices(list(self._ranks.values())):
            reason += f". {remark}"
        suspects = {self._node_of[rank] for rank in self._stalled}
        incident = self._incident("hang", reason, suspects, signature="stall", place=place, is_tolerated=is_tolerated)
        return replace(incident, probable=self._probable_nodes())

    def _probable_nodes(self) -> tuple[str, ...]:
        if self._stall is None or self._stall.is_certain:
            return ()
        if len(self._nodes_of(self._stall.ranks)) == len(self._members):
            return ()
        return self._nodes_of([*self._stall.ranks, *self._stall.alternatives])[:MAX_SUSPECTS]

    def _nodes_of(self, ranks: Iterable[int]) -> tuple[str, ...]:
        return tuple(dict.fromkeys(self._node_of[rank] for rank in ranks if rank in self._node_of))

    def _possibly_working(self) -> list[RankEvidence]:
        """Return the ranks whose stall may be long work."""
        ranks = [self._ranks[number] for number in sorted(self._stalled or self._ranks)]
        if any(rank.state in ("stopped", "left") for rank in ranks):
            return []
        # Before the first step, only rank 0 gets the benefit of the doubt.
        excludes_rank_zero = bool(self._stalled) and 0 not in self._stalled
        if excludes_rank_zero and not self._steps:
            return []
        return ranks

    def _is_at_known_place(self, rank: RankEvidence) -> bool:
        """Return whether the learned limit has already ended an attempt where this rank is."""
        places = (lines for number, lines in self._history.places if number in (ALL_RANKS, rank.rank))
        return any(_is_same_place(lines, _place_of(rank)) for lines in places)

    def _describe_stall(self) -> str:
        stall = self._stall
        if stall is None:
            return "cannot tell which rank stalled"
        first = self._ranks.get(min(stall.ranks))
        nodes = sorted(self._nodes_of(stall.ranks))
        text = format_ranks(stall.ranks)
        if first is not None and len(stall.ranks) == 1:
            text += f" (pid {first.pid})"
        if nodes and self._has_several_nodes:
            text += f" on {name_nodes(nodes)}"
        if not stall.is_certain:
            text += " probably"
        text += f" stalled: {stall.why}"
        if first is not None and first.stack:
            text += f"; in {' < '.join(first.stack)}"
        return text


def _place_of(rank: RankEvidence) -> tuple[int, ...]:
    """Return a rank's place. It is empty if it is unknown, or so vague that it covers the whole training loop."""
    place = rank.place or ()
    leads_to_loop = rank.lines_at_boundary[: len(place)] == place and len(place) < len(rank.lines)
    return () if leads_to_loop else place


def _is_same_place(known: tuple[int, ...], current: tuple[int, ...]) -> bool:
    """Return whether two stacks agree as far as both go. An unknown place matches only another unknown one."""
    if not known or not current:
        return not known and not current
    depth = min(len(known), len(current))
    return known[:depth] == current[:depth]
