"""The matrix: what baftd must do for each dependency and fault, and why the remaining cells cannot occur."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

DEPENDENCIES = {
    "run_dir": "`run_dir`", "state_dir": "`state_dir`", "shm_dir": "`shm_dir`", "durable": "`durable_dir`",
    "redis": "Redis",
}  # fmt: skip
FAULTS = {
    "removed": "Removed or emptied", "unmounted": "Unmounted or down", "full": "Full", "read_only": "Read-only",
    "hung": "Hung", "failing": "I/O errors", "shared": "Shared between daemons", "unshared": "Not shared",
}  # fmt: skip
TOPOLOGIES = ("single", "node", "cluster")
"""One node without Redis; a cluster with the fault on one node; a cluster with the fault on what its nodes share."""
PHASES = ("startup", "training", "restore", "preemption")
"""The fault precedes the daemon; hits a running job; hits a job's restart; lasts while every process gets SIGTERM."""

Reaction = Literal["rebuilt", "reported", "cut_off", "refused"]


@dataclass(frozen=True)
class Outcome:
    """The expected behavior for one dependency and fault."""

    reaction: Reaction
    """`rebuilt` needs no repair. `cut_off` is reported, and commands fail with the cause. `refused` is about a second
    daemon."""
    kinds: tuple[str, ...] = ()
    """The acceptable values of `kind` in the report."""
    continues: tuple[str, ...] = ("memory", "durable")
    """The tiers that still get new checkpoints. Steps always continue."""
    starts: bool | None = True
    """Whether a daemon starts during the fault. With None, it may also refuse."""
    impossible: Mapping[str, str] = field(default_factory=dict)
    """Why it cannot occur in a topology or phase, in addition to `IMPOSSIBLE`."""

    def summary(self) -> str:
        """Describe the outcome for the table in docs/guarantees.md."""
        if self.reaction in ("rebuilt", "refused"):
            return self.reaction.capitalize()
        effects = {(): "no checkpoints", ("memory",): "memory only", ("durable",): "no restarts"}
        effect = "no commands" if self.reaction == "cut_off" else effects.get(self.continues)
        return ", ".join(filter(None, ["Reported", effect])) + ("" if self.starts else " †")


_LOCAL = {
    "cluster": "each node has its own",
    "preemption": "it is tested only for Redis, whose outage changes how steps are saved",
}
IMPOSSIBLE: dict[str, Mapping[str, str]] = {
    "run_dir": _LOCAL,
    "state_dir": _LOCAL,
    "shm_dir": _LOCAL,
    "durable": {"preemption": "nothing can be saved without a durable tier"},
    "redis": {"single": "a single node has no Redis"},
}
"""Why the faults of a dependency do not apply to a topology or phase."""

_PRIVATE = "it is private to a node by design"
_TMPFS = "a tmpfs neither hangs nor returns I/O errors"
_ON_SERVER = {"node": "it happens on the server, and so to all nodes"}
_MEMORY, _DURABLE = ("memory",), ("durable",)
_GONE = ("missing", "replaced")

MATRIX: dict[tuple[str, str], Outcome | str] = {
    ("run_dir", "removed"): Outcome("rebuilt"),
    ("run_dir", "unmounted"): Outcome("rebuilt"),
    ("run_dir", "full"): Outcome("reported", ("full",), starts=None),
    ("run_dir", "read_only"): Outcome("reported", ("read_only",), starts=False),
    ("run_dir", "hung"): Outcome("cut_off", ("hung",), starts=False),
    ("run_dir", "failing"): Outcome("cut_off", ("failing",), starts=False),
    ("run_dir", "shared"): Outcome("refused"),
    ("run_dir", "unshared"): _PRIVATE,
    ("state_dir", "removed"): Outcome("rebuilt"),
    ("state_dir", "unmounted"): Outcome("reported", _GONE),
    ("state_dir", "full"): Outcome("reported", ("full",)),
    ("state_dir", "read_only"): Outcome("reported", ("read_only",)),
    ("state_dir", "hung"): Outcome("reported", ("hung",), starts=False),
    ("state_dir", "failing"): Outcome("reported", ("failing",), starts=False),
    ("state_dir", "shared"): Outcome("refused"),
    ("state_dir", "unshared"): _PRIVATE,
    ("shm_dir", "removed"): Outcome("rebuilt"),
    ("shm_dir", "unmounted"): Outcome("reported", _GONE, continues=(), starts=None),
    ("shm_dir", "full"): Outcome("reported", ("full",), starts=None),
    ("shm_dir", "read_only"): Outcome(
        "reported",
        ("read_only",),
        starts=False,
        impossible=dict.fromkeys(
            ("training", "restore"), "a tmpfs with files open for writing cannot become read-only"
        ),
    ),
    ("shm_dir", "hung"): _TMPFS,
    ("shm_dir", "failing"): _TMPFS,
    ("shm_dir", "shared"): Outcome("refused"),
    ("shm_dir", "unshared"): _PRIVATE,
    ("durable", "removed"): Outcome("reported", _GONE, _MEMORY, impossible=_ON_SERVER),
    ("durable", "unmounted"): Outcome("reported", (*_GONE, "unshared"), _MEMORY),
    ("durable", "full"): Outcome("reported", ("full",), _MEMORY, impossible=_ON_SERVER),
    ("durable", "read_only"): Outcome("reported", ("read_only",), _MEMORY),
    ("durable", "hung"): Outcome("reported", ("hung",), _MEMORY),
    ("durable", "failing"): Outcome("reported", ("failing",), _MEMORY),
    ("durable", "shared"): "sharing it is a supported setup",
    ("durable", "unshared"): Outcome(
        "reported",
        (*_GONE, "unshared"),
        _MEMORY,
        impossible={
            "single": "it takes several nodes",
            "cluster": "a private directory on every node is a supported setup",
            **dict.fromkeys(("training", "restore"), "under a running daemon, this is the fault `unmounted`"),
        },
    ),
    ("redis", "removed"): Outcome("rebuilt", impossible={**_ON_SERVER, "preemption": "it is rebuilt at once"}),
    ("redis", "unmounted"): Outcome("reported", ("missing", "failing"), _DURABLE),
    ("redis", "full"): Outcome("reported", ("full",), _DURABLE, impossible=_ON_SERVER),
    ("redis", "read_only"): Outcome("reported", ("read_only",), _DURABLE, impossible=_ON_SERVER),
    ("redis", "hung"): Outcome("reported", ("hung",), _DURABLE),
    ("redis", "failing"): Outcome("reported", ("failing",), _DURABLE, impossible=_ON_SERVER),
    ("redis", "shared"): "the nodes of one database are one cluster",
    ("redis", "unshared"): Outcome(
        "reported",
        ("unshared", "replaced"),
        (),
        impossible={"cluster": "it takes a node that differs", "preemption": "no tier gets checkpoints"},
    ),
}
"""The outcome of each dependency and fault, or why that fault cannot occur."""

SHARED_HOME = "state_dir-shared-cluster-startup"
"""The exception to `IMPOSSIBLE`: nodes share a home directory and use the default `state_dir`, which must work."""

SAMPLE = (
    "run_dir-removed-single-training",
    "state_dir-hung-single-training",
    "shm_dir-removed-single-training",
    "durable-unmounted-node-training",
    "durable-failing-single-restore",
    "redis-unmounted-cluster-preemption",
)
"""The cells of the slow group."""


@dataclass(frozen=True)
class Cell:
    """One run of the test."""

    dependency: str
    fault: str
    topology: str
    phase: str

    @property
    def name(self) -> str:
        return f"{self.dependency}-{self.fault}-{self.topology}-{self.phase}"

    @property
    def outcome(self) -> Outcome:
        outcome = MATRIX[self.dependency, self.fault]
        assert isinstance(outcome, Outcome), outcome
        return outcome

    def why_impossible(self) -> str:
        """Return why the cell cannot occur, or an empty string if it can."""
        outcome = MATRIX[self.dependency, self.fault]
        if isinstance(outcome, str):
            return outcome
        reasons = {} if self.name == SHARED_HOME else {**IMPOSSIBLE[self.dependency], **outcome.impossible}
        return reasons.get(self.topology) or reasons.get(self.phase, "")


CELLS = [
    cell
    for cell in itertools.starmap(Cell, itertools.product(DEPENDENCIES, FAULTS, TOPOLOGIES, PHASES))
    if not cell.why_impossible()
]


def markdown() -> str:
    """Format the table of docs/guarantees.md."""
    rows = [["Fault", *DEPENDENCIES.values()], ["---"] * (len(DEPENDENCIES) + 1)]
    for fault, title in FAULTS.items():
        outcomes = (MATRIX[dependency, fault] for dependency in DEPENDENCIES)
        no_fault = "Normal" if fault in ("shared", "unshared") else "Cannot occur"
        rows.append([title, *(no_fault if isinstance(one, str) else one.summary() for one in outcomes)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
