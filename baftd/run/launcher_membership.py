"""This node's part in a run without `--nnodes`, in which the launcher finds the other nodes, if there are any.

Each node keeps its own history, and has the daemons compare it with all nodes' evidence. No node can be replaced.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from baftd.run import jobs
from baftd.run.incident_link import IncidentLink
from baftd.run.membership import CANCELED, CheckCache, Membership, Notify, Save, Start
from baftd.run.restart_policy import AttemptResult, RankZeroWait
from baftd.run.run_record import RunRecord
from baftd.run.signals import SignalInbox, signal_name
from baftd.settings import Settings
from baftd.supervision import accounting
from baftd.supervision.actions import learn, on_operator_restart
from baftd.supervision.model.account import Account, Exit
from baftd.supervision.model.incident import Action, Evidence, History, Incident, Progress, Request
from baftd.supervision.model.roster import CachePlan
from baftd.wire.messages.supervision import HeadReply

LAUNCHER_EXIT_TIME = 1.0
"""Seconds by which a launcher may outlive its ranks. A cold launcher takes longer than that to start."""
MIN_COMPARE_INTERVAL, MAX_COMPARE_INTERVAL = 2.0, 30.0
"""The other nodes are asked at growing intervals while a step is late."""
REPORT_DELAY = 0.5
"""Seconds within which another node reports the failure of one of its ranks."""


class LauncherMembership(Membership):
    """See `Membership`. `is_warm` tells whether attempts may start from templates."""

    def __init__(
        self,
        settings: Settings,
        record: RunRecord,
        link: IncidentLink,
        signals: SignalInbox,
        report: Callable[[str], None],
        *,
        is_warm: bool,
        notify: Notify | None = None,
    ) -> None:
        self._settings, self._record, self._link, self._signals, self._report = settings, record, link, signals, report
        self._is_warm, self._notify = is_warm, notify
        self._history, self._account = History(), Account(started_at=time.time())
        self._launch_id = self._run_id = secrets.token_hex(16)
        self._cancellation: Request | None = None
        self._incident: Incident | None = None
        self._attempts = self._failures = self._status = 0
        self._began = self._compare_at = self._interval = 0.0
        self._worked_at = 0.0
        self._heads: Mapping[str, HeadReply] = {}
        """How far each job had come in the cluster when that was last asked."""
        self._first_heads: Mapping[str, HeadReply] = {}

    @property
    def history(self) -> History:
        return self._history

    @property
    def incident(self) -> Incident | None:
        return self._incident

    @property
    def worked_at(self) -> float:
        return self._worked_at

    @property
    def own_account(self) -> Account:
        return self._account

    def next_attempt(
        self, environment: Mapping[str, str], delay: float, on_idle: Callable[[], None], check_cache: CheckCache
    ) -> Start | None:
        if restarts := self._attempts:
            if self._cancellation is None:
                self._wait_for_restart(delay)
                self._take_request()
            if self._cancellation is not None:
                return None
            if self._signals.termination is not None:
                self._report(f"received {signal_name(self._signals.termination)}. Not restarting.")
                return None
        self._first_heads, self._began = self._query_heads(), time.monotonic()
        self._attempts += 1
        self.share(None)
        accounting.complete_action(self._account, "restarted")
        launcher = f"{self._launch_id}:{self._run_id}"
        return Start(restarts, self._failures, CachePlan(run_id=self._run_id), launcher=launcher)

    def _take_request(self) -> Request | None:
        if (request := self._link.take_request()) is not None and request.kind == "cancel":
            self._cancellation = request
        elif request is not None:
            on_operator_restart(self._history, self._account.progress)
            self._run_id = secrets.token_hex(16)
        return request

    def _wait_for_restart(self, delay: float) -> None:
        restart_at, announced = time.monotonic() + delay, False
        wait = RankZeroWait(self._record.ranks, time.monotonic() + self._settings.rendezvous_timeout)
        while wait.members and self._signals.termination is None:
            remote = jobs.query_remote_ranks(self._settings, wait.members, only_notable=True)
            node = wait.awaited_node(time.monotonic(), remote)
            if node is None:
                break
            if not announced:
                announced = True
                self._report(f"waiting for the attempt to end on node {node}, which has rank 0.")
            self._link.poll(self)
            time.sleep(0.2)
        earliest = time.monotonic() + LAUNCHER_EXIT_TIME * bool(wait.members and self._is_warm)
        while self._signals.termination is None and time.monotonic() < max(earliest, restart_at):
            self._link.poll(self)
            restart_at = 0.0 if self._link.request else restart_at
            time.sleep(0.05)

    def interruption(self, job: str, epoch: int, progress: Progress | None) -> None:
        accounting.on_progress(self._account, progress)

    def shared_time(self, monotonic: float) -> float:
        return monotonic + time.time() - time.monotonic()

    def share(self, evidence: Evidence | None) -> None:
        previous, self._link.evidence = self._link.evidence, evidence
        if evidence is None:
            self._incident, self._compare_at, self._interval = None, 0.0, MIN_COMPARE_INTERVAL
        elif any(rank.failure for rank in evidence.ranks):
            if evidence != previous and len(evidence.ranks) < evidence.world:
                self._link.sync(self)
        elif time.monotonic() >= self._compare_at:
            finding = self._link.inquire(self, evidence, has_ended=False)
            since = self._incident.at if self._incident else time.time()
            self._incident = finding.incident and replace(finding.incident, at=since)
            self._worked_at = finding.worked_at
            self._compare_at = time.monotonic() + self._interval
            self._interval = min(1.5 * self._interval, MAX_COMPARE_INTERVAL)

    def job_training_elsewhere(self) -> str:
        return self._advanced_job(self._heads)

    def on_outcome(self, status: int, evidence: Evidence) -> None:
        self._link.evidence, self._incident = evidence, None
        if len(evidence.ranks) < evidence.world:
            self._link.sync(self)

    def conclude(self, status: int, evidence: Evidence, save: Save) -> AttemptResult | None:
        self._status, duration = status, time.monotonic() - self._began
        accounting.on_attempt_end(self._account, time.time(), [evidence.progress], [evidence.bad_state])
        if self._link.request is not None and (status or self._signals.termination is not None):
            learn({self._link.node: evidence}, self._history)
            if (request := self._take_request()) is not None and request.kind != "cancel":
                self._report(f"attempt {self._attempts} is over: {request.reason}.")
                accounting.add_entry(self._account, time.time(), request.kind, request.reason, attempt=self._attempts)
                self._announce()
            return None
        if not status or self._signals.termination is not None:
            return AttemptResult(status)
        self._failures += 1
        if not self._record.resumed and self._advanced_job(self._first_heads):  # this node has waited as a spare
            is_over = all(head.finished or jobs.has_finished(self._settings, job) for job, head in self._heads.items())
            return AttemptResult(status, duration=duration, advanced_in_cluster=True, finished_in_cluster=is_over)
        action = self._diagnose(evidence)
        return AttemptResult(action.status or status, action=action)

    def _diagnose(self, evidence: Evidence) -> Action:
        """Find out why the attempt has failed, record and announce that, and return what to do about it."""
        for delay in (0.0, REPORT_DELAY):
            time.sleep(delay)
            finding = self._link.inquire(self, evidence, has_ended=True)
            is_explained = finding.incident is not None and finding.incident.kind != "unknown"
            if is_explained or len(evidence.ranks) >= evidence.world:
                break
        assert finding.incident is not None
        assert finding.history is not None
        incident = self._incident = replace(finding.incident, at=time.time())
        self._history = replace(finding.history, incidents=[*finding.history.incidents[:-1], incident])
        is_plain = incident.kind in ("error", "unknown", "not_resumed", "not_resumable", "refused")
        adds_nothing = finding.nodes <= 1 and is_plain
        if not adds_nothing:
            self._report(f"attempt {self._attempts} is over: {incident.reason}.")
        action = self._history.action
        accounting.add_incident(self._account, self._attempts, incident, finding.lines, replace(action, readmit=()))
        self._announce()
        return action

    def exit_status(self) -> Exit:
        if self._cancellation is None:
            return Exit(status=self._status, reason="")
        self._report(f"the job has stopped: {self._cancellation.reason}.")
        return CANCELED

    def on_exit(self, end: Exit) -> None:
        end = replace(end, reason=self._cancellation.reason) if self._cancellation else end
        accounting.on_attempt_end(self._account, time.time())
        accounting.add_end(self._account, time.time(), self._attempts, end)
        self._announce()
        self._link.sync(self)

    def _announce(self) -> None:
        if self._notify is not None:
            self._notify(next(iter(self._record.current_epochs()), None), self._link.node, self._account.entries[-1])

    def _query_heads(self) -> Mapping[str, HeadReply]:
        """Return how far each job has come in the cluster. If the daemon cannot tell, its previous answer stands."""
        heads = {job: jobs.query_head(self._settings, job) or self._heads.get(job) for job in self._record.expected}
        self._heads = {job: head for job, head in heads.items() if head is not None}
        return self._heads

    def _advanced_job(self, since: Mapping[str, HeadReply]) -> str:
        """Return a job of this run that has committed or finished on any node since those heads, or ""."""
        return next((job for job, head in self._query_heads().items() if head != since.get(job, head)), "")
