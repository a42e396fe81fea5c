"""This node's part in a run with `--nnodes`. `baftd.supervision.roster.rules` makes the decisions."""

from __future__ import annotations

import copy
import hashlib
import os
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from baftd.errors import Degraded, TryAgain, Unreachable, UsageError
from baftd.run.launchers import Assignment
from baftd.run.membership import CANCELED, CheckCache, Membership, Notify, Save, Start
from baftd.run.preflight import check_health, choose_endpoint, find_devices
from baftd.run.restart_policy import AttemptResult
from baftd.run.roster_link import RosterLink
from baftd.run.signals import SignalInbox
from baftd.settings import Settings, format_duration
from baftd.supervision.accounting import add_end
from baftd.supervision.model.account import END, Exit
from baftd.supervision.model.incident import Evidence, History, Incident, Progress
from baftd.supervision.model.roster import SAVING, Roster, RunReport
from baftd.text.display import format_age, join_limited, pluralize

POLL_INTERVAL = 0.05
RECHECK_INTERVAL = 30.0
"""Seconds after which an idle node repeats its health check."""
NOTICE_DELAY = 2.0
"""Seconds after which a wait is explained."""
ROUTINE_NOTICE_DELAY = 60.0
"""The same for the waits that every restart has, and for further counts of the nodes that are joining."""
_ENDING = "waiting for the attempt to end on the other nodes."
_PREPARING = "waiting for the other nodes to be ready."
_JOINING = "waiting for more nodes"
REFUSAL_TIME = 8.0
"""Seconds for which the daemon may refuse this process, because it still counts on one that was killed."""
EXIT_TIMEOUT = 30.0
"""Seconds for which a node that is about to exit tries to reach Redis."""
SIGNAL_SKEW = 2.0
"""Seconds within which a signal to the whole job reaches all nodes, and the roster learns of it."""
HAND_OVER_TIMEOUT = 600.0


@dataclass(frozen=True)
class MemberOptions:
    """The values of `--nnodes`, `--health-check` and `--join-timeout`, the command, and `--on-incident`."""

    nnodes: tuple[int, int]
    health_check: str | None = None
    join_timeout: float | None = None
    command: Sequence[str] = ()
    notify: Notify | None = None


def _last_ended(roster: Roster) -> tuple[float, int]:
    """Identify the newest attempt that is no longer running."""
    return roster.created_at, roster.generation - (roster.phase == "running")


class Member(Membership):
    """Claims node ranks for one `baftd run`. Its waits end early on a termination request or when the run is over."""

    def __init__(
        self, job: str, options: MemberOptions, settings: Settings, signals: SignalInbox, report: Callable[[str], None]
    ) -> None:
        self._job, self._options, self._signals, self._report = job, options, signals, report
        digest = hashlib.sha256(ascii(list(options.command)).encode()).hexdigest()[:12]  # arguments may be secret
        first = RunReport(
            instance=secrets.token_hex(8), nnodes=options.nnodes, command=digest, unattended=settings.unattended,
            devices=find_devices(os.environ),
        )  # fmt: skip
        self._link = RosterLink(settings, job, first, signals, options.notify)
        self._attempt_id, self._leaving_since = "", inf
        self._environment: Mapping[str, str] = {}
        self._health: tuple[tuple[float, int], str] | None = None
        """After which attempt the health check has last run, and its finding."""
        self._offered_to = 0.0
        """The `Roster.created_at` of the roster to which this node has last offered itself."""
        self._status: int | None = None
        """The command's status, once this node is to exit after an attempt."""
        self._started_at, self._last_event = time.monotonic(), 0

    @property
    def roster(self) -> Roster | None:
        """The newest known roster."""
        return self._link.roster

    @property
    def node(self) -> str:
        """The name of this node in the roster."""
        return self._link.node

    @property
    def result(self) -> tuple[int, str] | None:
        """The exit status of the run and the reason, once it is over."""
        return self._link.result

    @property
    def history(self) -> History:
        return self.roster.history if self.roster else History()

    @property
    def incident(self) -> Incident | None:
        return self.roster.incident if self.roster else None

    @property
    def worked_at(self) -> float:
        return self._link.worked_at

    @property
    def is_spare(self) -> bool:
        """Whether the job is running on other nodes, and this one waits to replace one of them."""
        roster = self.roster
        return roster is not None and roster.phase == "running" and roster.role_of(self.node) == ("spare", None)

    @property
    def was_replaced(self) -> bool:
        return self.roster is None or not self._attempt_id or self.roster.attempt_id != self._attempt_id

    def next_attempt(
        self, environment: Mapping[str, str], delay: float, on_idle: Callable[[], None], check_cache: CheckCache
    ) -> Start | None:
        """Offer this node until it has a node rank. The health check precedes every attempt."""
        link = self._link
        self._environment = environment
        self._wait_out_delay(delay)
        if self._status is not None:
            return None

        checked_after = None
        recheck_at = inf
        for roster in self._wait():
            if self._is_canceled() and roster.phase == "forming":
                break
            if self._has_node_rank(roster):
                return self._join_attempt(roster)
            is_idle = roster.phase == "running" or link.report.state == "unhealthy"
            is_recheck_due = time.monotonic() >= recheck_at and is_idle
            if link.node in roster.unavailable:  # a check might disturb the job that has the devices
                if link.report.state in ("ended", "done"):
                    link.update(state="checking")
            elif _last_ended(roster) != checked_after or is_recheck_due:
                checked_after = _last_ended(roster)
                self._offer(roster, check_cache)
                recheck_at = time.monotonic() + RECHECK_INTERVAL
            on_idle()
        return None

    def _wait_out_delay(self, delay: float) -> None:
        """Wait for `delay` seconds, unless the run is over or an operator has made a request."""
        deadline = time.monotonic() + delay
        while not self._is_over() and time.monotonic() < deadline:
            if self.roster and self.roster.request:
                return
            time.sleep(POLL_INTERVAL)

    def _has_node_rank(self, roster: Roster) -> bool:
        """Return whether the roster has started an attempt with this process, in answer to its last offer."""
        report = self._link.report
        is_member = self.node in roster.members and roster.nodes.get(self.node) == report.instance
        was_offered = report.state == "ready" and roster.generation == report.generation + 1
        # An ending attempt lists a member's new process too. If its roster was restored, it began before the offer.
        has_ended_since = roster.phase == "ending" and roster.created_at == self._offered_to
        return is_member and was_offered and (roster.phase == "running" or has_ended_since)

    def _join_attempt(self, roster: Roster) -> Start:
        self._attempt_id = roster.attempt_id
        node_rank = roster.members.index(self.node)
        self._link.update(state="running", generation=roster.generation, deadline=0.0)
        assignment = Assignment(
            node_rank,
            len(roster.members),
            roster.host,
            roster.port,
            roster.attempt_id,
            hosts=roster.hosts,
            nodes=roster.members,
        )
        launcher = f"{roster.launch_id}:{roster.revision_id}"
        return Start(roster.attempts - 1, roster.failures, roster.cache, assignment, launcher)

    def _offer(self, roster: Roster, check_cache: CheckCache) -> None:
        """Report this node's health, and that it is ready unless an attempt is running."""
        link, ended, known, self._health = self._link, _last_ended(roster), self._health, None

        def is_outdated() -> bool:
            return link.roster is not None and _last_ended(link.roster) != ended

        problem = known[1] if known is not None and known[0] == ended else self._check_health(is_outdated)
        cache_problem = check_cache()
        if self._is_over() or self._is_canceled() or is_outdated():
            return
        self._offered_to = roster.created_at
        host, port = choose_endpoint(link.host, roster.port)
        # A running attempt may list this node for an earlier process, whose node rank this one must not take.
        state = "unhealthy" if problem else "checking" if roster.phase == "running" else "ready"
        link.update(
            state=state, generation=ended[1], detail=problem, host=host, port=port, epoch=0, evidence=None,
            progress=None, cache_problem=cache_problem,
        )  # fmt: skip

    def _check_health(self, is_outdated: Callable[[], bool] = lambda: False) -> str:
        def is_needless() -> bool:
            return self._is_over() or self._is_canceled() or is_outdated()

        command = self._options.health_check
        problem = check_health(command, self._environment, is_needless) if command and not is_needless() else ""
        return "" if is_needless() else problem

    def shared_time(self, monotonic: float) -> float:
        return self._link.server_time(monotonic)

    def share(self, evidence: Evidence | None) -> None:
        if evidence != self._link.report.evidence:
            self._link.update(evidence=evidence)

    def interruption(self, job: str, epoch: int, progress: Progress | None) -> tuple[str, bool] | None:
        roster = self.roster
        assert roster is not None
        self._print_events(roster)
        report, progress = self._link.report, progress if self.node in roster.members[:1] else None
        if (job, epoch, progress) != (report.job, report.epoch, report.progress):
            self._link.update(job=job, epoch=epoch, progress=progress)
        if roster.attempt_id != self._attempt_id:
            return "the job has restarted without this node", False
        return None if roster.phase == "running" else (roster.cause or "a new run has begun", roster.is_planned)

    def lost_members(self) -> dict[str, float]:
        link, now = self._link, self._link.server_time(time.monotonic())
        lost = link.roster.lost if link.roster is not None and link.error is None else {}
        return {node: now - at for node, at in lost.items() if node != link.node}

    def on_outcome(self, status: int, evidence: Evidence) -> None:
        if status or self._signals.termination is not None:
            self._link.update(state="stopping", status=status, evidence=evidence)

    def conclude(self, status: int, evidence: Evidence, save: Save) -> AttemptResult | None:
        """Wait for the attempt to end on all nodes.

        A node whose command has succeeded waits too, because the job needs it if the command fails elsewhere.
        Once it has succeeded everywhere, `save` runs. If that returns a loss, the run fails on all nodes.
        """
        if is_done := self._link.report.state == "running":
            self._link.update(state="done", status=SAVING, evidence=evidence)
        else:
            self._report_end(evidence)
        for roster in self._wait(EXIT_TIMEOUT if is_done else inf, keeps_ending=True):
            if roster.phase == "forming" or roster.attempt_id != self._attempt_id:
                break
            if is_done and roster.phase == "running" and roster.status == self._link.report.status == SAVING:
                text, is_safe = save()
                self._link.update(status=0 if is_safe else Degraded.exit_code, detail=text.rstrip("."))
        else:
            self._status = status
            return None
        if roster.is_planned or roster.request or self.was_replaced or self.node in roster.evicted:
            return None
        is_node_at_fault = roster.incident is not None and roster.incident.kind == "error" and len(roster.nodes) > 1
        return AttemptResult(roster.status, action=roster.history.action, is_node_at_fault=is_node_at_fault)

    def _report_end(self, evidence: Evidence) -> None:
        """Report the final evidence, with a health check that also counts for the next attempt."""
        if not self._is_over() and self.roster is not None:
            evidence = replace(evidence, health=self._check_health())
            self._health = (self.roster.created_at, self._link.report.generation), evidence.health
        self._link.update(state="ended", evidence=evidence)

    def exit_status(self) -> Exit:
        if self._is_canceled() and self.roster and self.roster.request:
            self._report(f"job {self._job} has stopped: {self.roster.request.reason}.")
            return CANCELED
        if self.result is None:
            signal_status = 128 + (self._signals.termination or 0)
            return Exit(status=signal_status if self._status is None else self._status, reason="")

        status, reason = self.result
        report = self._link.report
        is_own_result = report.state == "done" and report.status == status
        if (status and not is_own_result) or self.was_replaced:
            ending = f"stopped: {reason}" if status else "finished"
            self._report(f"job {self._job} has {ending}.")
        ends = [entry for entry in self.roster.account.entries if entry.kind == END] if self.roster else []
        if ends and ends[-1].outcome == CANCELED.outcome:
            return replace(CANCELED, status=status)
        return Exit(status=status, reason="")

    def quit(self, reason: str) -> None:
        """End the run on all nodes."""
        self._link.update(state="quit", detail=reason[:1000])
        for roster in self._wait(EXIT_TIMEOUT):
            if self.was_replaced or self.node in roster.evicted:
                return

    def is_replaceable(self) -> bool:
        roster, now = self.roster, time.monotonic()
        self._leaving_since = min(self._leaving_since, now)
        if roster is None or self._link.error is not None or self.node not in roster.unavailable:
            return False
        return now >= self._leaving_since + SIGNAL_SKEW and len(roster.usable()) >= roster.sizes[0]

    def hand_over(self, check: Callable[[], None]) -> None:
        deadline = time.monotonic() + HAND_OVER_TIMEOUT
        while self.was_replaced and self.roster and self.roster.phase == "running":
            check()
            if time.monotonic() >= min(deadline, self._link.synced_at + REFUSAL_TIME):
                return
            time.sleep(POLL_INTERVAL)

    @property
    def has_handed_over(self) -> bool:
        left = [one for one in self.roster.account.entries if one.kind == "left"] if self.roster else []
        return self.was_replaced and bool(left) and left[-1].steps_lost is not None

    def on_exit(self, end: Exit) -> None:
        if self._is_canceled():
            self._link.update(state="quit", detail=end.reason, exit=end)
            for _ in self._wait(EXIT_TIMEOUT):
                if not self._is_canceled():
                    break
        self._link.update(exit=end, is_leaving=True)
        if not self._wait_until_leaving():
            self._announce_without_redis(end)

    def _wait_until_leaving(self) -> bool:
        """Return whether the roster has noted this exit in time. The last node to leave announces the run's end."""
        link = self._link
        deadline = time.monotonic() + SIGNAL_SKEW
        while (roster := link.roster) and link.error is None and time.monotonic() < deadline:
            is_listed = roster.nodes.get(self.node) == link.report.instance
            if not is_listed or roster.unavailable_kind(self.node) == "leaving":
                return True
            time.sleep(POLL_INTERVAL)
        return False

    def _announce_without_redis(self, end: Exit) -> None:
        """Announce the end of the run if an outage keeps the nodes from agreeing on one that does."""
        roster = self.roster
        notify = self._options.notify
        if notify is None or roster is None or self._link.error is None:
            return
        if not roster.nodes or roster.has_end_entry or self._is_over():
            return
        # Of these two, one is probably not in the rack that has failed.
        if self.node in (min(roster.nodes), max(roster.nodes)):
            entry = add_end(copy.deepcopy(roster.account), time.time(), roster.attempts, end)
            notify(self._job, self.node, entry)

    def close(self) -> None:
        """Leave the run."""
        is_done = self._link.report.state == "done" and self.result is None
        self._link.update(state="done" if is_done else "left", is_leaving=True)
        self._link.close()

    def _is_over(self) -> bool:
        return self._signals.termination is not None or self.result is not None

    def _is_canceled(self) -> bool:
        roster = self.roster
        return roster is not None and roster.is_canceled and roster.nodes.get(self.node) == self._link.report.instance

    def _wait(self, outage_timeout: float = inf, *, keeps_ending: bool = False) -> Iterator[Roster]:
        """Yield the roster regularly, and explain the wait. The join timeout runs while no attempt does."""
        link = self._link
        timeout = self._options.join_timeout or inf
        began = stalled_at = changed_at = time.monotonic()
        situation = printed = ""
        while True:
            is_over = self._is_over()
            roster = link.roster
            error = link.error
            now = time.monotonic()
            if roster is not None:
                self._print_events(roster, keeps_ending=keeps_ending, has_waited=bool(printed))
            if is_over or now >= max(began, link.synced_at) + outage_timeout:
                return
            self._check_admission(now)

            if roster is not None and error is None:
                is_training = roster.phase == "running" and len(roster.lost) < len(roster.members)
                if roster.is_canceled or is_training:
                    stalled_at = now
                self._share_deadline(stalled_at + timeout if stalled_at < now else inf)
                yield roster

            text = f"waiting: {error}" if error else self._describe(roster)
            if text != situation:
                situation = text
                changed_at = now
            elif text and text != printed and now >= changed_at + _notice_delay(text, printed):
                printed = text
                left = stalled_at + timeout - now
                is_timed = left < inf and (error is not None or text.startswith(_JOINING))
                self._report(f"{text} The wait ends in {format_age(max(0.0, left))}." if is_timed else text)
            if now >= stalled_at + timeout:
                raise TryAgain(
                    f"job {self._job} could not start within {format_duration(timeout)}; {text or 'no node answers.'}",
                    hint="`baftd nodes` lists its nodes. To wait longer, pass --join-timeout.",
                )
            time.sleep(POLL_INTERVAL)

    def _share_deadline(self, deadline: float) -> None:
        """Report the local time at which the join timeout expires, which is `inf` while it does not run."""
        shared = self._link.server_time(deadline) if deadline < inf else 0.0
        if abs(shared - self._link.report.deadline) > 1:
            self._link.update(deadline=shared)

    def _check_admission(self, now: float) -> None:
        link, roster, error = self._link, self._link.roster, self._link.error
        if roster is not None and link.report.instance in roster.refused:
            theirs, ours = (":".join(map(str, dict.fromkeys(one))) for one in (roster.nnodes, self._options.nnodes))
            raise UsageError(
                f"this node has --nnodes {ours}, but job {self._job} runs with --nnodes {theirs} on "
                f"{join_limited(sorted(roster.nodes))}.",
                hint="Use the same value on all nodes. To change it, first stop the job on all of them.",
            )
        is_refused = now >= link.synced_at + REFUSAL_TIME if isinstance(error, TryAgain) else not link.node
        if error is not None and not isinstance(error, Unreachable) and is_refused:
            raise error

    def _describe(self, roster: Roster | None) -> str:
        job, node = self._job, self.node
        if roster is None or node not in roster.nodes:
            return ""
        if roster.is_canceled:
            return "waiting for the last step to be saved."
        if roster.unavailable_kind(node) == "leaving" and roster.nodes[node] != self._link.report.instance:
            return "waiting for the previous run to be over."
        if node in roster.unavailable:
            return f"this node stays out of job {job}: {roster.unavailable[node].reason}."
        if node in roster.unhealthy:
            return f"this node fails its health check, and repeats it every {RECHECK_INTERVAL:g} s."
        if node in roster.evicted:
            return f"this node stays out of job {job} until `baftd readmit {node}`: {roster.evicted[node].reason}."
        if roster.phase == "running" and node not in roster.members:
            return f"job {job} is running on other nodes. This node waits as a spare."
        if roster.phase != "forming":
            return _ENDING
        excluded = sorted(roster.nodes.keys() & {*roster.evicted, *roster.unhealthy, *roster.unavailable})
        if (count := len(roster.nodes) - len(excluded)) >= roster.sizes[1]:
            return _PREPARING
        others = f", without {join_limited(excluded)} (see `baftd nodes`)" if excluded else ""
        return f"{_JOINING}: job {job} has {count} of {pluralize(roster.sizes[1], 'node')}{others}."

    def _print_events(self, roster: Roster, *, keeps_ending: bool = False, has_waited: bool = False) -> None:
        """Print the decisions since this node joined, except those that the supervisor's restart line covers."""
        joined_at, attempt = self._link.server_time(self._started_at), f"attempt {roster.attempts}"
        texts = [text for number, at, text in roster.events if number > self._last_event and at >= joined_at]
        if keeps_ending and roster.phase == "forming" and texts[-1:] == [f"{attempt} is over: {roster.cause}."]:
            self.ending = texts.pop()
        unchanged_start = f"{attempt} starts on {pluralize(len(roster.members), 'node')}."
        for text in texts:
            if text != unchanged_start or has_waited or not self._attempt_id:
                self._report(text)
        self._last_event = roster.events[-1][0] if roster.events else 0


def _notice_delay(text: str, previous: str) -> float:
    is_routine = text in (_ENDING, _PREPARING) or (text.startswith(_JOINING) and previous.startswith(_JOINING))
    return ROUTINE_NOTICE_DELAY if is_routine else NOTICE_DELAY
