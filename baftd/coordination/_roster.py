"""Decide which node has which node rank under `baftd run --nnodes`. This module has no I/O.

    over -> forming -> running -> ending -> forming ...

A node rank changes hands only while an attempt is forming. A running attempt is ended by one of its members or by a
drain. Silence ends it only if no member is left to do so, because a job keeps training without Redis and its daemons.
`baftd.supervision` decides why an attempt has failed and which nodes to replace for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from baftd.checkpoint.model._incident import Action, Evidence, Failure, History, Incident, Request
from baftd.checkpoint.model._roster import SAVING, Blame, Eviction, Roster, RunReport
from baftd.display import join_limited, pluralize
from baftd.errors import Degraded, TryAgain, UsageError
from baftd.supervision._actions import learn, respond, unproven_evictions
from baftd.supervision._diagnosis import diagnose, diagnose_ongoing, failures_in_order, name_nodes
from baftd.supervision._errors import classify, signature

UNRESPONSIVE = 2.5
"""Seconds without a report after which a node gets no new node rank, and a spare prepares to take its old one."""
LONG_SILENCE = 6
"""Leases after which a node is no longer waited for, although its daemon still answers or was stopped on purpose."""
LAST_CALL = 3
"""Leases for which a new run waits for another node before it starts with fewer than the maximum."""
SECOND_CHANCE = 300.0
"""Seconds for which an unattended job waits for a missing node before it tries an evicted one again."""
MAX_EVENTS = 20
ENDED_STATUS = 124


@dataclass
class Observation:
    """The nodes' reports at the time `now`, and the seconds for which each node has been silent."""

    now: float
    reports: Mapping[str, RunReport]
    silent: Mapping[str, float]
    lost: Collection[str] = ()
    """The silent members that have just failed to answer a probe."""
    is_self_contained: bool = False
    """Whether the running attempt no longer relies on the checkpoint from which it resumed."""


def advance(roster: Roster, seen: Observation, lease: float) -> None:
    """Update `roster` with all that follows from `seen`."""
    _Turn(roster, seen, lease).run()


def drain(roster: Roster, node: str, now: float, *, force: bool) -> None:
    """Take a node out of the job. Raises `TryAgain` if that would stop the job, unless `force` is set."""
    is_member = node in roster.members
    if node not in roster.evicted:
        if is_member and roster.phase == "running" and not force and not _can_do_without(roster, node):
            raise TryAgain(
                f"the job needs {pluralize(roster.nnodes[0], 'node')} and has no spare for {node}.",
                hint="Start the same `baftd run` on another node first, or pass --force to let the job wait for one.",
            )
        has_moved = not is_member and roster.phase != "running" and node not in roster.unhealthy
        generation = max(0, roster.generation - (not is_member))
        roster.evicted[node] = Eviction(reason="drained by an operator", generation=generation, has_moved=has_moved)
        _log(roster, now, f"node {node} is being drained.")
    roster.evicted[node].is_drain = True


def submit(roster: Roster, request: Request, now: float) -> None:
    """Have a run canceled or restarted. Raises `UsageError` if it is over, or if a restart follows a cancellation."""
    if roster.phase == "over":
        raise UsageError("the job is not running.", hint="`baftd status` shows how it has ended.")
    if roster.request is None or roster.request.kind != "cancel":
        roster.request = request
        _log(roster, now, f"{request.reason}.")
    elif request.kind != "cancel":
        raise UsageError(f"the job is ending: {roster.request.reason}.", hint="Launch it again once it has ended.")


def readmit(roster: Roster, node: str, now: float) -> None:
    """Let an evicted or drained node have a node rank again."""
    if any([roster.evicted.pop(node, None), roster.set_aside.pop(node, None)]):
        _log(roster, now, f"node {node} is readmitted.")
    elif node in roster.unhealthy:
        raise UsageError(
            f"node {node} is not evicted, but fails its health check: {roster.unhealthy[node]}.",
            hint="It returns by itself once the check passes.",
        )


def _usable(roster: Roster) -> list[str]:
    return sorted(roster.nodes.keys() - {*roster.evicted, *roster.unhealthy, *roster.lost})


def _can_do_without(roster: Roster, node: str) -> bool:
    return len({*_usable(roster)} - {node}) >= roster.nnodes[0]


def _log(roster: Roster, now: float, text: str) -> None:
    number = roster.events[-1][0] + 1 if roster.events else 1
    roster.events = [*roster.events[1 - MAX_EVENTS :], (number, now, text[:4000])]


def _match(ranks: Iterable[int], nodes: list[str], preferred: Iterable[tuple[str, int]]) -> dict[str, int]:
    """Pair nodes with node ranks: first as `preferred` lists them, then in order."""
    vacant, free, pairs = dict.fromkeys(ranks), dict.fromkeys(nodes), {}
    for node, rank in preferred:
        if node in free and rank in vacant:
            del free[node], vacant[rank]
            pairs[node] = rank
    return pairs | dict(zip(free, vacant, strict=False))


def _evidence_of(report: RunReport) -> Evidence:
    """Return a report's evidence. A `baftd run` of 0.4.0 has only its first failure."""
    if report.evidence is not None or report.failed_at is None:
        return report.evidence or Evidence(steps=report.steps)
    source = classify(report.detail, "") if " raised " in report.detail else ""
    return Evidence(steps=report.steps, failure=Failure(at=report.failed_at, summary=report.detail, source=source))


def _migrate_blame(roster: Roster) -> None:
    """Turn the evictions that a daemon of 0.4.0 might still have undone into incidents."""
    for node in sorted(roster.blame.unconfirmed.keys() & roster.evicted.keys()):
        error, suspects = roster.evicted[node].reason.partition("(")[2][:-1], {node: roster.blame.unconfirmed[node]}
        incident = Incident(kind="error", reason=error, suspects=suspects, repeated=(node,), signature=signature(error))
        roster.history.incidents.append(incident)
    roster.blame = Blame()


class _Turn:
    """One pass over the reports."""

    def __init__(self, roster: Roster, seen: Observation, lease: float) -> None:
        self._roster, self._seen, self._lease = roster, seen, lease
        self._members = set(roster.members if roster.attempts else ())
        self._responsive = {
            node: report
            for node, report in sorted(seen.reports.items())
            if seen.silent[node] < UNRESPONSIVE and report.state != "left" and not 0 < report.run <= roster.result[0]
        }

    def run(self) -> None:
        roster = self._roster
        roster.status = 0 if roster.status == SAVING else roster.status
        _migrate_blame(roster)
        self._find_lost()
        if roster.phase == "running":
            self._watch()
        self._admit()
        if roster.phase == "ending":
            self._conclude()
        if roster.phase == "forming":
            self._form()
        if not roster.nodes:
            roster.phase = "over"
        self._name_successors()

    def _log(self, text: str) -> None:
        _log(self._roster, self._seen.now, text)

    def _state(self, node: str) -> str:
        """Return what a node has reported about the newest attempt, or "" if it has not caught up with it."""
        report = self._seen.reports.get(node)
        return report.state if report is not None and report.generation == self._roster.generation else ""

    # ------------------------------------------------------------------ which nodes are there

    def _find_lost(self) -> None:
        roster, seen = self._roster, self._seen
        roster.lost = {node: at for node, at in roster.lost.items() if node not in self._responsive}
        if lost := sorted(set(seen.lost) - roster.lost.keys()):
            roster.lost |= {node: seen.now - seen.silent[node] for node in lost}
            self._log(f"{name_nodes(lost)} stopped responding.")

    def _has_left(self, node: str) -> bool:
        """Return whether the `baftd run` that the roster lists has exited. Its daemon may have exited first."""
        report = self._seen.reports.get(node)
        if report is None:
            return False
        if report.instance != self._roster.nodes.get(node):
            return node in self._responsive
        return report.is_leaving and node not in self._responsive

    def _is_gone(self, node: str) -> bool:
        if node in self._roster.lost or self._has_left(node):
            return True
        if node not in self._members:
            return self._seen.silent[node] >= self._lease
        return self._roster.phase != "running" and self._seen.silent[node] >= LONG_SILENCE * self._lease

    def _admit(self) -> None:
        roster = self._roster
        staying = {node: instance for node, instance in roster.nodes.items() if not self._is_gone(node)}
        new = {node: one for node, one in self._responsive.items() if node not in staying and not one.is_leaving}
        nnodes = next((report.nnodes for report in new.values()), (0, 0))
        if new and not staying and (roster.phase != "running" or len(new) >= nnodes[0]):
            roster.run, roster.nnodes, roster.phase = roster.run + 1, nnodes, "forming"
            roster.attempts, roster.failures, roster.lost, roster.cause = 0, 0, {}, ""
            roster.incident, roster.history, roster.set_aside = None, History(), {}
            self._members = set()
        elif not staying.keys() & self._responsive.keys():
            new = {}  # It is not known yet whether that run still exists.
        if roster.phase == "running":
            staying |= {node: roster.nodes[node] for node in roster.members}
        roster.refused = [report.instance for report in new.values() if report.nnodes != roster.nnodes]
        admitted = {node: one.instance for node, one in new.items() if one.nnodes == roster.nnodes}
        roster.nodes = admitted | staying
        if admitted.keys() - staying.keys():
            roster.joined_at = self._seen.now
        known, roster.unhealthy = roster.unhealthy, {}
        for node, report in sorted(self._seen.reports.items()):
            if node in roster.nodes and report.state == "unhealthy":
                roster.unhealthy[node] = report.detail
                if node not in known:
                    self._log(f"node {node} gets no node rank while its health check fails: {report.detail}.")
            elif node in roster.nodes and node in known:
                self._log(f"node {node} passes its health check again.")

    # ------------------------------------------------------------------ the end of an attempt

    def _watch(self) -> None:
        roster, reports = self._roster, self._seen.reports
        unfinished = [node for node in roster.members if self._state(node) != "done"]
        if not unfinished or self._seen.is_self_contained:
            for node, eviction in roster.evicted.items():
                if not eviction.has_moved and eviction.generation < roster.generation:
                    eviction.has_moved = True
                    self._log(f"the job no longer needs the memory of node {node}, which can be shut down.")
        evidence = {node: one for node in roster.members if self._state(node) and (one := reports[node].evidence)}
        since, is_complete = roster.incident.at if roster.incident else self._seen.now, evidence.keys() == self._members
        roster.incident = diagnose_ongoing(evidence, self._node_ranks(), roster.history, since, is_complete=is_complete)
        if not unfinished:
            self._collect_saves()
        elif drained := [node for node in roster.members if node in roster.evicted]:
            self._end(f"an operator drained {name_nodes(drained)}", is_planned=True)
        elif ended := [n for n in unfinished if self._has_left(n) or self._state(n) not in ("", "running")]:
            self._end(f"training stopped on node {ended[0]}", is_planned=reports[ended[0]].is_leaving)
        elif roster.lost.keys() >= set(unfinished) and (
            len(unfinished) < len(roster.members) or len(_usable(roster)) >= roster.nnodes[0]
        ):
            self._end(f"the job lost {name_nodes(unfinished)}", is_planned=False)

    def _collect_saves(self) -> None:
        """End a run whose command has succeeded, once its members have saved the last step or failed to."""
        roster = self._roster
        reports = {node: self._seen.reports[node] for node in roster.members}
        present = (n for n in reports if not self._is_gone(n) and self._seen.silent[n] < LONG_SILENCE * self._lease)
        if any(reports[node].status == SAVING for node in present):
            roster.status = SAVING
        # Up to 0.4.0, a report that is "done" can have the status of an earlier attempt, but no detail.
        elif losses := [one.detail for one in reports.values() if one.status == Degraded.exit_code and one.detail]:
            roster.cause = "the command has succeeded, but its last step is not safe"
            self._log(f"{roster.cause}.")
            self._finish(Degraded.exit_code, losses[0])
        else:
            self._finish(0, "")

    def _end(self, cause: str, *, is_planned: bool) -> None:
        self._roster.phase, self._roster.cause, self._roster.is_planned = "ending", cause, is_planned

    def _finish(self, status: int, reason: str) -> None:
        roster = self._roster
        roster.phase, roster.result, roster.nodes = "over", (roster.run, status, reason), {}
        self._responsive = {}

    def _conclude(self) -> None:
        """Once no member has processes left, have the cause diagnosed, and act on it."""
        roster = self._roster
        if any(node in roster.nodes and self._state(node) in ("", "running", "stopping") for node in roster.members):
            return
        reports = {node: self._seen.reports[node] for node in roster.members if self._state(node)}
        evidence = {node: _evidence_of(report) for node, report in reports.items()}
        roster.phase, roster.status, roster.incident = "forming", ENDED_STATUS, None
        if leaving := [node for node, report in reports.items() if report.is_leaving]:
            roster.cause, roster.is_planned = f"{name_nodes(leaving)} left the job", True
        if roster.is_planned:
            learn(evidence, roster.history)
            self._log(f"attempt {roster.attempts} is over: {roster.cause}.")
            return
        lost = [node for node in roster.members if self._state(node) not in ("ended", "done")]
        incident = roster.incident = diagnose(evidence, self._node_ranks(), roster.history, self._seen.now, lost)
        roster.cause, roster.failures = incident.reason, roster.failures + 1
        if incident.kind == "diverged":
            roster.status = Degraded.exit_code
        elif incident.kind not in ("lost", "hang"):
            failed = [*incident.suspects, *(one.node for one in failures_in_order(evidence))]
            roster.status = next((reports[node].status for node in failed if reports[node].status > 0), ENDED_STATUS)
        self._log(f"attempt {roster.attempts} is over: {roster.cause}.")
        usable = _usable(roster)
        spares, surplus = len({*usable} - self._members), max(0, len(usable) - roster.nnodes[0])
        self._act(incident, respond(incident, evidence, roster.history, spares=min(spares, surplus), surplus=surplus))

    def _node_ranks(self) -> dict[str, int]:
        return {node: rank for rank, node in enumerate(self._roster.members)}

    def _act(self, incident: Incident, action: Action) -> None:
        roster = self._roster
        roster.is_excused = action.is_excused
        self._readmit(action.readmit)
        for node in (node for node in action.evict if node not in roster.evicted):
            what = "ended two attempts in a row" if node in incident.repeated else "is broken"
            reason = f"it {what} ({'it stalled' if incident.kind == 'hang' else incident.reason[:500]})"
            roster.evicted[node] = Eviction(reason=reason, generation=roster.generation)
            self._log(f"node {node} is evicted: it {what}. After a repair, run `baftd readmit {node}`.")
        if action.set_aside:
            reason = f"it was set aside as a trial, and may be the cause of: {incident.reason[:200]}"
            roster.set_aside |= dict.fromkeys(action.set_aside, reason)
            self._log(f"restarts have not helped, so a spare is tried in place of {name_nodes(action.set_aside)}.")
        elif (
            incident.repeated
            and not (action.evict or incident.is_shared)
            and 1 < len(_usable(roster)) <= roster.nnodes[0]
        ):
            self._log(f"{name_nodes(incident.repeated)} cannot be replaced, because there is no spare.")

    def _readmit(self, nodes: Iterable[str]) -> None:
        """Undo this module's own decisions about these nodes. A drain is the operator's."""
        roster = self._roster
        for node in nodes:
            if not roster.evicted[node].is_drain if node in roster.evicted else node in roster.set_aside:
                readmit(roster, node, self._seen.now)

    # ------------------------------------------------------------------ the next attempt

    def _form(self) -> None:
        roster, reports, usable = self._roster, self._seen.reports, _usable(self._roster)
        members = [node for node in usable if node in self._members]
        if node := next((node for node in members if self._state(node) == "quit"), None):
            if unproven := [one for one in unproven_evictions(roster.history) if one in roster.evicted]:
                self._log("evicting nodes has not helped, so the script or its setup is probably the cause.")
            self._readmit(unproven)
            self._finish(roster.status, reports[node].detail)
            return
        ready = [n for n in usable if self._state(n) == "ready" and n in self._responsive and not reports[n].is_leaving]
        (fewest, most), size = roster.nnodes, min(len(ready), roster.nnodes[1])
        if len(usable) < fewest and roster.history.action.keeps_trying:
            self._give_second_chance(fewest - len(usable))
        if size < max(fewest, min(len(usable), most)) or not set(ready).issuperset(members):
            return
        previous = [(node, rank) for rank, node in enumerate(roster.members)]
        if roster.attempts:
            chosen = self._by_preference(ready)[:size]
            if roster.set_aside.keys() & chosen and len(ready) < len(usable):
                return
            ranks = _match(range(size), chosen, [*previous, *roster.successors.items()])
        else:
            held = sorted(((one, node) for node in usable if (one := reports[node].holds)), reverse=True)
            preferred = [(node, rank) for (_, rank), node in held] + previous
            ranks = _match(range(size), ready, preferred)
            may_improve = bool(preferred) and not ranks.items() <= set(preferred)
            if self._seen.now < roster.joined_at + self._lease * (LAST_CALL if size < most else may_improve):
                return
            if may_improve and any(node in usable and node not in ready for node, _ in preferred):
                return
        roster.members = sorted(ranks, key=ranks.__getitem__)
        changes = [f"{node} takes node rank {rank}" for node, rank in sorted(ranks.items() - set(previous))]
        details = f": {join_limited(changes if roster.attempts else roster.members)}".rstrip(": ")
        roster.phase, roster.lost, roster.started_at = "running", {}, self._seen.now
        roster.incident, roster.set_aside = None, {n: why for n, why in roster.set_aside.items() if n not in ranks}
        roster.generation += 1
        roster.attempts += 1
        roster.host, roster.port = reports[roster.members[0]].host, reports[roster.members[0]].port
        roster.attempt_id = hashlib.sha256(f"{roster.tag}{self._seen.now}{roster.nodes}".encode()).hexdigest()[:32]
        self._members = set(ranks)
        self._log(f"attempt {roster.attempts} starts on {pluralize(size, 'node')}{details}.")

    def _give_second_chance(self, missing: int) -> None:
        """Readmit evicted nodes that pass their health check, because the job would otherwise stop."""
        roster = self._roster
        idle = [node for node, one in roster.evicted.items() if not one.is_drain and node in self._responsive]
        idle = [node for node in idle if self._state(node) == "ready"]
        if len(idle) >= missing and self._seen.now >= roster.events[-1][1] + SECOND_CHANCE:
            self._log(f"the job has too few nodes, so it tries {name_nodes(idle[:missing])} again.")
            self._readmit(idle[:missing])

    def _by_preference(self, nodes: Iterable[str]) -> list[str]:
        """Order the candidates for a node rank: members, prepared spares, other spares, and those under suspicion."""
        roster, history = self._roster, self._roster.history
        doubted = {*history.tried}.union(*(one.suspects for one in history.incidents))
        on_trial = roster.set_aside.keys() & self._members  # these yield even to the nodes of an earlier trial
        last = on_trial, roster.set_aside, roster.nodes.keys() - self._members
        return sorted(nodes, key=lambda n: (*(n in one for one in last), n not in roster.successors, n in doubted, n))

    def _name_successors(self) -> None:
        roster = self._roster
        fit = {node for node in _usable(roster) if node in self._responsive and not self._responsive[node].is_leaving}
        staying = fit - roster.set_aside.keys()
        vacant = [rank for rank, node in enumerate(roster.members) if node in self._members and node not in staying]
        roster.successors = _match(vacant, self._by_preference(fit - self._members), roster.successors.items())
