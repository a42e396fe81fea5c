"""What nodes report about an attempt under `baftd run`, and what is concluded from it.

These records are part of the roster in Redis, so a new field needs a default. Their text can be the user's.
"""

from __future__ import annotations

from msgspec import Struct, field

KINDS = (
    "hang", "hardware", "unhealthy", "error", "shared_error", "lost", "diverged", "not_resumed", "not_resumable",
    "refused", "unreachable", "unknown",
)  # fmt: skip
MAX_SUSPECTS = 128
ALL_RANKS = -1
"""Stands for the rank in an `Incident.place` if none is singled out."""
ISOLATED = "isolated"
"""The `Cutoff.symptom` of a node that reaches no other, as all nodes would find in an outage of the network."""
STALLING = "stalling"
"""That of a daemon that is stopped again and again."""
CANCELED_STATUS = 125
"""The exit status of `baftd run` after `baftd cancel`. It is the number of ECANCELED."""


class Request(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An operator's command for a whole job."""

    kind: str
    """One of "cancel" and "restart", or "rollback" for a `baftd restore` that has fenced the attempt."""
    by: str = ""
    """The operator, as user@host."""
    at: float = 0.0
    """When it was given. This tells requests apart."""

    @property
    def reason(self) -> str:
        """Why the attempt ends."""
        return f"{self.by or 'an operator'} ran `baftd {'restore' if self.kind == 'rollback' else self.kind}`"


class Failure(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a rank or a command has failed."""

    at: float
    summary: str
    source: str = ""
    """What its error points to: "hardware", a "peer" or its "own" process. Empty if it left no error."""
    signal: int = 0
    """The signal that has killed the process, if that is known."""
    has_waited: bool = False
    """Whether it failed at a place where it had been blocked, as it does when a collective times out."""
    is_timed: bool = False
    """Whether a death's `at` is when it printed its abort. Otherwise that is when it was last seen alive."""
    is_not_resumable: bool = False
    """Whether baftd has stopped a new job whose script would not resume exactly."""


class Refusal(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A process's report of a failure that a restart would only repeat."""

    reason: str
    is_local: bool = False
    """Whether another node might not have it."""
    is_of_new_job: bool = False
    """Whether the job is known to be in its first steps."""


class Cutoff(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A daemon's finding that an attempt cannot resume because running daemons do not reach each other."""

    attempt_id: str
    reason: str
    nodes: tuple[str, ...] = ()
    """The nodes without which the others would reach each other. They need not be members."""
    symptom: str = ""
    """`ISOLATED`, `STALLING` or "". If it appears on different nodes in turn, they are probably not the cause."""


class RankEvidence(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One rank's failure, and where it was before anything failed on its node. `Probe` describes the position."""

    rank: int
    pid: int = 0
    step: int = 0
    failure: Failure | None = None
    state: str = "running"
    """Or "paused", "stopped" by a signal, "blocked" in the kernel, "silent" when probed, "left" or "finished"."""
    is_still: bool = False
    """Whether its last two probes since its last step had the same answer, or none."""
    stack: tuple[str, ...] = ()
    collectives: dict[str, int] = {}
    collectives_at_boundary: dict[str, int] = {}
    lines: tuple[int, ...] = ()
    lines_at_boundary: tuple[int, ...] = ()
    place: tuple[int, ...] | None = None
    """The outer `lines` that have not changed since its step became late. None if it has not answered."""
    may_launch: bool = False
    queue: str = ""
    completed: int = 0


class BadState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A daemon's finding that a job's weights are not finite, or that its replicas have begun to differ."""

    job: str
    step: int
    """The first step that is known or suspected to be bad."""
    good_step: int
    """The step from which a restart resumes, or 0."""
    reason: str
    advice: str = ""
    """What the user can do if it recurs."""
    is_lasting: bool = False
    """Whether the script has had time to repair its state, and has not."""


class Progress(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How far a node's ranks have come in an attempt, once they have resumed."""

    job: str
    resumed: int
    step: int
    first_step: int = 0
    first_at: float = 0.0
    last_at: float = 0.0
    """The first new step that was seen, its time and that of `step`. All are 0 until there is one."""
    is_finished: bool = False
    """Whether they have called `finish()`, and not because they were terminated."""


class Evidence(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one node knows about an attempt."""

    ranks: tuple[RankEvidence, ...] = ()
    world: int = 0
    steps: int = 0
    """How many steps the attempt has made."""
    failure: Failure | None = None
    """That of the command, unless a rank's failure or SIGTERM explains it."""
    is_late: bool = False
    expired: str = ""
    """The limit that has ended the attempt: that of its "start", a "learned" one or the "fixed" hang timeout."""
    lost: tuple[str, ...] = ()
    """The nodes whose loss has ended the attempt."""
    bad_state: BadState | None = None
    health: str = ""
    """Why the node has failed its health check after the attempt."""
    start_seconds: float = 0.0
    longest_gap: float = 0.0
    """The seconds until the first step and between two steps, without pauses. 0 if unknown."""
    unattended: bool = False
    progress: Progress | None = None
    request: Request | None = None
    """The operator's command that has ended the attempt, if it came through this node's daemon."""
    not_resumed: str = ""
    """What the command has done instead of resuming `History.interrupted`."""
    is_working: bool = False
    """Whether a rank of the job has recently shown progress other than a step, such as a batch or a model call."""
    is_overlong: bool = False
    """Whether no step has finished for an hour."""
    worked_at: float = 0.0
    """About when a rank of this node has last shown such progress during a slow step. Other nodes wait for it."""
    is_uncached: bool = False
    """Whether the attempt has run without the configured compile cache."""
    is_sweep: bool = False
    """Whether the command has finished another job than that of `bad_state`."""
    refusal: Refusal | None = None
    cutoff: Cutoff | None = None


class Incident(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why an attempt has failed, or what is wrong with a running one."""

    kind: str
    """One of `KINDS`."""
    reason: str
    suspects: dict[str, int] = {}
    """The nodes that the evidence points to, with their node ranks."""
    probable: tuple[str, ...] = ()
    """For a hang without suspects, the nodes that weaker evidence points to. Trials begin with them."""
    at: float = 0.0
    """The Unix time of the diagnosis."""
    is_ongoing: bool = False
    """Whether the attempt is still running."""
    steps: int = 0
    signature: str = ""
    """Equal for incidents with the same symptom."""
    repeated: tuple[str, ...] = ()
    """The suspects that were also suspects in the previous attempt."""
    cleared: tuple[str, ...] = ()
    """The earlier suspects whose symptom has now appeared on another node."""
    is_shared: bool = False
    """Whether the symptom is known not to be that of a single node."""
    is_recurring: bool = False
    """Whether restarts have not helped."""
    place: tuple[int, tuple[int, ...]] | None = None
    """For a hang that may be long work, the stalled rank, or `ALL_RANKS`, and its `RankEvidence.place`."""
    is_tolerated: bool = False
    """Whether the learned limit has already ended an attempt at that place."""


class Action(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is done about an incident that has ended an attempt. By default, the job restarts on the same nodes."""

    evict: tuple[str, ...] = ()
    readmit: tuple[str, ...] = ()
    set_aside: tuple[str, ...] = ()
    """Members that change places with spares, as a trial."""
    is_excused: bool = False
    """Whether the attempt does not count toward a crash loop."""
    keeps_trying: bool = False
    """Whether a crash loop ends the run only once it has lasted for an hour."""
    stop: str = ""
    """Why the run ends instead."""
    advice: str = ""
    status: int = 0
    """The exit status if the run ends here. 0 stands for that of the command."""


class History(Struct, kw_only=True, omit_defaults=True):
    """What a run has learned from its attempts."""

    incidents: list[Incident] = []
    """The latest incidents, oldest first, since an attempt last got much further than its predecessor."""
    action: Action = field(default_factory=Action)
    """The response to the last of them."""
    counts: dict[str, int] = {}
    """How many attempts each kind of incident has ended."""
    has_trained: bool = False
    slowest_start: float = 0.0
    longest_gap: float = 0.0
    expired_starts: int = 0
    """How often the limit of a start has expired since one last succeeded."""
    places: list[tuple[int, tuple[int, ...]]] = []
    """Each `Incident.place` at which the learned limit has ended an attempt."""
    bad_steps: dict[str, int] = {}
    """The latest `BadState.step` of each job."""
    tried: dict[str, int] = {}
    """The nodes that have been set aside since the first of `incidents`, with their node ranks."""
    second_chances: list[str] = []
    """The nodes that have returned since then, because a member that kept the job down had no spare."""
    interrupted: str = ""
    """The job that an operator has restarted, until the run makes a step again."""
    expects_compilation: bool = False
    """Whether the next start may have to compile what the earlier ones found in a cache."""
    has_uncached_start: bool = False
    """Whether `slowest_start` covers a start of the current code without the compile cache."""
    is_sweep: bool = False
    """Whether a job has diverged in a command that had finished another one."""


class Inquiry(Struct, frozen=True, kw_only=True):
    """What a `baftd run` without a roster wants to know from all nodes' evidence."""

    history: History
    has_ended: bool
    """Whether the attempt has failed, as opposed to being late."""


class Finding(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The answer to an `Inquiry`. Its size does not depend on the number of nodes."""

    nodes: int
    """How many have given evidence."""
    incident: Incident | None = None
    worked_at: float = 0.0
    """The latest `Evidence.worked_at` of a running attempt."""
    history: History | None = None
    lines: tuple[str, ...] = ()
    """After a failure, the history with the incident and the action, and the evidence for the account."""
