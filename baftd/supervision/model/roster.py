"""The roster of a job under `baftd run --nnodes`, and the reports from which it is decided.

`Roster` and `RunReport` are stored in Redis, so a new field needs a default. What a default cannot supply is added
by `baftd.supervision.stored_roster`. Times are on the server's clock.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Struct, field

from baftd.supervision.model.account import Account, Exit
from baftd.supervision.model.incident import Evidence, History, Incident, Progress, Request

ROSTER_FORMAT = 1
MAX_EVENTS = 20
SAVING = -1
"""The `status` of a report that is "done" but has yet to save the last step, and of a roster that waits for that."""

RunState: TypeAlias = Literal["checking", "unhealthy", "ready", "running", "stopping", "ended", "done", "quit", "left"]
Role: TypeAlias = Literal["member", "spare", "unhealthy", "evicted", "drained", "lost"]
Revision: TypeAlias = tuple[float, int, int, str]


class RunReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one node's `baftd run`."""

    instance: str
    """The random ID of the process."""
    nnodes: tuple[int, int]
    run: int = 0
    """The run that has admitted it, or 0."""
    state: RunState = "checking"
    """A command that has succeeded is "done". "quit" ends the run on all nodes, and "left" only on this one."""
    generation: int = 0
    """The attempt to which `state` refers. Between attempts, the last one that had ended before the health check."""
    host: str = ""
    port: int = 0
    """Where the launchers meet if this node has node rank 0 in the next attempt."""
    job: str = ""
    epoch: int = 0
    """The job and the fencing epoch of its ranks, once they have resumed. A script may not use the roster's name."""
    is_leaving: bool = False
    status: int = 0
    detail: str = ""
    """Why the attempt, the health check or the run has failed. This can be the user's text."""
    holds: tuple[int, int] | None = None
    """The epoch and the node rank of the shards in the node's memory. The daemon adds this."""
    evidence: Evidence | None = None
    """Present while something is wrong with the attempt, and once it has ended."""
    progress: Progress | None = None
    """Only node rank 0 reports it while the attempt runs."""
    command: str = ""
    """A digest of its command."""
    unattended: bool = False
    deadline: float = 0.0
    """When its join timeout ends, while that is running."""
    notified: tuple[int, ...] | None = None
    """The latest entries of the account for which it has run `--on-incident`. None without that option."""
    exit: Exit | None = None
    devices: dict[str, tuple[str, ...]] = {}
    """The devices to which each of several mechanisms confines its command."""
    shares_with: tuple[str, ...] = ()
    busy_with: tuple[str, ...] = ()
    """The other jobs on those devices, if it trains on them too, and if it does not. The daemon adds these."""
    reshards: bool | None = None
    """Whether its ranks have resumed with `reshard=True`. The daemon adds this."""
    cache_problem: str = ""
    """Why it cannot use the compile cache in the next attempt, or ""."""
    is_restored: bool = False
    """Whether no attempt has resumed since `baftd restore`. The daemon adds this."""
    is_cut_off: bool = False
    """Whether it has no node rank, and its daemon has no contact with the job's other nodes. The daemon adds this."""


class CachePlan(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How an attempt uses the compile cache."""

    run_id: str = ""
    """Attempts with the same ID share MindSpore's graphs, unless it is empty. It changes whenever the user expects an
    edit to take effect: with a new launch, `baftd restart` and `baftd restore`."""
    problem: str | None = None
    """Why no node uses the cache, or "" if all do. None if each node has to decide by itself."""


class Launch(Struct, kw_only=True, omit_defaults=True):
    """The `baftd run` processes that belong together, by `RunReport.instance`."""

    members: list[str] = []
    commands: dict[str, str] = {}
    """`RunReport.command` of those members and of their spares."""
    outdated: list[str] = []
    """The processes of earlier launches."""
    accepted: list[str] = []
    """Those that an operator has readmitted despite their command."""


class Eviction(Struct, kw_only=True):
    """Why a node gets no node rank until it is readmitted."""

    reason: str
    generation: int
    """The last attempt in which it may have taken part."""
    is_drain: bool = False
    has_moved: bool = False
    """Whether the job no longer needs the shards in its memory."""
    is_unreachable: bool = False
    """Whether a restore treats the node as lost if it does not answer, although its lease is alive."""
    is_stalling: bool = False
    """Whether a restore also prefers an older step to its shards, which would take many times as long to fetch."""


class Unavailability(Struct, frozen=True):
    """Why a healthy node cannot take a node rank."""

    kind: Literal["leaving", "busy", "other_launch", "cut_off"]
    reason: str


class Roster(Struct, kw_only=True):
    """Which node has which node rank."""

    format: int = ROSTER_FORMAT
    created_at: float
    version: int = 0
    tag: str = ""
    """Random for each version."""
    run: int = 0
    """Counts the runs. One lasts until the command succeeds, a node quits, or all nodes are gone."""
    nnodes: tuple[int, int] = (0, 0)
    phase: Literal["forming", "running", "ending", "over"] = "over"
    generation: int = 0
    """Counts the attempts of all runs. A node rank is valid for one generation."""
    attempts: int = 0
    failures: int = 0
    """The number of attempts that this run has started, and how many of them have failed."""
    attempt_id: str = ""
    started_at: float = 0.0
    host: str = ""
    port: int = 0
    members: list[str] = []
    """The nodes of the newest attempt, by node rank."""
    hosts: list[str] = []
    """Their addresses."""
    nodes: dict[str, str] = {}
    """The `RunReport.instance` of each member, spare and evicted node of this run."""
    joined_at: float = 0.0
    """When the last of them joined."""
    refused: list[str] = []
    """The instances that disagree on `nnodes`."""
    unhealthy: dict[str, str] = {}
    evicted: dict[str, Eviction] = {}
    lost: dict[str, float] = {}
    """The members that neither report nor answer, and when they last reported."""
    successors: dict[str, int] = {}
    """The spares that are next in line for the node rank of an unresponsive or unusable member."""
    cause: str = ""
    status: int = 0
    """Why the newest attempt has ended, and the exit status of the command that has caused that."""
    is_planned: bool = False
    """Whether it was ended on purpose."""
    incident: Incident | None = None
    """What is wrong with the newest attempt, or why it has failed."""
    history: History = field(default_factory=History)
    set_aside: dict[str, str] = {}
    """The nodes that get a node rank only if no other spare can take it, and why."""
    result: tuple[int, int, str] = (0, 0, "")
    """The newest run that is over, its exit status and the reason."""
    events: list[tuple[int, float, str]] = []
    """The latest decisions as sentences, each with its sequence number and time."""
    account: Account = field(default_factory=Account)
    """It covers all runs."""
    request: Request | None = None
    """An operator's command, until the next attempt or run starts."""
    unavailable: dict[str, Unavailability] = {}
    """The healthy nodes that cannot take a node rank at present, and why."""
    fixed_size: int = 0
    """The number of nodes to which a job that cannot reshard is held, or 0."""
    deadline: float = 0.0
    """While an attempt is forming, when the first `baftd run` reaches its join timeout. 0 if none has one."""
    plan: str = ""
    """If `is_planned`, "cancel" or one of `PLANNED_KINDS`."""
    launch: Launch = field(default_factory=Launch)
    spare_since: dict[str, float] = {}
    """Since when each spare has been usable."""
    shares_with: list[str] = []
    """The jobs that were launched on the members' devices too, so that a spare may also share its own with them."""
    trained_size: int = 0
    reshards: bool | None = None
    """The number of nodes on which the job has last made steps, and its `RunReport.reshards`."""
    has_tried_resize: bool = False
    """Whether `fixed_size` has been lifted on trial since then."""
    notifiers: dict[int, str] = {}
    """The instance that has yet to run `--on-incident` for an entry."""
    has_end_entry: bool = False
    """Whether the account has the end of this run. That is written as soon as all nodes are leaving."""
    cache: CachePlan = field(default_factory=CachePlan)
    """How the newest attempt uses the compile cache."""
    worked_at: float = 0.0
    """The latest `Evidence.worked_at` of its members."""
    launch_id: str = ""
    revision_id: str = ""
    """The `attempt_id` with which the present launch began, and the last one that followed an operator's command."""

    @property
    def is_canceled(self) -> bool:
        """Whether an operator has canceled this run."""
        return self.request is not None and self.request.kind == "cancel"

    def begin_run(self, nnodes: tuple[int, int]) -> None:
        """Start forming a new run. Evictions, the account and the last attempt's node ranks carry over."""
        self.run += 1
        self.nnodes = nnodes
        self.phase = "forming"
        self.launch = Launch()
        self.shares_with = []
        self.request = None
        self.has_end_entry = False

        self.fixed_size = 0
        self.reshards = None
        self.has_tried_resize = False

        self.attempts = 0
        self.failures = 0
        self.cause = ""
        self.plan = ""
        self.incident = None
        self.history = History()
        self.lost = {}
        self.set_aside = {}

    def log(self, now: float, text: str) -> None:
        """Add an event."""
        number = self.events[-1][0] + 1 if self.events else 1
        self.events = [*self.events[1 - MAX_EVENTS :], (number, now, text[:4000])]

    @property
    def sizes(self) -> tuple[int, int]:
        """The fewest and the most nodes that the next attempt may have."""
        return (self.fixed_size, self.fixed_size) if self.fixed_size else self.nnodes

    def unavailable_kind(self, node: str) -> str:
        """Return the node's `Unavailability.kind`, or ""."""
        return self.unavailable[node].kind if node in self.unavailable else ""

    def evicted_as_unreachable(self) -> set[str]:
        """Return the nodes for which a restore no longer waits. See `Eviction.is_unreachable`."""
        return {node for node, eviction in self.evicted.items() if eviction.is_unreachable}

    def usable(self) -> list[str]:
        """Return the nodes that may have a node rank."""
        return sorted(self.nodes.keys() - {*self.evicted, *self.unhealthy, *self.lost, *self.unavailable})

    @property
    def revision(self) -> Revision:
        """A key by which the better of two copies sorts last. A roster outranks one that was created in its absence."""
        return -self.created_at, self.generation, self.version, self.tag

    def role_of(self, node: str) -> tuple[Role, int | None] | None:
        """Return one node's entry of `roles`, without listing the others."""
        if node in self.evicted:
            return "drained" if self.evicted[node].is_drain else "evicted", None
        if node in self.unhealthy:
            return "unhealthy", None
        if self.attempts and node in self.members:
            return self._member_role(node), self.members.index(node)
        return ("spare", None) if node in self.nodes else None

    def _member_role(self, node: str) -> Role:
        is_present = self.phase == "over" or (node in self.nodes and node not in self.lost)
        return "member" if is_present else "lost"

    def roles(self) -> dict[str, tuple[Role, int | None]]:
        """Return the role of every node, and the node rank of those that have one."""
        roles: dict[str, tuple[Role, int | None]] = dict.fromkeys(self.nodes, ("spare", None))
        for rank, node in enumerate(self.members if self.attempts else ()):
            roles[node] = (self._member_role(node), rank)
        roles |= dict.fromkeys(self.unhealthy, ("unhealthy", None))
        return roles | {node: ("drained" if one.is_drain else "evicted", None) for node, one in self.evicted.items()}
