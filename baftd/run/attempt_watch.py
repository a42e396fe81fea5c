"""Watch one running attempt: collect and share its evidence, and end it if it is broken, hung or has diverged."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Sequence
from math import inf

from msgspec.structs import replace

from baftd.errors import Degraded, UsageError
from baftd.run import jobs
from baftd.run.evidence import EvidenceCollector
from baftd.run.incident_link import IncidentLink
from baftd.run.limits import Limits
from baftd.run.liveness import AskFailures, AskProgress, AskRanks, Broken, Hung, LivenessMonitor, NotStarted
from baftd.run.membership import Membership
from baftd.run.monitor import AttemptMonitor, Outcome
from baftd.run.run_record import RunRecord
from baftd.settings import Settings, format_duration
from baftd.supervision.actions import RULES
from baftd.supervision.diagnosis import WORK, is_left_to_script
from baftd.supervision.model.incident import BadState, Cutoff, Evidence, Incident, Refusal
from baftd.supervision.rank_state import RankState

HANG_STATUS = 124
"""The status of an attempt that hung or lost a rank, as for timeout(1)."""
MIN_LATE_START = 60.0
"""Seconds before a slow start is an incident. A restart has a checkpoint to load, unlike the first start."""
RENDEZVOUS_TIME = 240.0
"""Seconds after which a command that has not attached may fail only because it has waited. JAX waits for 300."""
WORK_INTERVAL = 10.0
"""Seconds between two reports of this node's progress to the other nodes."""


class AttemptWatch:
    """Feeds `LivenessMonitor`, which decides when the attempt ends, and `EvidenceCollector`.

    Attributes:
        collector: What the ranks have shown.
        is_abandoned: Whether the ranks have no last step to save together, so that they need not wait for each other.
        refusal: Why a restart would fail too, once the attempt has failed.
    """

    def __init__(
        self,
        settings: Settings,
        limits: Limits,
        grace: float,
        membership: Membership,
        link: IncidentLink,
        record: RunRecord,
        report: Callable[[str], None],
    ) -> None:
        self.collector = EvidenceCollector(membership.shared_time)
        self.is_abandoned = False
        self.refusal: Refusal | None = None
        self._settings, self._limits, self._membership, self._link = settings, limits, membership, link
        self._record, self._report = record, report
        self._liveness = LivenessMonitor(limits, grace)
        self._began = time.monotonic()
        self._expired = self._not_resumed = ""
        self._lost: Sequence[str] = ()
        self._worked_at = 0.0
        self._latest_worked_at = membership.worked_at
        self._reported: set[tuple[object, ...]] = set()
        link.bad_state = link.request = None

    def evidence(self) -> Evidence:
        """Return all that this node knows about the attempt."""
        liveness = self._liveness
        is_due = bool(liveness.start_seconds) or time.monotonic() - self._began >= MIN_LATE_START
        bad = self._bad_state
        return replace(
            self.collector.evidence(),
            is_late=is_due and liveness.is_slow and liveness.is_overdue,
            is_working=liveness.is_slow and liveness.is_working,
            is_overlong=liveness.is_overlong,
            worked_at=self._worked_at,
            expired=self._expired,
            lost=tuple(self._lost),
            bad_state=bad,
            is_sweep=bad is not None and self._record.has_finished_other_job(bad.job),
            start_seconds=liveness.start_seconds,
            longest_gap=liveness.longest_gap,
            is_uncached=self._limits.is_uncached,
            unattended=self._limits.unattended,
            request=self._link.request,
            not_resumed=self._not_resumed,
            refusal=self.refusal,
            cutoff=self._cutoff,
        )

    @property
    def _cutoff(self) -> Cutoff | None:
        """The daemon's finding, unless it is about an attempt before that of the current ranks."""
        cutoff = self._link.cutoff
        return cutoff if cutoff is not None and cutoff.attempt_id == self.collector.attempt_id else None

    @property
    def _bad_state(self) -> BadState | None:
        """The daemon's finding, unless the command has gone on to another job."""
        bad = self._link.bad_state
        return None if bad is None or bad.job in self._record.superseded else bad

    def wait(self, monitor: AttemptMonitor) -> Outcome:
        """Wait for the attempt's outcome. Some of its processes may still be running."""
        outcome = monitor.wait(lambda ranks: self._judge(monitor, ranks))
        self.collector.observe(now := time.monotonic(), monitor.read_ranks(), is_overdue=self._liveness.is_overdue)
        self.collector.on_end(is_overdue=self._liveness.is_overdue)
        if monitor.has_verdict:
            if self.collector.has_failed_to_resume:
                self._link.sync(self._membership)
            return outcome
        if outcome.status:
            has_waited = self._liveness.is_slow or now - self._began >= RENDEZVOUS_TIME
            self.collector.on_exit(now, outcome.status, outcome.description, has_waited=has_waited)
        if monitor.is_terminating:
            return outcome
        if self._limits.unattended and not outcome.status:
            self._link.await_final_state(self._membership, lambda: monitor.is_terminating)
            if (bad := self._bad_state) is not None:
                outcome = Outcome(Degraded.exit_code, f"the command has succeeded, but job {bad.job} has diverged")
        else:
            self._link.sync(self._membership, has_exited=self._limits.unattended)
        return self._follow_operator(monitor.read_ranks(), has_succeeded=not outcome.status) or outcome

    def _follow_operator(self, ranks: Sequence[RankState], *, has_succeeded: bool = False) -> Outcome | None:
        """End the attempt if an operator asks for that, or if it has not resumed the job that one has restarted."""
        if (request := self._link.request) is not None:
            return Outcome(128 + signal.SIGTERM, f"the command was terminated because {request.reason}")
        if job := self._limits.history.interrupted:
            self._not_resumed = self._record.explain_not_resumed(job, ranks, has_succeeded=has_succeeded)
        return Outcome(UsageError.exit_code, f"job {job} was not resumed") if self._not_resumed else None

    def _judge(self, monitor: AttemptMonitor, ranks: Sequence[RankState]) -> Outcome | None:
        self.collector.observe(time.monotonic(), ranks, is_overdue=self._liveness.is_overdue)
        job, epoch = max(((one.job, one.epoch) for one in ranks if one.epoch and one.is_attached), default=("", 0))
        if (interruption := self._membership.interruption(job, epoch, self.collector.progress)) is not None:
            cause, is_planned = interruption
            self.is_abandoned = not is_planned
            return Outcome(128 + signal.SIGTERM, f"the command was terminated because {cause}")
        if (outcome := self._follow_operator(ranks)) is not None:
            return outcome
        if (verdict := self._ask_liveness(monitor, ranks)) is not None:
            return None if monitor.is_terminating else self._apply(verdict)
        self._follow_work(has_worked=self._probe(monitor))
        self._compare()
        return self._follow_divergence() if epoch and self._limits.unattended else None

    def _follow_divergence(self) -> Outcome | None:
        bad = self._bad_state
        if bad is None or not bad.is_lasting:
            return None
        if is_left_to_script(bad, self._limits.history):
            self._report_once(
                ("sweep", bad.job),
                f"job {bad.job} has diverged again, and keeps step {bad.good_step}. The command has finished another "
                "job before, so it continues. The run fails only if its last job has diverged.",
            )
            return None
        self.is_abandoned = True
        return Outcome(Degraded.exit_code, f"job {bad.job} diverged and was terminated")

    def _ask_liveness(self, monitor: AttemptMonitor, ranks: Sequence[RankState]) -> Broken | Hung | NotStarted | None:
        liveness = self._liveness
        liveness.has_early_pause = monitor.has_early_pause
        liveness.on_lost_members(self._membership.lost_members())
        result = liveness.observe(time.monotonic(), ranks)
        if isinstance(result, AskFailures | AskRanks | AskProgress):
            if isinstance(result, AskFailures):
                failures = jobs.query_failures(self._settings, result, world=max(rank.world for rank in ranks))
                liveness.on_failures(time.monotonic(), result, failures)
            elif isinstance(result, AskRanks):
                liveness.on_ranks(result, jobs.query_remote_ranks(self._settings, result.members, only_notable=True))
            else:
                liveness.on_progress(bool(self._membership.job_training_elsewhere()))
            result = liveness.observe(time.monotonic(), monitor.read_ranks())  # a step may have finished meanwhile
        return result if isinstance(result, Broken | Hung | NotStarted) else None

    def _apply(self, verdict: Broken | Hung | NotStarted) -> Outcome:
        if isinstance(verdict, NotStarted):
            self._expired, timeout = "start", format_duration(round(verdict.timeout, 1))
            return Outcome(HANG_STATUS, f"no trainer attached within {timeout}, so the command was terminated")
        members = verdict.members
        if isinstance(verdict, Hung):
            has_started = any(rank.step > rank.resumed_step for rank in members)
            self._expired = "start" if not has_started else "fixed" if self._limits.hang_timeout else "learned"
            step = "a step for" if has_started else "its first step within"
            timeout = format_duration(round(verdict.timeout, 1))
            self._report(f"job {members[0].job} has not finished {step} {timeout}. Terminating its processes.")
            return Outcome(HANG_STATUS, f"job {members[0].job} hung and was terminated")
        self._lost = verdict.lost
        if not members:
            return Outcome(HANG_STATUS, f"{verdict.reason}, so the command was terminated")
        self._report(f"job {members[0].job} has stopped making steps, and {verdict.reason}.")
        jobs.announce_end(self._settings, members, verdict.rank)
        return Outcome(HANG_STATUS, f"job {members[0].job} could not continue and was terminated")

    def _probe(self, monitor: AttemptMonitor) -> bool:
        """Read and request probes, and return whether they show that a local rank works."""
        collector, liveness, now = self.collector, self._liveness, time.monotonic()
        answers = monitor.read_probes(collector.awaited_ranks())
        for rank, probe in answers:
            if collector.on_probe(now, rank, probe, is_slow=liveness.is_slow):
                liveness.on_movement()
        if liveness.is_worth_probing:
            monitor.request_probes(collector.ranks_to_probe(now))
        return liveness.on_probes(now, answers)

    def _follow_work(self, *, has_worked: bool) -> None:
        """Pass on the progress of this node's ranks, and that of other nodes, for which they may be waiting."""
        now = time.monotonic()
        if not self._liveness.is_slow:
            self._worked_at = 0.0
        elif has_worked:
            self._worked_at = self._membership.shared_time(now) // WORK_INTERVAL * WORK_INTERVAL
        # Only a change counts, because the nodes' clocks may disagree.
        latest = self._membership.worked_at
        has_other_node_worked = latest not in (0.0, self._latest_worked_at, self._worked_at)
        self._latest_worked_at = latest
        if has_worked or has_other_node_worked:
            self._liveness.on_work()

    def _compare(self) -> None:
        """Share the evidence if something is wrong, and report what all nodes' evidence shows."""
        membership = self._membership
        is_wrong = self._liveness.is_slow or self.collector.has_failed or self._bad_state is not None
        membership.share(self.evidence() if is_wrong else None)
        if (incident := membership.incident) is None or not (is_wrong and incident.is_ongoing):
            return
        self._liveness.is_tolerated |= incident.is_tolerated
        key = (incident.kind, incident.signature, incident.at, bool(incident.suspects))
        self._report_once(key, f"{incident.reason}. {self._outlook(incident)}".rstrip())

    def _outlook(self, incident: Incident) -> str:
        """Return a sentence on what this run does about an ongoing incident, or could do."""
        limits = self._limits
        if incident.signature == WORK:
            return ""
        if incident.kind == "hang" and (timeout := self._liveness.timeout) < inf:
            is_learned = limits.is_learned(has_started=bool(self._liveness.start_seconds))
            awaited = "progress" if is_learned else "a step"
            return f"The attempt ends after {format_duration(round(timeout, 1))} without {awaited}."
        has_hang_timeout = (limits.hang_timeout or inf) < inf
        is_handled = limits.unattended or (incident.kind == "hang" and has_hang_timeout)
        action = RULES[incident.kind].unattended if incident.kind in RULES and not is_handled else ""
        return f"With --unattended, baftd {action}." if action else ""

    def _report_once(self, key: tuple[object, ...], text: str) -> None:
        if key not in self._reported:
            self._reported.add(key)
            self._report(text)
