"""Turn the evidence of all nodes and the history of a run into an incident. This module has no I/O.

A failure reaches every node, and the first process to exit is often one that only waited. A node is therefore a suspect
only if its own evidence points to it. Suspecting no node is better than suspecting the wrong one.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Iterator, Mapping
from itertools import takewhile
from typing import Any, NamedTuple

from msgspec.structs import replace

from baftd.checkpoint.model._incident import Evidence, Failure, History, Incident
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.display import join_limited
from baftd.supervision._errors import signature
from baftd.supervision._stalls import find_stall

TOGETHER = 0.5
"""Seconds within which failures that left no error cannot be put in order."""
FEW_STEPS = 10
"""An attempt that makes no more steps has not recovered."""
MAX_SUSPECTS = 128


class NodeFailure(NamedTuple):
    """A failure and where it happened. `rank` is None for the command."""

    node: str
    rank: int | None
    failure: Failure


def diagnose(
    evidence: Mapping[str, Evidence],
    members: Mapping[str, int],
    history: History,
    now: float,
    lost: Collection[str] = (),
) -> Incident:
    """Explain why an attempt has failed. `members` has the node ranks, and `lost` the members that are gone."""
    case = _Case(evidence, members, history, now)
    incident = case.compare(next(case.explanations(lost)))
    return replace(incident, cleared=tuple(sorted({*incident.cleared, *case.cleared() - incident.suspects.keys()})))


def diagnose_ongoing(
    evidence: Mapping[str, Evidence], members: Mapping[str, int], history: History, now: float, *, is_complete: bool
) -> Incident | None:
    """Explain what is wrong with a running attempt. Only if the evidence `is_complete` can it rule out a pause."""
    case = _Case(evidence, members, history, now)
    is_late = is_complete and any(one.is_late for one in evidence.values()) and not case.failures
    states = {rank.state for rank in case.ranks.values()}
    is_hung = is_late and ("stopped" in states or not states & {"paused", "finished"})
    incident = case.hang("a step is late") if is_hung else case.divergence()
    return incident and replace(incident, is_ongoing=True, steps=0)


def failures_in_order(evidence: Mapping[str, Evidence]) -> list[NodeFailure]:
    """Return all failures, oldest first."""
    found = [NodeFailure(node, None, one.failure) for node, one in evidence.items() if one.failure]
    found += [NodeFailure(node, r.rank, r.failure) for node, one in evidence.items() for r in one.ranks if r.failure]
    return sorted(found, key=lambda one: one.failure.at)


def open_incidents(history: History, steps: int) -> list[Incident]:
    """Return the earlier incidents, unless an attempt with so many steps has overcome them."""
    return history.incidents if history.incidents and steps <= 4 * history.incidents[-1].steps + FEW_STEPS else []


def name_nodes(nodes: Collection[str]) -> str:
    """Return "node a" or "nodes a, b"."""
    return f"{'nodes' if len(nodes) > 1 else 'node'} {join_limited(list(nodes))}"


class _Case:
    """The evidence about one attempt."""

    def __init__(
        self, evidence: Mapping[str, Evidence], members: Mapping[str, int], history: History, now: float
    ) -> None:
        self._evidence, self._members, self._history, self._now = evidence, members, history, now
        self.ranks = {rank.rank: rank for one in evidence.values() for rank in one.ranks}
        self.failures = failures_in_order(evidence)
        self._nodes = {rank.rank: node for node, one in evidence.items() for rank in one.ranks}
        self._steps = max((one.steps for one in evidence.values()), default=0)
        world = max((one.world for one in evidence.values()), default=0)
        self._stall = find_stall(list(self.ranks.values()), world) if self.ranks else None
        self._stalled = set(self._stall.ranks if self._stall and self._stall.is_certain else ()) & self.ranks.keys()

    def explanations(self, lost: Collection[str]) -> Iterator[Incident]:
        """Yield what may have ended the attempt, from the strongest evidence to the weakest."""
        evidence, failures = self._evidence, self.failures
        if mistake := next((one.not_resumed for one in evidence.values() if one.not_resumed), ""):
            yield self._incident("not_resumed", mistake)
        if lost := sorted({*lost}.union(*(one.lost for one in evidence.values()))):
            yield self._incident("lost", f"the job lost {name_nodes(lost)}", lost)
        if broken := {one.node: one.failure for one in reversed(failures) if one.failure.source == "hardware"}:
            reason = f"{name_nodes(sorted(broken))} had a hardware error: {broken[min(broken)].summary}"
            yield self._incident("hardware", reason, broken)
        if unhealthy := sorted(node for node, one in evidence.items() if one.health):
            reason = f"{name_nodes(unhealthy)} failed the health check: {evidence[unhealthy[0]].health}"
            yield self._incident("unhealthy", reason, unhealthy)
        if any(one.unattended for one in evidence.values()) and (divergence := self.divergence()):
            yield divergence
        if expired := [one for one in evidence.values() if one.expired]:
            yield self.hang("the job hung" + " before its first step" * (expired[0].expired == "start"))
        if causes := self._causes():
            yield self._error(causes)
        if any(one.failure.has_waited and one.rank is not None for one in failures):
            yield self.hang(f"the job hung until {self._describe(failures[0])}")
        seen = f": {self._describe(failures[0])}" if failures else ""
        yield self._incident("unknown", f"no node has an error of its own{seen}")

    def _incident(self, kind: str, reason: str, suspects: Collection[str] = (), **fields: Any) -> Incident:
        ranks = {node: self._members.get(node, -1) for node in sorted(suspects)[:MAX_SUSPECTS]}
        return Incident(kind=kind, reason=reason[:2000], suspects=ranks, at=self._now, steps=self._steps, **fields)

    def _describe(self, one: NodeFailure) -> str:
        return one.failure.summary + f" (on node {one.node})" * (len(self._members) > 1)

    # ------------------------------------------------------------------ one attempt

    def divergence(self) -> Incident | None:
        """Return the incident for a state that is not finite, or for replicas that differ."""
        if (bad := next((one.bad_state for one in self._evidence.values() if one.bad_state), None)) is None:
            return None
        is_recurring = bad.good_step < self._history.bad_steps.get(bad.job, 0)
        return self._incident("diverged", bad.reason.rstrip("."), is_recurring=is_recurring)

    def _causes(self) -> list[NodeFailure]:
        """Return the failures that are not the result of another rank's failure or stall."""

        def has_followed(rank: int | None, failure: Failure) -> bool:
            if failure.source == "own":  # it may be a timeout whose text is not known
                return failure.has_waited and bool(self._stalled) and rank not in self._stalled
            if failure.source or failure.signal == signal.SIGTERM:
                return True
            return failure.has_waited and failure.signal in (0, signal.SIGABRT)

        causes = [one for one in self.failures if not has_followed(one.rank, one.failure)]
        # NCCL and JAX abort when a peer is gone, and a command that has not attached cannot tell why it has failed.
        clear = [
            one
            for one in causes
            if one.failure.source or (one.failure.signal != signal.SIGABRT and one.rank is not None)
        ]
        # A death whose signal was not seen may be such an abort. Its time is when the rank was last seen alive.
        if known := [one for one in clear if one.failure.source or one.failure.signal]:
            return clear if clear[0].failure.at < known[0].failure.at - TOGETHER else known
        if clear:
            at = clear[0].failure.at
            return [one for one in causes if one.rank is not None and abs(one.failure.at - at) <= TOGETHER]
        is_explained = any(
            one.failure.signal == signal.SIGTERM or (one.failure.has_waited and one.failure.at < causes[0].failure.at)
            for one in (self.failures if causes else ())
        )
        return [] if is_explained else causes

    def _error(self, causes: list[NodeFailure]) -> Incident:
        first = causes[0].failure
        if causes[0].rank is None and not self._evidence[causes[0].node].ranks:
            first = replace(
                first, summary=f"{first.summary} before a trainer attached, so only its output has the error"
            )
        symptom = _symptom(causes[0])
        same = [one for one in causes if _symptom(one) == symptom]
        nodes = sorted({one.node for one in same if first.source or one.failure.at <= first.at + TOGETHER})
        if len(nodes) == 1:
            where = f"node {nodes[0]} failed: " if len(self._members) > 1 else ""
            return self._incident("error", where + first.summary, nodes, signature=symptom)
        if not first.source:
            reason = f"{name_nodes(nodes)} failed together: {first.summary}"
            return self._incident("unknown", reason, signature=symptom, is_shared=True)
        reason = f"{name_nodes(nodes)} failed with the same error: {first.summary}"
        return self._incident("shared_error", reason, nodes, signature=symptom, is_shared=True)

    def hang(self, what: str) -> Incident:
        """Return the incident for a job that makes no steps."""
        absent = sorted(node for node, one in self._evidence.items() if not (one.ranks or one.failure))
        if absent and self.ranks and not (self._steps or self._stalled):
            reason = f"{what}; {name_nodes(absent)} stalled: no trainer has attached there"
            return self._incident("hang", reason, absent, signature="stall")
        stall, stalled = self._stall, self._stalled
        finding = "cannot tell which rank stalled"
        if stall is not None:
            who, first = format_ranks(stall.ranks), self.ranks.get(min(stall.ranks))
            nodes = sorted({self._nodes[rank] for rank in stall.ranks if rank in self._nodes})
            who += f" (pid {first.pid})" if first and len(stall.ranks) == 1 else ""
            who += f" on {name_nodes(nodes)}" if nodes and len(self._members) > 1 else ""
            finding = f"{who} {'stalled' if stall.is_certain else 'probably stalled'}: {stall.why}"
            finding += f"; in {' < '.join(first.stack)}" if first and first.stack else ""
        # Any stall of running ranks may be long work. Before the first step, only rank 0 gets the benefit of the doubt.
        busy = [self.ranks[rank] for rank in sorted(stalled or self.ranks)]
        if any(one.state in ("stopped", "left") for one in busy) or (stalled and min(stalled) and not self._steps):
            busy = []
        is_tolerated = any(
            rank in (-1, one.rank) and all(a == b for a, b in zip(lines, one.place or (), strict=False))
            for rank, lines in self._history.places
            for one in busy
        )
        what += ", at a place where long work gets an hour" if is_tolerated else ""
        return self._incident(
            "hang", f"{what}; {finding}", {self._nodes[rank] for rank in stalled}, signature="stall",
            place=(min(stalled, default=-1), busy[0].place or ()) if busy else None, is_tolerated=is_tolerated,
        )  # fmt: skip

    # ------------------------------------------------------------------ earlier attempts

    def cleared(self) -> set[str]:
        """Return the earlier suspects whose error has followed their node rank, whatever has ended this attempt."""
        errors = (one for one in self._causes() if one.failure.source == "own")
        nodes = {(self._members.get(one.node), _symptom(one)): one.node for one in errors}
        return {
            node
            for one in open_incidents(self._history, self._steps)
            for node, rank in one.suspects.items()
            if one.kind == "error" and nodes.get((rank, one.signature), node) != node
        }

    def compare(self, new: Incident) -> Incident:
        """Add what the earlier incidents say about this one."""
        earlier, suspects = open_incidents(self._history, new.steps), new.suspects
        if new.kind in ("lost", "diverged", "not_resumed"):
            return new
        if new.kind == "unhealthy":
            return replace(new, is_recurring=any((one.kind, one.suspects) == (new.kind, suspects) for one in earlier))
        previous = [one for one in self._history.incidents[-1:] if one.kind != "lost"]
        previous = [one for one in previous if not one.is_shared or (earlier and one.signature == new.signature)]
        repeated = tuple(node for one in previous for node in one.suspects if node in suspects)
        if suspects:
            is_recurring = bool(repeated) and new.steps <= FEW_STEPS
        else:
            is_recurring = sum(one.kind in ("hang", "unknown") and not one.suspects for one in earlier) >= 2
        new = replace(new, repeated=repeated, is_recurring=is_recurring)
        if not new.signature or not (suspects or new.is_shared):
            return new

        # The same symptom clears a node if it follows its node rank, or if it is an error and the job is still down.
        unrecovered = len(list(takewhile(lambda one: one.steps <= FEW_STEPS, [new, *reversed(earlier)])))
        in_turn = earlier[::-1][:unrecovered] if new.kind != "hang" else []
        same_rank = [one for one in earlier if one.suspects and {*one.suspects.values()} <= {*suspects.values()}]
        related = [one for one in (*in_turn, *same_rank) if one.signature == new.signature]
        cleared = sorted({node for one in related for node in one.suspects} - suspects.keys())[:MAX_SUSPECTS]
        if not cleared and not any(one.is_shared for one in related):
            return new
        reason, what = new.reason, "stall" if new.kind == "hang" else "error"
        if len(suspects) == 1 and any(one in related and one.suspects != suspects for one in same_rank):
            reason += f". The {what} has followed node rank {min(suspects.values())} to {name_nodes(suspects)}"
            reason += ", so the script or its data is the cause"
        elif cleared:
            reason += f". Before that, {name_nodes(cleared)} had the same {what}"
        kind = "shared_error" if new.kind == "error" else new.kind
        return replace(new, kind=kind, reason=reason, cleared=tuple(cleared), is_shared=True)


def _symptom(one: NodeFailure) -> str:
    """Return the signature of a failure. That of a death leaves out the signal, which is not always seen."""
    return signature(one.failure.summary) if one.failure.source or one.rank is None else "died"
