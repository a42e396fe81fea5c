"""Whether a job trains: what each node observes, and the conclusion that status replies carry."""

from __future__ import annotations

from msgspec import Struct, field

from baftd.supervision.model.account import Account
from baftd.supervision.model.roster import Role
from baftd.wire.messages.common import Count, Job, Name, Rank, Text, Tier

__all__ = ["RESTART_PHASES", "AttemptFailure", "JobProgress", "JobReport", "JobSummary", "RankReport", "RestartCost"]

RESTART_PHASES = ("stop", "start", "load", "redo")
"""From the last step until the ranks have exited; until a new rank calls `resume()`; until all ranks have loaded the
checkpoint; and until the first new step, less its usual duration.
"""
REDO_PARTS = ("data", "first_step")
"""Within "redo": the return to the data position, and the rest of the first step, less its usual duration."""
COMPUTE_SAMPLES = 32
"""The measured steps that a `ComputeTime` covers."""
UNWATCHED_REASONS = {
    "measuring": f"fewer than {COMPUTE_SAMPLES} steps have been measured",
    "no_waits": "the ranks time no waits, which takes a pipeline schedule or `ckpt.window()`",
    "hidden_waits": "a device's waits in FSDP2 or in blocking collectives cannot be told from computation",
    "too_many_waits": "a step has more waits than can be recorded",
    "alone": "no other node reports the same stage",
}
"""Why a node would not be named if it were slow."""


class RankReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A live rank that has not finished. Times are seconds before the report, because clocks differ between nodes."""

    rank: Rank
    pid: Count = 0
    step: Count = 0
    since_step: float | None = None
    """None before the attempt's first step, which may include compilation."""
    since_pause: float | None = None
    """Since it was last paused or waited for the daemon, or since the daemon first saw it."""
    since_message: float = 0.0
    since_busy: float | None = None
    """Since its process last used a notable share of a core. None before its first heartbeat."""
    since_work: float | None = None
    """Since it last showed other progress than a step, or `baftd run` saw a node do so. None if not since its step."""
    work_gap: float = 0.0
    """The longest time that has preceded a sign of such progress since then."""
    is_stopped: bool | None = None
    """Whether a signal or a debugger has stopped it. None if that cannot be told."""


class AttemptFailure(Struct, frozen=True, kw_only=True):
    """The first rank of an attempt that failed."""

    rank: Rank
    node: Name
    step: Count
    age: float
    """Seconds since it failed."""
    error: Text = ""
    """Its exception, or its own explanation. Empty if it crashed or was killed. This is the user's text."""
    has_followed: bool = False
    """Whether the job's incident has another cause."""


class RestartCost(Struct, frozen=True, kw_only=True):
    """The time that a job lost between the last step before a restart and the first new one."""

    epoch: Count
    """The attempt that caught up."""
    at: float
    """The Unix time at which it did."""
    steps_redone: Count
    seconds: dict[Name, float]
    """The seconds of each of `RESTART_PHASES`."""
    redo_parts: dict[Name, float] = {}
    """The seconds of each of `REDO_PARTS`. A stored cost may have none."""

    @property
    def breakdown(self) -> dict[str, float]:
        """Return the seconds as they are shown to people, with the parts of "redo" taken out of it."""
        shown = {name.replace("_", " "): seconds for name, seconds in (self.seconds | self.redo_parts).items()}
        rest = shown.pop("redo", 0.0) - sum(self.redo_parts.values())
        return {**shown, "redo": max(0.0, rest)}

    @property
    def total(self) -> float:
        """Return the seconds of all phases."""
        return sum(self.seconds.values())


class ComputeTime(Struct, frozen=True):
    """The seconds for which a rank was not waiting, in its last `COMPUTE_SAMPLES` measured steps."""

    rank: Rank
    stage: Text
    """Equal for ranks that do the same work."""
    mean: float
    error: float
    """The standard error of the mean."""


class Straggler(Struct, frozen=True):
    """A rank that keeps the others waiting, and its compute time per step."""

    node: Name
    rank: Rank
    seconds: float
    expected_seconds: float


class CommitTimes(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's part in the recent commits of an attempt."""

    wait: float | None = None
    """The median seconds from its last report of a step to the commit. None until there are enough commits."""
    decided: Count = 0
    aborted: Count = 0
    reason: Text = ""
    """How many recent steps were committed or aborted, how many of them its own ranks have aborted, and why."""
    reported_step: Count = 0
    """The newest step that all its ranks have reached with their reports."""
    open_step: Count = 0
    open_seconds: float = 0.0
    """The oldest step that it has reported and that is still undecided, and for how long."""


class Holdback(Struct, frozen=True, kw_only=True):
    """A node that delays or prevents the commits of all."""

    node: Name
    kind: Text
    """Its report is "missing" or usually "late", or it "skips" snapshots."""
    text: Text
    """A sentence about the node, without its subject."""
    seconds: float = 0.0
    """How long the other nodes wait for it."""
    steps: Count = 0
    """How many recent steps it has aborted."""


class NodeRole(Struct, frozen=True, omit_defaults=True):
    """A node of a job under `baftd run --nnodes`."""

    name: Name
    role: Role
    node_rank: Count | None
    reason: Text
    is_unavailable: bool = False
    """Whether it is a spare that cannot take a node rank at present."""

    @property
    def label(self) -> str:
        """The role that is shown and counted. In JSON, an unavailable node is a spare."""
        return "unavailable" if self.is_unavailable else self.role


class IncidentStatus(Struct, frozen=True):
    """The public part of a job's ongoing or last `Incident`."""

    kind: Text
    reason: Text
    suspects: list[Text]
    at: float
    is_ongoing: bool


class RunStatus(Struct, frozen=True):
    """The newest run of a job under `baftd run --nnodes`."""

    state: Text
    """starting, waiting, running, restarting, stopping, failed or over."""
    detail: Text
    attempt: Count
    nnodes: tuple[Count, Count]
    nodes: list[NodeRole]
    deadline: float | None = None
    """The Unix time at which a waiting job reaches its join timeout."""
    size_note: Text = ""
    """That the job has fewer nodes than it could use, or cannot reshard."""
    cut_off_spares: list[Name] = []
    """The spares whose daemons have no contact with the other nodes."""


class PlacementReport(Struct, frozen=True, kw_only=True):
    """Where a node's shards of the newest replicated step are."""

    domain: Text = ""
    holders: list[Name] = []
    parity: bool = False
    """The holders are the other members of its parity group, so all of them are needed."""
    problem: Text = ""
    """Why the shards would be lost with the domain, although the job has nodes outside it."""


class Survival(Struct, frozen=True, kw_only=True):
    """The simultaneous losses after which the newest replicated step is still in memory."""

    nodes: Count = 0
    """Any this many nodes. It is 0 if some nodes have not reported their holders."""
    neighbors: Count = 0
    """Any this many nodes that are consecutive by name."""
    domains: list[Text] = []
    """Any one of these failure domains."""
    fatal_domains: list[Text] = []
    """None of these."""
    unlabeled: list[Name] = []
    """The nodes without a `domain`."""
    problem: Text = ""
    """One node's `PlacementReport.problem`."""


class TierCheckpoint(Struct, frozen=True):
    """A checkpoint, and the Unix time of its snapshot if that is known."""

    step: Count
    saved_at: float | None = None


class JobSummary(Struct, frozen=True, kw_only=True):
    """What a restart would resume from, and what restarts have cost. See `baftd.daemon.status.job_summary`."""

    resume_step: Count | None = None
    """None if no checkpoint is known that a restart would accept."""
    checkpoints: dict[Tier, TierCheckpoint] = {}
    """The newest such checkpoint in each tier."""
    diverged: dict[Tier, Count] = {}
    """The newest step of each tier in which a restart would skip that, because it has diverged."""
    diverged_from: Count | None = None
    """The first diverged step, unless the newest attempt has none or has recovered."""
    restarts: Count = 0
    """The attempts after the first."""
    goodput: float | None = None
    """The share of the job's time that was lost neither to restarts nor to diverged steps."""
    restart_seconds: float = 0.0
    diverged_seconds: float = 0.0
    """The time that was lost to each. A diverged step that has run again counts toward its restart."""
    measured_from: Count = 0
    """The epoch from which a node has measured those three."""

    @property
    def partial_from(self) -> int | None:
        """`measured_from`, if earlier attempts may be missing because none of their nodes has reported."""
        return self.measured_from if self.restarts and self.measured_from > 1 else None

    @property
    def committed(self) -> dict[str, int]:
        """The newest step of each tier, even if it has diverged."""
        steps: dict[str, int] = {tier: saved.step for tier, saved in self.checkpoints.items()}
        steps.update(self.diverged.items())
        return steps


class JobReport(Struct, frozen=True, kw_only=True):
    """A job's newest attempt, as one node sees its own ranks."""

    job: Job
    state: Text
    """One of `baftd.daemon.runtime.activity.JOB_STATES`."""
    epoch: Count = 0
    world: Count = 0
    step: Count = 0
    step_age: float | None = None
    step_seconds: float = 0.0
    longest_gap: float = 0.0
    """The longest time between two steps of the attempt, such as an evaluation."""
    ranks: list[RankReport] = []
    failure: AttemptFailure | None = None
    problem: Text = ""
    """The first reason why the job is not protected on this node."""
    replication_problem: Text = ""
    """What the loss of a node would cost, if replication fails, lags or leaves out a node."""
    commit_age: float | None = None
    """Seconds since the job last committed a new step."""
    compute: list[ComputeTime] = []
    """The slowest measured rank of each stage."""
    compute_obstacle: Text = ""
    """A key of `UNWATCHED_REASONS`, or "" if all ranks are measured."""
    placement: PlacementReport | None = None
    present: list[Rank] = []
    """The ranks of the attempt that load, train or wait in `finish()` here."""
    has_lost_rank: bool = False
    """Whether this node has learned that a rank of the attempt has exited."""
    has_lost_node: bool = False
    """Whether the coordinator has given up on a daemon of the attempt, which may only have been stopped."""
    incident: IncidentStatus | None = None
    """What this node's `baftd run` reports."""
    is_supervised: bool = False
    """Whether the job has a live `baftd run` without a roster on this node."""
    bad_statistics: str = ""
    """The warning about normalization statistics that are NaN."""
    has_memory: bool = True
    """False if this node has no snapshot or replica of the job."""
    has_coordinator: bool = True
    """False while neither Redis nor an interim coordinator commits this node's snapshots."""
    interim_coordinator: Text = ""
    """The node that commits them in place of Redis."""
    commits: CommitTimes | None = None
    """None unless it trains."""
    sending_seconds: float = 0.0
    """For how long the running replication has waited for this node's shards."""
    summary: JobSummary | None = None
    """None in a survey, and if the node has no record of the job."""


class JobProgress(Struct, frozen=True, kw_only=True):
    """A job's newest attempt on all nodes."""

    state: Text
    """One of `health.RUNNING_STATES`, failed, stopped, canceled, finished, inactive or unknown."""
    nodes: list[Name] = []
    """The nodes that report ranks of the attempt."""
    world: Count = 0
    step: Count = 0
    step_age: float | None = None
    """Seconds since the last step, or None if the attempt has not finished one."""
    step_seconds: float = 0.0
    """The mean duration of recent steps, or 0 if unknown."""
    stall: Text = ""
    """Why the state is "stalled". `baftd status` then exits with 5."""
    warnings: list[Text] = []
    """What is unusual but may be intended, and the job's problems on other nodes."""
    failure: AttemptFailure | None = None
    goodput: float | None = None
    """That of `summary`."""
    restarts: list[RestartCost] = []
    """The costs of the most recent restarts on this node, oldest first."""
    stragglers: list[Straggler] = []
    run: RunStatus | None = None
    survival: Survival | None = None
    epoch: Count = 0
    """The attempt's fencing epoch."""
    alive: bool | None = None
    """Whether replacing the attempt takes `takeover=True` or `--force`. None if no daemon has judged it."""
    incident: IncidentStatus | None = None
    account: Account | None = None
    """None unless the job's newest attempt has run under `baftd run`."""
    outcome: Text = ""
    """Once that run is over: finished, canceled, failed, terminated or vanished."""
    stale_seconds: float | None = None
    """While Redis cannot be read, the age of `run` and `account`."""
    unwatched: dict[Text, list[Name]] = {}
    """The nodes that `stragglers` cannot cover, by their key of `UNWATCHED_REASONS`."""
    has_coordinator: bool = True
    """False while a running job commits nothing, because Redis is unavailable and no daemon stands in for it."""
    interim_coordinator: Text = ""
    """The node that commits its steps in place of Redis."""
    holdbacks: list[Holdback] = []
    slow_senders: list[Name] = []
    """The first few nodes for whose shards the running replication has waited for long."""
    summary: JobSummary = field(default_factory=JobSummary)

    @property
    def newest_step(self) -> int:
        """The step of the attempt, or a newer one that is committed."""
        return max([self.step, *self.summary.committed.values()])
