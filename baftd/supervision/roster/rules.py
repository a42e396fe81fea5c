"""Decide which node has which node rank under `baftd run --nnodes`. This module has no I/O.

    over -> forming -> running -> ending -> forming ...

A node rank changes hands only while an attempt is forming. A running attempt is ended by one of its members, or on
purpose. Silence ends it only if no member is left to do so, because a job keeps training without Redis and its daemons.
`baftd.supervision` decides why an attempt has failed and which nodes to replace for it, `spares.py` which nodes
can replace them, and `size.py` whether the job shrinks or grows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from baftd.errors import Degraded, TryAgain, UsageError
from baftd.supervision import accounting
from baftd.supervision.actions import learn, on_operator_restart, respond, unproven_evictions
from baftd.supervision.diagnosis import diagnose, diagnose_ongoing
from baftd.supervision.failures import failures_in_order
from baftd.supervision.model.account import END, Exit
from baftd.supervision.model.incident import CANCELED_STATUS, STALLING, Action, Evidence, Incident, Request
from baftd.supervision.model.roster import SAVING, CachePlan, Eviction, Roster, RunReport
from baftd.supervision.node_names import name_nodes
from baftd.supervision.roster.size import growth, observe_size, reconsider_size, undo_resize
from baftd.supervision.roster.spares import by_preference, find_reserves, update_availability
from baftd.text.display import join_limited, pluralize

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
    elif roster.unavailable_kind(node) == "cut_off":
        raise UsageError(
            f"node {node} is not evicted, but {roster.unavailable[node].reason}.",
            hint="It returns by itself once they reach each other.",
        )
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


class _Ending(NamedTuple):
    """The `Roster.cause` and the `Roster.plan` with which an attempt ends."""

    cause: str
    plan: str = ""


class _Turn:
    """One pass over the reports."""

    def __init__(self, roster: Roster, seen: Observation, lease: float) -> None:
        self._roster = roster
        self._seen = seen
        self._lease = lease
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
        self._find_lost()
        if roster.phase == "running":
            self._watch()
        self._admit()
        self._update_health()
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
        _name_notifiers(roster, self._seen.reports.values(), able, after=self._last_entry)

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
        joining = {
            node: report for node, report in self._responsive.items() if node not in staying and not report.is_leaving
        }
        nnodes = next((report.nnodes for report in joining.values()), (0, 0))
        may_replace_run = roster.phase != "running" or len(joining) >= nnodes[0]
        if joining and not staying and may_replace_run:
            self._begin_run(nnodes)
        elif staying.keys().isdisjoint(self._responsive):
            joining = {}  # It is not known yet whether that run still exists.
        if roster.phase == "running":
            staying |= {node: roster.nodes[node] for node in roster.members}

        roster.refused = [report.instance for report in joining.values() if report.nnodes != roster.nnodes]
        admitted = {node: report.instance for node, report in joining.items() if report.nnodes == roster.nnodes}
        roster.nodes = admitted | staying
        if admitted.keys() - staying.keys():
            roster.joined_at = self._seen.now

    def _begin_run(self, nnodes: tuple[int, int]) -> None:
        if self._roster.phase != "over":
            self._record_end(VANISHED)
        self._roster.begin_run(nnodes)
        self._members = set()

    def _update_health(self) -> None:
        roster = self._roster
        previously_unhealthy = roster.unhealthy
        roster.unhealthy = {}
        for node, report in sorted(self._seen.reports.items()):
            if node not in roster.nodes:
                continue
            if report.state == "unhealthy":
                roster.unhealthy[node] = report.detail
                if node not in previously_unhealthy:
                    self._record_unhealthy(node, report.detail)
            elif node in previously_unhealthy:
                self._log(f"node {node} passes its health check again.")

    def _record_unhealthy(self, node: str, detail: str) -> None:
        roster = self._roster
        self._log(f"node {node} gets no node rank while its health check fails: {detail}.")
        if node not in roster.evicted:
            accounting.add_unhealthy(roster.account, self._seen.now, roster.attempts, node, detail)

    # ------------------------------------------------------------------ the end of an attempt

    def _watch(self) -> None:
        roster = self._roster
        now = self._seen.now
        unfinished = [node for node in roster.members if self._state(node) != "done"]
        if not unfinished or self._seen.is_self_contained:
            self._release_evicted()

        reports = self._attempt_reports()
        evidence = {node: report.evidence for node, report in reports.items() if report.evidence}
        since = roster.incident.at if roster.incident else now
        is_complete = evidence.keys() == self._members
        roster.incident = diagnose_ongoing(evidence, self._node_ranks(), roster.history, since, is_complete=is_complete)
        self._share_work()

        first = reports[roster.members[0]] if self._state(roster.members[0]) == "running" else None
        if first is not None:
            accounting.on_progress(roster.account, first.progress)
            observe_size(roster, first, now)

        is_undisturbed = not evidence and not roster.successors
        if not unfinished:
            self._collect_saves()
        elif ending := self._planned_ending(evidence) or self._observed_ending(unfinished):
            self._end(*ending)
        elif first is not None and is_undisturbed and (size := growth(roster, first, now)):
            self._end(f"the job can grow to {size} nodes", "resize")

    def _share_work(self) -> None:
        reports = self._attempt_reports().values()
        self._roster.worked_at = max((report.evidence.worked_at for report in reports if report.evidence), default=0.0)

    def _attempt_reports(self) -> dict[str, RunReport]:
        """Return the members' reports about the newest attempt, in the order of their node ranks."""
        return {node: self._seen.reports[node] for node in self._roster.members if self._state(node)}

    def _release_evicted(self) -> None:
        for node, eviction in self._roster.evicted.items():
            if not eviction.has_moved and eviction.generation < self._roster.generation:
                eviction.has_moved = True
                self._log(f"the job no longer needs the memory of node {node}, which can be shut down.")

    def _planned_ending(self, evidence: Mapping[str, Evidence]) -> _Ending | None:
        """Return a reason to end the attempt on purpose, if there is one."""
        roster = self._roster
        if request := self._request(evidence):
            return _Ending(request.reason, request.kind)
        unfit = {node: why for node, why in roster.unavailable.items() if node in self._members}
        if any(why.kind == "other_launch" for why in unfit.values()):
            return _Ending("the job was launched again with another command", "relaunch")
        for node, why in unfit.items():
            if why.kind == "busy":
                return _Ending(f"node {node} could not start, because {why.reason}", "busy")
        if drained := [node for node in roster.members if node in roster.evicted]:
            return _Ending(f"an operator drained {name_nodes(drained)}", "drain")
        return None

    def _observed_ending(self, unfinished: list[str]) -> _Ending | None:
        """Return why the attempt is over, if a member has stopped training or none is left to do so."""
        roster = self._roster
        for node in unfinished:
            if self._has_left(node) or self._state(node) not in ("", "running"):
                plan = "left" if self._seen.reports[node].is_leaving else ""
                return _Ending(f"training stopped on node {node}", plan)
        are_all_lost = all(node in roster.lost for node in unfinished)
        has_any_finished = len(unfinished) < len(roster.members)
        if are_all_lost and (has_any_finished or len(roster.usable()) >= roster.sizes[0]):
            return _Ending(f"the job lost {name_nodes(unfinished)}")
        return None

    def _request(self, evidence: Mapping[str, Evidence]) -> Request | None:
        reported = (report.request for report in evidence.values() if report.request)
        return self._roster.request or next(reported, None)

    def _collect_saves(self) -> None:
        """End a run whose command has succeeded, once its members have saved the last step or failed to."""
        roster = self._roster
        if any(map(self._is_saving, roster.members)):
            roster.status = SAVING
            return
        results = self._attempt_reports().values()
        if losses := [report.detail for report in results if report.status == Degraded.exit_code]:
            roster.cause = "the command has succeeded, but its last step is not safe"
            self._log(f"{roster.cause}.")
            self._record_end(Exit(status=Degraded.exit_code, reason=roster.cause, saved=losses[0], is_safe=False))
            self._finish(Degraded.exit_code, losses[0])
        else:
            saved = next((report.detail for report in results if report.detail), "")
            self._record_end(Exit(status=0, reason="the command has succeeded", saved=saved))
            self._finish(0, "")

    def _is_saving(self, node: str) -> bool:
        is_present = not self._is_gone(node) and self._seen.silent[node] < LONG_SILENCE * self._lease
        return is_present and self._seen.reports[node].status == SAVING

    def _end(self, cause: str, plan: str = "") -> None:
        roster = self._roster
        roster.phase = "ending"
        roster.cause = cause
        roster.plan = plan
        roster.is_planned = bool(plan)

    def _conclude(self) -> None:
        """Once no member has processes left, have the cause diagnosed, and act on it."""
        roster = self._roster
        if self._may_have_processes():
            if roster.is_planned:  # the members wait for one more step while any of them works
                self._share_work()
            return
        reports = self._attempt_reports()
        evidence = {node: report.evidence or Evidence() for node, report in reports.items()}
        if not roster.has_end_entry:
            self._close_costs()
        request = self._request(evidence)
        if request is not None and request.kind == "rollback":  # its ranks may have failed because they were fenced
            self._end(request.reason, request.kind)
        elif leaving := [node for node, report in reports.items() if report.is_leaving]:
            self._end(f"{name_nodes(leaving)} left the job", "left")

        roster.status = ENDED_STATUS
        roster.incident = None
        if not roster.is_planned:
            self._conclude_failure(evidence)
        roster.phase = "forming"
        if roster.is_planned:  # a failure may have turned out to be a resize that is now undone
            self._conclude_plan(evidence)

    def _may_have_processes(self) -> bool:
        """Return whether any member may still have processes of the attempt."""
        roster = self._roster
        # A daemon does not let its `baftd run` start on devices that are busy.
        idle = {node for node, report in self._reports().items() if report.busy_with and node in roster.unavailable}
        for node in roster.nodes.keys() & roster.members:
            state = self._state(node)
            may_be_starting = not state and node not in idle
            if may_be_starting or state in ("running", "stopping"):
                return True
        return False

    def _conclude_failure(self, evidence: Mapping[str, Evidence]) -> None:
        roster = self._roster
        lost = [node for node in roster.members if self._state(node) not in ("ended", "done")]
        incident = diagnose(evidence, self._node_ranks(), roster.history, self._seen.now, lost)
        if cause := undo_resize(roster, incident, evidence):
            self._end(cause, "resize")
        else:
            self._respond(incident, evidence)

    def _conclude_plan(self, evidence: Mapping[str, Evidence]) -> None:
        roster = self._roster
        learn(evidence, roster.history)
        self._log(f"attempt {roster.attempts} is over: {roster.cause}.")
        if roster.plan == "rollback":
            on_operator_restart(roster.history, roster.account.progress)
        is_run_ending = roster.is_canceled or self._are_all_leaving() or roster.has_end_entry
        if not is_run_ending:
            kind = roster.plan or "drain"
            accounting.add_entry(roster.account, self._seen.now, kind, roster.cause, attempt=roster.attempts)

    def _respond(self, incident: Incident, evidence: Mapping[str, Evidence]) -> None:
        roster = self._roster
        roster.incident = incident
        roster.cause = incident.reason
        roster.failures += 1
        self._log(f"attempt {roster.attempts} is over: {roster.cause}.")

        usable = set(roster.usable())
        surplus = max(0, len(usable) - roster.sizes[0])
        spares = min(len(usable - self._members), surplus)
        idle = {*roster.nodes, *roster.evicted} - self._members - roster.evicted_as_unreachable()
        reserves = find_reserves(roster, self._responsive)
        action = respond(
            incident, evidence, roster.history, spares=spares, surplus=surplus, idle=idle, reserves=reserves
        )
        if incident.kind not in ("lost", "hang"):
            failed_nodes = [*incident.suspects, *(failed.node for failed in failures_in_order(evidence))]
            failed_members = (node for node in failed_nodes if node in evidence)
            statuses = [action.status, *(self._seen.reports[node].status for node in failed_members), ENDED_STATUS]
            roster.status = next(status for status in statuses if status > 0)

        excluded = {*roster.evicted, *roster.set_aside}
        self._act(incident, action)
        readmitted = excluded - {*roster.evicted, *roster.set_aside}
        done = replace(action, readmit=tuple(sorted(readmitted)))
        lines = accounting.summarize_evidence(incident, evidence)
        accounting.add_incident(roster.account, roster.attempts, incident, lines, done)

    def _node_ranks(self) -> dict[str, int]:
        return {node: rank for rank, node in enumerate(self._roster.members)}

    def _act(self, incident: Incident, action: Action) -> None:
        roster = self._roster
        self._readmit(action.readmit)
        for node in action.evict:
            if node not in roster.evicted:
                self._evict(node, incident)
            if incident.kind == "unreachable":
                roster.evicted[node].is_unreachable = True
                roster.evicted[node].is_stalling = incident.signature == STALLING
        keeps_culprit = not self._members.isdisjoint(incident.repeated) and not (action.evict or incident.is_shared)
        has_no_spare = 1 < len(roster.usable()) <= roster.sizes[0]
        if action.set_aside:
            reason = f"it was set aside as a trial, and may be the cause of: {incident.reason[:200]}"
            roster.set_aside |= dict.fromkeys(action.set_aside, reason)
            why = "it is not known which node is broken" if incident.kind == "hardware" else "restarts have not helped"
            self._log(f"{why}, so a spare is tried in place of {name_nodes(action.set_aside)}.")
        elif keeps_culprit and has_no_spare:
            self._log(f"{name_nodes(incident.repeated)} cannot be replaced, because there is no spare.")

    def _evict(self, node: str, incident: Incident) -> None:
        what = "ended two attempts in a row" if node in incident.repeated else "is broken"
        detail = "it stalled" if incident.kind == "hang" else incident.reason[:500]
        self._roster.evicted[node] = Eviction(reason=f"it {what} ({detail})", generation=self._roster.generation)
        self._log(f"node {node} is evicted: it {what}. After a repair, run `baftd readmit {node}`.")

    def _readmit(self, nodes: Iterable[str]) -> None:
        """Undo this module's own decisions about these nodes. A drain is the operator's."""
        roster = self._roster
        for node in nodes:
            is_excluded = node in roster.evicted or node in roster.set_aside
            is_drained = node in roster.evicted and roster.evicted[node].is_drain
            if is_excluded and not is_drained:
                readmit(roster, node, self._seen.now)

    # ------------------------------------------------------------------ the next attempt

    def _form(self) -> None:
        roster = self._roster
        usable = roster.usable()
        members = [node for node in usable if node in self._members]
        if quitting := [node for node in members if self._state(node) == "quit"]:
            self._give_up(self._seen.reports[quitting[0]].detail)
            return

        waited = self._seen.now - self._last_event_at()
        has_waited_long = waited >= SECOND_CHANCE
        reconsider_size(roster, self._seen.now, has_waited=has_waited_long)
        min_size, max_size = roster.sizes
        if len(usable) < min_size and roster.history.action.keeps_trying and has_waited_long:
            self._give_second_chance(min_size - len(usable))

        ready = [node for node in usable if self._state(node) == "ready" and node in self._responsive]
        pending = set(usable).difference(ready)
        size = min(len(ready), max_size)
        could_be_larger = bool(pending) and size < max_size
        if size < min_size or could_be_larger or pending.intersection(members):
            return
        if roster.attempts:
            self._try_restart(size, ready, pending, waited)
        else:
            self._try_first_start(size, ready, pending)

    def _try_restart(self, size: int, ready: list[str], pending: set[str], waited: float) -> None:
        """Start the next attempt, unless one of the `pending` spares is worth waiting for."""
        roster = self._roster
        if pending.intersection(roster.successors) and waited < LAST_CALL * self._lease:
            return
        chosen = by_preference(roster, ready, self._members)[:size]
        if pending and any(node in roster.set_aside for node in chosen):
            return
        preferred = [*self._node_ranks().items(), *roster.successors.items()]
        self._start(_match(range(size), chosen, preferred))

    def _try_first_start(self, size: int, ready: list[str], pending: set[str]) -> None:
        """Start a run's first attempt, unless a node that suits it better may still become ready."""
        roster = self._roster
        reports = self._seen.reports
        holders = [(held, node) for node in (*ready, *pending) if (held := reports[node].holds)]
        preferred = [(node, rank) for (_, rank), node in sorted(holders, reverse=True)]
        preferred += self._node_ranks().items()

        free = [node for node in ready if not reports[node].busy_with]
        missing = max(0, size - len(free))
        busy = [node for node in ready if reports[node].busy_with][:missing]
        ranks = _match(range(size), free + busy, preferred)

        may_improve = bool(preferred) and not set(preferred).issuperset(ranks.items())
        if size < roster.sizes[1] or busy:
            delay = LAST_CALL * self._lease
        elif may_improve:
            delay = self._lease
        else:
            delay = 0.0
        if self._seen.now < roster.joined_at + delay:
            return
        if may_improve and any(node in pending for node, _ in preferred):
            return
        if busy:
            self._log(f"warning: another job may be using the devices of {name_nodes(busy)}.")
        self._start(ranks)

    def _last_event_at(self) -> float:
        return self._roster.events[-1][1] if self._roster.events else self._roster.joined_at

    def _start(self, ranks: dict[str, int]) -> None:
        roster = self._roster
        reports = self._seen.reports
        previous = self._node_ranks().items()
        if roster.request is not None and roster.attempts:
            on_operator_restart(roster.history, roster.account.progress)
        roster.members = sorted(ranks, key=ranks.__getitem__)
        changes = [f"{node} takes node rank {rank}" for node, rank in sorted(ranks.items() - set(previous))]
        details = f": {join_limited(changes if roster.attempts else roster.members)}".rstrip(": ")
        roster.phase = "running"
        roster.started_at = self._seen.now
        roster.lost = {}
        roster.incident = None
        roster.set_aside = {node: why for node, why in roster.set_aside.items() if node not in ranks}
        roster.generation += 1
        roster.attempts += 1
        roster.hosts = [reports[node].host for node in roster.members]
        roster.host = roster.hosts[0]
        roster.port = reports[roster.members[0]].port
        roster.attempt_id = hashlib.sha256(f"{roster.tag}{self._seen.now}{roster.nodes}".encode()).hexdigest()[:32]
        members = {node: reports[node] for node in roster.members}
        roster.cache = _plan_cache(roster, members)
        roster.launch_id, roster.revision_id = _identify_launch(roster, members)
        roster.request = None
        self._members = set(ranks)
        size = pluralize(len(ranks), "node")
        self._log(f"attempt {roster.attempts} starts on {size}{details}.")
        accounting.complete_action(roster.account, f"restarted on {size}{details}")
        if len(ranks) < roster.nnodes[1]:
            self._log(f"the job is shrunken: it has {len(ranks)} of {roster.nnodes[1]} nodes.")
        commands = {reports[node].command for node in ranks}
        if len(commands) > 1 and commands - {roster.launch.commands.get(one) for one in roster.launch.members}:
            self._log("the commands of these nodes differ. If that is a mistake, cancel the job and launch it again.")

    def _give_second_chance(self, missing: int) -> None:
        """Readmit evicted nodes that pass their health check, because the job would otherwise stop."""
        idle = [node for node in find_reserves(self._roster, self._responsive) if self._state(node) == "ready"]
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

    def _give_up(self, reason: str) -> None:
        """End the run because a member restarts no more. Unlike `_cancel`, this does not wait for the saves."""
        roster = self._roster
        if unproven := [node for node in unproven_evictions(roster.history) if node in roster.evicted]:
            self._log("evicting nodes has not helped, so the script or its setup is probably the cause.")
            self._readmit(unproven)
        self._record_end(Exit(status=roster.status, reason=reason))
        self._finish(roster.status, reason)

    def _cancel(self) -> None:
        """End the run once the members have saved its last step. A scheduler may kill all nodes when one exits."""
        roster = self._roster
        assert roster.request is not None
        roster.status = CANCELED_STATUS
        savers = [one for node, one in self._reports().items() if node in self._members]
        if all(one.state in ("quit", "left") for one in savers):
            self._record_end(Exit(status=CANCELED_STATUS, reason=roster.request.reason, outcome="canceled"))
            self._finish(CANCELED_STATUS, roster.request.reason)

    def _finish(self, status: int, reason: str) -> None:
        roster = self._roster
        roster.phase = "over"
        roster.result = (roster.run, status, reason)
        roster.nodes = {}
        roster.unavailable = {}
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
                    accounting.describe_save(last, end)

    def _close_costs(self, *, has_vanished: bool = False) -> None:
        roster = self._roster
        members = sorted(filter(self._state, self._members)) if roster.phase != "forming" else []
        reports = [self._seen.reports[node] for node in members]
        # The running report of node rank 0 can lag, so it counts only if no node has lived to see the end.
        reported = [one.evidence.progress for one in reports if one.evidence] or [one.progress for one in reports]
        findings = [one.evidence.bad_state for one in reports if one.evidence]
        ended_at = self._last_event_at() if has_vanished else self._seen.now
        accounting.on_attempt_end(roster.account, ended_at, reported, findings)
        if has_vanished and roster.phase != "forming" and not any(reported):
            accounting.forget_step(roster.account)  # The next run's reports have replaced those of this attempt.

    def _record_end(self, end: Exit) -> None:
        if not self._roster.has_end_entry:
            self._close_costs(has_vanished=end is VANISHED)
            accounting.add_end(self._roster.account, self._seen.now, self._roster.attempts, end)
            self._roster.has_end_entry = True


def _name_notifiers(
    roster: Roster, reports: Iterable[RunReport], responsive: Mapping[str, RunReport], *, after: int
) -> None:
    """Choose the node that runs `--on-incident` for each entry of the account `after` that number.

    Choose another if that one falls silent before it has begun.
    """
    able = {node: one for node, one in responsive.items() if one.notified is not None and one.state != "left"}
    begun = {one.instance: one.notified or () for one in reports}
    assigned, roster.notifiers = roster.notifiers, {}
    for entry in roster.account.entries:
        instance = assigned.get(entry.number, "")
        if entry.number in begun.get(instance, ()) or not (instance or entry.number > after):
            continue
        # After the end of a run, silence does not mean that the command has not run.
        if instance and (entry.kind == END or not able or any(one.instance == instance for one in able.values())):
            roster.notifiers[entry.number] = instance
        elif able:
            _, _, node = min((one.is_leaving, node in entry.suspects, node) for node, one in able.items())
            roster.notifiers[entry.number] = able[node].instance


def _plan_cache(roster: Roster, members: Mapping[str, RunReport]) -> CachePlan:
    """Decide for all members how the starting attempt uses the compile cache.

    If only some nodes compile, the others wait for them in a collective, and XLA's autotuner waits for the others.
    Call this before the roster's `request` is cleared.
    """
    run_id = roster.cache.run_id
    if not run_id or _is_new_launch(roster, members) or _has_operator_acted(roster, members):
        run_id = roster.attempt_id
    for node, report in members.items():
        if report.cache_problem:
            return CachePlan(run_id=run_id, problem=f"on node {node}, {report.cache_problem}")
    return CachePlan(run_id=run_id, problem="")


def _identify_launch(roster: Roster, members: Mapping[str, RunReport]) -> tuple[str, str]:
    """Return `launch_id` and `revision_id` for the attempt that is starting. Call this together with `_plan_cache`.

    A node that replaces a preempted one gets a new cache, but continues the launch.
    """
    has_survivor = any(report.instance in roster.launch.members for report in members.values())
    if not has_survivor and _is_new_launch(roster, members):
        return roster.attempt_id, roster.attempt_id
    return roster.launch_id, roster.attempt_id if _has_operator_acted(roster, members) else roster.revision_id


def _is_new_launch(roster: Roster, members: Mapping[str, RunReport]) -> bool:
    """Return whether the job was launched again. A spare that is left over keeps the roster's run alive meanwhile."""
    instances = {report.instance for report in members.values()}
    has_newcomer = not instances.issubset(roster.launch.commands)
    has_survivor = not instances.isdisjoint(roster.launch.members)
    replaces_failed_node = has_survivor and not roster.is_planned
    return has_newcomer and not replaces_failed_node


def _has_operator_acted(roster: Roster, members: Mapping[str, RunReport]) -> bool:
    is_rolled_back = roster.plan == "rollback" or any(report.is_restored for report in members.values())
    return is_rolled_back or roster.request is not None
