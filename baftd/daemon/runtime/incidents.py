"""What this node's `baftd run` last reported about each job. It repeats its report, so nothing is stored."""

from __future__ import annotations

from collections.abc import Callable

from baftd.supervision.model.account import END, Account
from baftd.supervision.model.incident import BadState, Cutoff, Evidence, Incident, Request
from baftd.wire.messages.incidents import IncidentSync

RUN_TIMEOUT = 30.0
"""Seconds without a report after which `baftd run` counts as gone."""
EVIDENCE_LIFETIME = 3600.0
"""Seconds for which other nodes can ask about an attempt. Theirs may last until a collective times out."""
MAX_ENTRIES = 64


class IncidentBoard:
    """Keeps the incidents for status, and the evidence for other nodes."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._reports: dict[str, tuple[float, IncidentSync]] = {}
        self._evidence: dict[tuple[str, int], tuple[float, Evidence]] = {}
        self._requests: dict[str, tuple[str, Request]] = {}
        self._cutoffs: dict[str, Cutoff] = {}
        self.finished: dict[str, tuple[int, BadState]] = {}
        """The epoch and the bad state of each job that has finished with one, and has left this node's memory."""

    def post(self, message: IncidentSync) -> None:
        """Replace a job's report."""
        now, attempt = self._clock(), (message.job, message.epoch)
        self._reports.pop(message.job, None)
        self._reports[message.job] = now, message
        self._evidence.pop(attempt, None)
        if message.evidence is not None:  # Epoch 0 does not tell attempts apart.
            self._evidence[attempt] = now + (EVIDENCE_LIFETIME if message.epoch else RUN_TIMEOUT), message.evidence
        self._reports = dict(list(self._reports.items())[-MAX_ENTRIES:])
        self._evidence = dict(list(self._evidence.items())[-MAX_ENTRIES:])

    def post_cutoff(self, job: str, cutoff: Cutoff) -> None:
        """Keep the cause of a failed rendezvous for the job's `baftd run`."""
        self._cutoffs.pop(job, None)
        self._cutoffs[job] = cutoff
        self._cutoffs = dict(list(self._cutoffs.items())[-MAX_ENTRIES:])

    def cutoff(self, job: str) -> Cutoff | None:
        """Return the last such cause. It may be that of an earlier attempt."""
        return self._cutoffs.get(job)

    def forget(self, job: str) -> None:
        """Drop the report of a job that was removed."""
        self._reports.pop(job, None)

    def account(self, job: str) -> Account | None:
        """Return the account of the job's latest `baftd run`, unless that has a roster."""
        return self._reports[job][1].account if job in self._reports else None

    def accounts(self) -> dict[str, Account]:
        """Return all such accounts by job."""
        return {job: report.account for job, (_, report) in self._reports.items() if report.account is not None}

    def is_running(self, job: str) -> bool:
        """Return whether the job has a live `baftd run` without a roster on this node."""
        if (account := self.account(job)) is None or self._clock() - self._reports[job][0] > RUN_TIMEOUT:
            return False
        return not any(entry.kind == END for entry in account.entries)

    def epoch(self, job: str) -> int:
        """Return the fencing epoch in which the job's latest `baftd run` has seen its ranks resume, or 0."""
        return self._reports[job][1].epoch if job in self._reports else 0

    def submit(self, job: str, request: Request) -> None:
        """Keep a request for the job's `baftd run`, if this node has one without a roster. A cancellation stands."""
        pending = self.pending(job)
        if self.is_running(job) and (pending is None or pending.kind != "cancel"):
            self._requests[job] = self._reports[job][1].instance, request

    def pending(self, job: str) -> Request | None:
        """Return the request that the job's `baftd run` has yet to carry out."""
        (instance, request), report = self._requests.get(job, ("", None)), self._reports.get(job)
        return request if report and report[1].instance == instance and report[1].handled != request else None

    def evidence(self, job: str, epoch: int) -> Evidence | None:
        """Return this node's evidence about an attempt."""
        until, evidence = self._evidence.get((job, epoch), (0.0, None))
        return evidence if self._clock() < until else None

    def is_unattended(self, job: str, epoch: int) -> bool:
        """Return whether an unattended `baftd run` is known to supervise an attempt."""
        return job in self._reports and self.epoch(job) == epoch and self._reports[job][1].unattended

    def has_rolled_back(self, job: str) -> bool:
        """Return whether the job's latest `baftd run` has ended an attempt because of a bad state."""
        return "diverged" in self.read(job)[1]

    def read(self, job: str) -> tuple[Incident | None, dict[str, int]]:
        """Return a job's ongoing or last incident, and `History.counts`."""
        if job not in self._reports:
            return None, {}
        at, report = self._reports[job]
        has_lapsed = report.incident and report.incident.is_ongoing and self._clock() - at > RUN_TIMEOUT
        return None if has_lapsed else report.incident, report.counts
