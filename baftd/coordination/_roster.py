"""Decide which node has which node rank under `baftd run --nnodes`. This module has no I/O.

    over -> forming -> running -> ending -> forming ...

A node rank changes hands only while an attempt is forming. A running attempt is ended by one of its members, or on
purpose. Silence ends it only if no member is left to do so, because a job keeps training without Redis and its daemons.
`baftd.supervision` decides why an attempt has failed and which nodes to replace for it, `_roster_spares` which nodes
can replace them, and `_roster_size` whether the job shrinks or grows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from baftd.checkpoint.model._account import END, Exit
from baftd.checkpoint.model._incident import CANCELED_STATUS, Action, Evidence, Failure, History, Incident, Request
from baftd.checkpoint.model._roster import SAVING, Blame, Eviction, Launch, Roster, RunReport
from baftd.coordination._roster_cache import plan_cache
from baftd.coordination._roster_notifiers import name_notifiers
from baftd.coordination._roster_size import growth, observe_size, reconsider_size, undo_resize
from baftd.coordination._roster_spares import by_preference, update_availability
from baftd.display import join_limited, pluralize
from baftd.errors import Degraded, TryAgain, UsageError
from baftd.supervision import _account
from baftd.supervision._actions import learn, on_operator_restart, respond, unproven_evictions
from baftd.supervision._diagnosis import diagnose, diagnose_ongoing, failures_in_order, name_nodes
from baftd.supervision._errors import classify, signature

UNRESPONSIVE = 2.5
"""Seconds without a report after which a node gets no new node rank, and a spare prepares to take its old one."""
MIN_LEASE = 2 * UNRESPONSIVE
LONG_SILENCE = 6
"""Leases after which a node is no longer waited for, although its daemon still answers or was stopped on purpose."""
LAST_CALL = 3
"""Leases for which a new run waits for another node before it starts with fewer than the maximum, or on devices that
another job uses. A restart waits as long for the health check of a spare that has fetched shards."""
SECOND_CHANCE = 300.0
"""Seconds for which a job waits for a missing node before it tries an evicted one again, or an unlikely size."""
ENDED_STATUS = 124
VANISHED = Exit(status=None, reason="all of its nodes stopped reporting", outcome="vanished")
TERMINATED = Exit(status=143, reason="every `baftd run` has exited", outcome="terminated")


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
                f"the job needs {pluralize(roster.sizes[0], 'node')} and has no spare for {node}.",
                hint="Start the same `baftd run` on another node first, or pass --force to let the job wait for one.",
            )
        has_moved = not is_member and roster.phase != "running" and node not in roster.unhealthy
        generation = max(0, roster.generation - (not is_member))
        roster.evicted[node] = Eviction(reason="drained by an operator", generation=generation, has_moved=has_moved)
        roster.log(now, f"node {node} is being drained.")
    roster.evicted[node].is_drain = True


def submit(roster: Roster, request: Request, now: float) -> None:
    """Have a run canceled or restarted. Raises `UsageError` if it is over, or if a restart follows a cancellation."""
    if roster.phase == "over":
        raise UsageError("the job is not running.", hint="`baftd status` shows how it has ended.")
    if roster.request is None or roster.request.kind != "cancel":
        roster.request = request
        roster.log(now, f"{request.reason}.")
    elif request.kind != "cancel":
        raise UsageError(f"the job is ending: {roster.request.reason}.", hint="Launch it again once it has ended.")


def readmit(roster: Roster, node: str, now: float) -> None:
    """Let an evicted or drained node have a node rank again."""
    if any([roster.evicted.pop(node, None), roster.set_aside.pop(node, None)]):
        roster.log(now, f"node {node} is readmitted.")
    elif roster.unavailable_kind(node) == "other_launch":
        del roster.unavailable[node]
        roster.launch.accepted.append(roster.nodes[node])
        roster.log(now, f"node {node} is readmitted with its own command.")
    elif node in roster.unhealthy:
        raise UsageError(
            f"node {node} is not evicted, but fails its health check: {roster.unhealthy[node]}.",
            hint="It returns by itself once the check passes.",
        )


def _can_do_without(roster: Roster, node: str) -> bool:
    return len({*roster.usable()} - {node}) >= roster.sizes[0]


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
        self._last_entry = max((entry.number for entry in roster.account.entries), default=0)
        self._earlier = self._reports()
        """The reports of the nodes that the roster had before this turn."""

    def run(self) -> None:
        roster = self._roster
        roster.status = 0 if roster.status == SAVING else roster.status
        _migrate_blame(roster)
        self._find_lost()
        if roster.phase == "running":
            self._watch()
        self._admit()
        update_availability(roster, self._reports(), self._seen.now)
        if roster.phase == "ending":
            self._conclude()
        if roster.phase == "forming" and roster.is_canceled:
            self._cancel()
        elif roster.phase == "forming":
            self._form()
        self._notice_exits()
        reports = self._reports()
        deadlines = (one.deadline for one in reports.values() if one.deadline and not one.is_leaving)
        roster.deadline = min(deadlines, default=0.0) if roster.phase == "forming" else 0.0
        self._name_successors()
        known = self._earlier | reports
        able = {node: one for node, one in known.items() if self._seen.silent[node] < UNRESPONSIVE}
        name_notifiers(roster, self._seen.reports.values(), able, after=self._last_entry)

    def _reports(self) -> dict[str, RunReport]:
        """Return the reports of the roster's nodes."""
        return {n: one for n, one in sorted(self._seen.reports.items()) if one.instance == self._roster.nodes.get(n)}

    def _log(self, text: str) -> None:
        self._roster.log(self._seen.now, text)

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
            if roster.phase != "over":
                self._record_end(VANISHED)
            roster.request, roster.launch, roster.shares_with, roster.has_end_entry = None, Launch(), [], False
            roster.fixed_size, roster.reshards, roster.has_tried_resize, roster.plan = 0, None, False, ""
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
                    if node not in roster.evicted:
                        _account.add_unhealthy(roster.account, self._seen.now, roster.attempts, node, report.detail)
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
        first = reports[roster.members[0]] if self._state(roster.members[0]) == "running" else None
        if first is not None:
            _account.on_progress(roster.account, first.progress)
            observe_size(roster, first, self._seen.now)
        unfit = [(n, why) for n, why in roster.unavailable.items() if n in self._members and why.kind != "leaving"]
        if not unfinished:
            self._collect_saves()
        elif request := self._request(evidence):
            self._end(request.reason, request.kind)
        elif any(why.kind == "other_launch" for _, why in unfit):
            self._end("the job was launched again with another command", "relaunch")
        elif unfit:
            self._end(f"node {unfit[0][0]} could not start, because {unfit[0][1].reason}", "busy")
        elif drained := [node for node in roster.members if node in roster.evicted]:
            self._end(f"an operator drained {name_nodes(drained)}", "drain")
        elif ended := [n for n in unfinished if self._has_left(n) or self._state(n) not in ("", "running")]:
            self._end(f"training stopped on node {ended[0]}", "left" * reports[ended[0]].is_leaving)
        elif roster.lost.keys() >= set(unfinished) and (
            len(unfinished) < len(roster.members) or len(roster.usable()) >= roster.sizes[0]
        ):
            self._end(f"the job lost {name_nodes(unfinished)}")
        elif first and not (evidence or roster.successors) and (size := growth(roster, first, self._seen.now)):
            self._end(f"the job can grow to {size} nodes", "resize")

    def _request(self, evidence: Mapping[str, Evidence]) -> Request | None:
        return self._roster.request or next((one.request for one in evidence.values() if one.request), None)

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
            self._record_end(Exit(status=Degraded.exit_code, reason=roster.cause, saved=losses[0], is_safe=False))
            self._finish(Degraded.exit_code, losses[0])
        else:
            saved = next((one.detail for one in reports.values() if one.command and one.detail), "")
            self._record_end(Exit(status=0, reason="the command has succeeded", saved=saved))
            self._finish(0, "")

    def _end(self, cause: str, plan: str = "") -> None:
        roster = self._roster
        roster.phase, roster.cause, roster.plan, roster.is_planned = "ending", cause, plan, bool(plan)

    def _conclude(self) -> None:
        """Once no member has processes left, have the cause diagnosed, and act on it."""
        roster, now = self._roster, self._seen.now
        # A daemon does not let its `baftd run` start on devices that are busy.
        idle = {node for node, one in self._reports().items() if one.busy_with and node in roster.unavailable}
        started = [node for node in roster.members if node in roster.nodes and (self._state(node) or node not in idle)]
        if any(self._state(node) in ("", "running", "stopping") for node in started):
            return
        reports = {node: self._seen.reports[node] for node in roster.members if self._state(node)}
        evidence = {node: _evidence_of(report) for node, report in reports.items()}
        if not roster.has_end_entry:
            self._close_costs()
        request = self._request(evidence)
        if request is not None and request.kind == "rollback":  # its ranks may have failed because they were fenced
            self._end(request.reason, request.kind)
        elif leaving := [node for node, report in reports.items() if report.is_leaving]:
            self._end(f"{name_nodes(leaving)} left the job", "left")
        roster.status, roster.incident = ENDED_STATUS, None
        if not roster.is_planned:
            lost = [node for node in roster.members if self._state(node) not in ("ended", "done")]
            incident = diagnose(evidence, self._node_ranks(), roster.history, now, lost)
            if cause := undo_resize(roster, incident, evidence):
                self._end(cause, "resize")
            else:
                self._respond(incident, evidence)
        roster.phase = "forming"
        if roster.is_planned:
            learn(evidence, roster.history)
            self._log(f"attempt {roster.attempts} is over: {roster.cause}.")
            if roster.plan == "rollback":
                on_operator_restart(roster.history, roster.account.progress)
            if not (roster.is_canceled or self._are_all_leaving() or roster.has_end_entry):
                _account.add_entry(roster.account, now, roster.plan or "drain", roster.cause, attempt=roster.attempts)

    def _respond(self, incident: Incident, evidence: Mapping[str, Evidence]) -> None:
        roster, reports, usable = self._roster, self._seen.reports, self._roster.usable()
        roster.incident, roster.cause, roster.failures = incident, incident.reason, roster.failures + 1
        self._log(f"attempt {roster.attempts} is over: {roster.cause}.")
        spares, surplus = len({*usable} - self._members), max(0, len(usable) - roster.sizes[0])
        action = respond(incident, evidence, roster.history, spares=min(spares, surplus), surplus=surplus)
        if incident.kind not in ("lost", "hang"):
            failed = [*incident.suspects, *(one.node for one in failures_in_order(evidence))]
            statuses = [action.status, *(reports[node].status for node in failed), ENDED_STATUS]
            roster.status = next(status for status in statuses if status > 0)
        out = {*roster.evicted, *roster.set_aside}
        self._act(incident, action)
        done = replace(action, readmit=tuple(sorted(out - {*roster.evicted, *roster.set_aside})))
        _account.add_incident(roster.account, roster.attempts, incident, evidence, done)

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
            and 1 < len(roster.usable()) <= roster.sizes[0]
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
        roster, reports, usable = self._roster, self._seen.reports, self._roster.usable()
        members, waited = [node for node in usable if node in self._members], self._seen.now - self._last_event_at()
        if node := next((node for node in members if self._state(node) == "quit"), None):
            if unproven := [one for one in unproven_evictions(roster.history) if one in roster.evicted]:
                self._log("evicting nodes has not helped, so the script or its setup is probably the cause.")
            self._readmit(unproven)
            self._record_end(Exit(status=roster.status, reason=reports[node].detail))
            self._finish(roster.status, reports[node].detail)
            return
        ready = [n for n in usable if self._state(n) == "ready" and n in self._responsive]
        reconsider_size(roster, self._seen.now, has_waited=waited >= SECOND_CHANCE)
        (fewest, most), size = roster.sizes, min(len(ready), roster.sizes[1])
        if len(usable) < fewest and roster.history.action.keeps_trying and waited >= SECOND_CHANCE:
            self._give_second_chance(fewest - len(usable))
        if size < max(fewest, min(len(usable), most)) or not set(ready).issuperset(members):
            return
        previous = [(node, rank) for rank, node in enumerate(roster.members)]
        if roster.attempts:
            chosen = by_preference(roster, ready, self._members)[:size]
            if any(n in usable and n not in ready for n in roster.successors) and waited < LAST_CALL * self._lease:
                return
            if roster.set_aside.keys() & chosen and len(ready) < len(usable):
                return
            ranks = _match(range(size), chosen, [*previous, *roster.successors.items()])
        else:
            held = sorted(((one, node) for node in usable if (one := reports[node].holds)), reverse=True)
            preferred = [(node, rank) for (_, rank), node in held] + previous
            free = [node for node in ready if not reports[node].busy_with]
            busy = [node for node in ready if reports[node].busy_with][: max(0, size - len(free))]
            ranks = _match(range(size), free + busy, preferred)
            may_improve = bool(preferred) and not ranks.items() <= set(preferred)
            if self._seen.now < roster.joined_at + self._lease * (LAST_CALL if size < most or busy else may_improve):
                return
            if may_improve and any(node in usable and node not in ready for node, _ in preferred):
                return
            if busy:
                self._log(f"warning: another job may be using the devices of {name_nodes(busy)}.")
        self._start(ranks)

    def _last_event_at(self) -> float:
        return self._roster.events[-1][1] if self._roster.events else self._roster.joined_at

    def _start(self, ranks: dict[str, int]) -> None:
        roster, reports, previous = self._roster, self._seen.reports, self._node_ranks().items()
        if roster.request is not None and roster.attempts:
            on_operator_restart(roster.history, roster.account.progress)
        roster.members = sorted(ranks, key=ranks.__getitem__)
        changes = [f"{node} takes node rank {rank}" for node, rank in sorted(ranks.items() - set(previous))]
        details = f": {join_limited(changes if roster.attempts else roster.members)}".rstrip(": ")
        roster.phase, roster.lost, roster.started_at = "running", {}, self._seen.now
        roster.incident, roster.set_aside = None, {n: why for n, why in roster.set_aside.items() if n not in ranks}
        roster.generation += 1
        roster.attempts += 1
        roster.hosts = [reports[node].host for node in roster.members]
        roster.host, roster.port = roster.hosts[0], reports[roster.members[0]].port
        roster.attempt_id = hashlib.sha256(f"{roster.tag}{self._seen.now}{roster.nodes}".encode()).hexdigest()[:32]
        roster.cache = plan_cache(roster, {node: reports[node] for node in roster.members})
        roster.request = None
        self._members = set(ranks)
        size = pluralize(len(ranks), "node")
        self._log(f"attempt {roster.attempts} starts on {size}{details}.")
        _account.complete_action(roster.account, f"restarted on {size}{details}")
        if len(ranks) < roster.nnodes[1]:
            self._log(f"the job is shrunken: it has {len(ranks)} of {roster.nnodes[1]} nodes.")
        commands = {reports[node].command for node in ranks} - {""}
        if len(commands) > 1 and commands - {roster.launch.commands.get(one) for one in roster.launch.members}:
            self._log("the commands of these nodes differ. If that is a mistake, cancel the job and launch it again.")

    def _give_second_chance(self, missing: int) -> None:
        """Readmit evicted nodes that pass their health check, because the job would otherwise stop."""
        roster = self._roster
        idle = [node for node, one in roster.evicted.items() if not one.is_drain and node in self._responsive]
        idle = [node for node in idle if self._state(node) == "ready"]
        if len(idle) >= missing:
            self._log(f"the job has too few nodes, so it tries {name_nodes(idle[:missing])} again.")
            self._readmit(idle[:missing])

    def _name_successors(self) -> None:
        roster = self._roster
        fit = {node for node in roster.usable() if node in self._responsive}
        staying = fit - roster.set_aside.keys()
        vacant = [rank for rank, node in enumerate(roster.members) if node in self._members and node not in staying]
        spares = by_preference(roster, fit - self._members, self._members)
        roster.successors = _match(vacant, spares, roster.successors.items())

    # ------------------------------------------------------------------ the end of a run

    def _cancel(self) -> None:
        """End the run once the members have saved its last step. A scheduler may kill all nodes when one exits."""
        roster = self._roster
        assert roster.request is not None
        roster.status = CANCELED_STATUS
        savers = [one for node, one in self._reports().items() if node in self._members and one.command]
        if all(one.state in ("quit", "left") for one in savers):
            self._record_end(Exit(status=CANCELED_STATUS, reason=roster.request.reason, outcome="canceled"))
            self._finish(CANCELED_STATUS, roster.request.reason)

    def _finish(self, status: int, reason: str) -> None:
        roster = self._roster
        roster.phase, roster.result, roster.nodes, roster.unavailable = "over", (roster.run, status, reason), {}, {}
        self._responsive = {}

    def _are_all_leaving(self) -> bool:
        return all(self._roster.unavailable_kind(n) == "leaving" or n in self._roster.lost for n in self._roster.nodes)

    def _notice_exits(self) -> None:
        """Record the end of a run that its nodes leave one by one. Their daemons may not last until they have."""
        roster = self._roster
        leaving = sorted((n for n, one in self._earlier.items() if one.is_leaving), key=self._seen.silent.__getitem__)
        if roster.phase != "over" and not self._are_all_leaving():
            roster.has_end_entry = False
        elif roster.phase != "over" and (not roster.nodes or (leaving and not roster.is_canceled)):
            self._record_end((self._earlier[leaving[0]].exit or TERMINATED) if leaving else VANISHED)
        if not roster.nodes:
            roster.phase = "over"
        if roster.has_end_entry and (last := roster.account.entries[-1]).kind == END:
            for node in filter(self._state, roster.members):
                if (end := self._seen.reports[node].exit) is not None and self._seen.reports[node].run == roster.run:
                    _account.describe_save(last, end)

    def _close_costs(self, *, has_vanished: bool = False) -> None:
        roster = self._roster
        members = sorted(filter(self._state, self._members)) if roster.phase != "forming" else []
        reports = [self._seen.reports[node] for node in members]
        # The running report of node rank 0 can lag, so it counts only if no node has lived to see the end.
        reported = [one.evidence.progress for one in reports if one.evidence] or [one.progress for one in reports]
        _account.on_attempt_end(roster.account, self._last_event_at() if has_vanished else self._seen.now, reported)

    def _record_end(self, end: Exit) -> None:
        if not self._roster.has_end_entry:
            self._close_costs(has_vanished=end is VANISHED)
            _account.add_end(self._roster.account, self._seen.now, self._roster.attempts, end)
            self._roster.has_end_entry = True
