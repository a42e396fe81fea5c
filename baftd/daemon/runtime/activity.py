"""Records of what each job has done on this node, for `baftd status`, the metrics and the web page.

A record outlives the job's trainers and its memory. The message handlers add events here, and
`baftd.daemon.status.tracker` derives the rest. This module does no I/O. Times are Unix times, because records are kept
across daemon restarts.
"""

from __future__ import annotations

import bisect
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Literal, get_args

import msgspec
from msgspec import Struct

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import TierName
from baftd.daemon.runtime.goodput import GoodputLedger
from baftd.scheduling.records import CpuUsage
from baftd.supervision.model.account import Account
from baftd.wire.messages.job_reports import RestartCost

__all__ = [
    "JOB_STATES",
    "MAX_EVENTS",
    "SKIP_REASONS",
    "STALL_BUCKETS",
    "TIERS",
    "ActivityLog",
    "JobActivity",
    "JobCounts",
    "JobState",
    "RankDeath",
    "ResumeEvent",
    "SavedCheckpoint",
]

JobState = Literal["starting", "training", "paused", "failed", "stopped", "finished", "inactive"]
JOB_STATES: tuple[JobState, ...] = get_args(JobState)
TIERS: tuple[TierName, ...] = get_args(TierName)
"""From the least to the most durable."""
SKIP_REASONS = (
    "no_slot", "no_room", "no_daemon", "not_divided", "late", "torn", "cadence", "paused", "asked", "cancelled",
    "pinning", "other",
)  # fmt: skip
"""The kinds of skipped snapshots that are counted separately. A trainer can send any text."""
STALL_BUCKETS = (0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0)
"""Upper bounds of the stall histogram, in seconds."""
MAX_RECORDS = 256
MAX_EVENTS = 16
"""Resumes, deaths and snapshot times that a record keeps."""
MAX_DOWNTIME = 300.0
"""Seconds after a failure, or without a daemon, that count toward `commit_wait`. A crash loop then accumulates time,
but a job that is restarted the next morning does not appear overdue.
"""


class SavedCheckpoint(Struct, frozen=True):
    """A checkpoint and the time of its snapshot, which is None if unknown."""

    epoch: int
    step: int
    saved_at: float | None = None

    @property
    def id(self) -> CheckpointId:
        """Return the checkpoint's ID."""
        return CheckpointId(self.epoch, self.step)


class ResumeEvent(Struct, frozen=True):
    """An attempt that began to train. `tier` is "none" if it started from step 0."""

    at: float
    step: int
    tier: TierName | Literal["none"]
    seconds: float


class RankDeath(Struct, frozen=True):
    """A rank that crashed, was killed or exited with an error."""

    at: float
    rank: int
    step: int
    error: str = ""
    """Its exception or explanation, if it could report one."""


class JobActivity(Struct, kw_only=True):
    """The state and recent history of one job on this node."""

    name: str
    updated_at: float
    """Time of the last `advance`."""
    state: JobState = "inactive"
    ended_at: float | None = None
    """When the job last ceased to have trainers here. None while it has some."""
    epoch: int | None = None
    """The epoch that `outcome`, `step` and `paused_ranks` refer to. None if the job has not run here."""
    outcome: Literal["failed", "stopped", "finished"] | None = None
    step: int = 0
    paused_ranks: set[int] = set()  # msgspec copies mutable defaults
    commit_wait: float = 0.0
    """Seconds without a commit in memory, not counting pauses and orderly stops."""
    last_commit: tuple[int, int] | None = None
    """The epoch and step that last reset `commit_wait`."""
    committed_at: float | None = None
    """When an attempt last committed a step of its own."""
    step_wait: float = 0.0
    """Seconds of training since the last step."""
    stepped_at: float | None = None
    """When the attempt last finished a step, or None before its first."""
    longest_gap: float = 0.0
    """The most seconds between two steps of the attempt, without pauses."""
    failure: RankDeath | None = None
    """The first rank that failed in the newest attempt."""
    unsaved: str = ""
    """Why the last step of a finished attempt is unsaved or not finite."""
    step_seconds: float = 0.0
    stride: int = 1
    """The typical number of steps from one step boundary to the next."""
    interval_steps: int = 0
    overhead: float | None = None
    overhead_measured: bool | None = None
    """See `PacingStatus.measured`."""
    problems: list[str] = []
    """The kinds of the job's current problems."""
    checkpoints: dict[TierName, SavedCheckpoint] = {}
    """The newest checkpoint in each tier that a restart would accept."""
    needs_durable_lookup: bool = False
    """Whether a command has changed which durable checkpoints are usable since the tier was last asked."""
    diverged: dict[TierName, int] = {}
    diverged_from: int | None = None
    """See `JobSummary`."""
    restored_step: int | None = None
    """The step that this node keeps in memory until the newest epoch commits its own."""
    newest_epoch: int = 0
    """The job's newest epoch when it was last open here."""
    untrained_epochs: set[int] = set()
    """The epochs that are no attempts, such as those of `baftd restore`."""
    snapshots: list[SavedCheckpoint] = []
    """Times of recent snapshots whose slots may be reused before they appear in `checkpoints`."""
    resumes: list[ResumeEvent] = []
    deaths: list[RankDeath] = []
    terminated_ranks: set[int] = set()
    """The ranks that have exited since the last resume only because they were made to."""
    ledger: GoodputLedger = msgspec.field(default_factory=GoodputLedger)
    account: Account | None = None
    """That of the job's last `baftd run`, if there is no Redis to keep it."""

    @property
    def restarts(self) -> int:
        """Return the number of attempts after the first."""
        epochs = self.newest_epoch or self.epoch or len(self.resumes)
        return max(0, epochs - len(self.untrained_epochs) - 1)

    def forget_memory(self) -> None:
        """Drop all checkpoints but the durable ones."""
        self.checkpoints = {tier: saved for tier, saved in self.checkpoints.items() if tier == "durable"}
        self.diverged = {tier: step for tier, step in self.diverged.items() if tier == "durable"}
        self.restored_step = None

    def forget_durable(self) -> None:
        """Drop the durable checkpoint until it has been looked up again."""
        self.checkpoints.pop("durable", None)
        self.needs_durable_lookup = True

    def on_removal(self, checkpoint: CheckpointId) -> None:
        """Record that a checkpoint is being removed."""
        durable = self.checkpoints.get("durable")
        if durable is None or durable.id == checkpoint:
            self.forget_durable()

    def advance(self, state: JobState, now: float) -> None:
        """Account for the time since the last call, and enter `state`."""
        elapsed = min(max(0.0, now - self.updated_at), MAX_DOWNTIME)
        if self.state in ("starting", "training"):
            self.commit_wait += elapsed
        elif self.state == "failed" and self.ended_at is not None:
            self.commit_wait += max(0.0, min(elapsed, self.ended_at + MAX_DOWNTIME - self.updated_at))
        self.step_wait = self.step_wait + elapsed if self.state == state == "training" else 0.0
        if state in ("finished", "inactive"):
            self.commit_wait = 0.0
        if state in ("starting", "training", "paused"):
            self.ended_at = None
        elif self.ended_at is None or state != self.state:
            self.ended_at = now
        self.state, self.updated_at = state, now

    def enter_epoch(self, epoch: int) -> None:
        """Record that ranks of `epoch` run on this node."""
        if epoch != self.epoch:
            self.epoch, self.outcome, self.step, self.paused_ranks = epoch, None, 0, set()
            self.stepped_at, self.longest_gap, self.failure, self.unsaved = None, 0.0, None, ""

    def record_snapshot_time(self, checkpoint: CheckpointId, saved_at: float) -> None:
        """Remember when a snapshot was taken."""
        if self.snapshot_time(checkpoint) is None:
            saved = SavedCheckpoint(checkpoint.epoch, checkpoint.step, saved_at)
            self.snapshots = [*self.snapshots, saved][-MAX_EVENTS:]

    def snapshot_time(self, checkpoint: CheckpointId) -> float | None:
        """Return when a snapshot was taken, or None if that is not recorded."""
        known = (*self.checkpoints.values(), *self.snapshots)
        return next((one.saved_at for one in known if one.id == checkpoint and one.saved_at is not None), None)


@dataclass
class JobCounts:
    """Counters of one job since the daemon started.

    They are not kept across restarts: after a crash they would come back slightly lower, which Prometheus reads as a
    reset followed by a large increase.
    """

    commits: Counter[str] = field(default_factory=Counter)
    commit_failures: Counter[str] = field(default_factory=Counter)
    skips: Counter[str] = field(default_factory=Counter)
    resumes: Counter[str] = field(default_factory=Counter)
    failures: int = 0
    """Attempts that failed."""
    rank_deaths: int = 0
    """Ranks that died without a report, unless baftd ended them. Ranks that then fail in a collective do report."""
    lost_seconds: dict[str, float] = field(default_factory=dict)
    """The cost of restarts, by phase and by part of the redo phase."""
    steps_redone: int = 0
    stalls: list[int] = field(default_factory=lambda: [0] * (len(STALL_BUCKETS) + 1))
    """Steps of single ranks in each of `STALL_BUCKETS`, and above the last."""
    stall_seconds: float = 0.0
    cpu: CpuUsage | None = None
    periods: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=64))
    """The seconds and the steps from one step boundary to the next, for the recent ones."""

    def record_stall(self, seconds: float) -> None:
        """Count the stall of one rank in one step."""
        self.stalls[bisect.bisect_left(STALL_BUCKETS, seconds)] += 1
        self.stall_seconds += seconds

    def record_restart(self, cost: RestartCost) -> None:
        """Count the cost of a restart."""
        self.steps_redone += cost.steps_redone
        for phase, seconds in (cost.seconds | cost.redo_parts).items():
            self.lost_seconds[phase] = self.lost_seconds.get(phase, 0.0) + seconds

    @property
    def mean_step(self) -> float:
        """Return the mean duration of recent steps, or 0 if there are none."""
        steps = sum(stride for _, stride in self.periods)
        return sum(seconds for seconds, _ in self.periods) / steps if steps else 0.0


class ActivityLog:
    """Holds the records of the `MAX_RECORDS` most recently active jobs. Use only on the event loop."""

    def __init__(self) -> None:
        self.records: dict[str, JobActivity] = {}
        """Least recently used first."""
        self._counts: dict[str, JobCounts] = {}

    def get(self, job: str, now: float) -> JobActivity:
        """Return a job's record, creating it if necessary."""
        record = self.records.pop(job) if job in self.records else JobActivity(name=job, updated_at=now)
        self.records[job] = record
        if len(self.records) > MAX_RECORDS:
            self.remove(next(iter(self.records)))
        return record

    def counts(self, record: JobActivity) -> JobCounts:
        """Return the counters that belong to a record."""
        if record.name not in self._counts:
            self._counts[record.name] = JobCounts()
        return self._counts[record.name]

    def remove(self, job: str) -> None:
        """Drop a job's record and counters."""
        self.records.pop(job, None)
        self._counts.pop(job, None)
