"""The rendezvous of a job's attempts: which ranks have arrived and loaded, and whether an earlier attempt still runs.

All ranks of an attempt must arrive before a restore plan is made, and none trains before all have loaded. One daemon
leads the job's rendezvous. The other daemons repeatedly report the state of their ranks and receive the current phase,
so a new leader learns everything from the next round of reports, and messages may be lost or duplicated.

Several attempts can gather at once. Otherwise, ranks that each generated their own attempt ID would wait without an
explanation. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from baftd.checkpoint.recovery.planner import name_ranks
from baftd.errors import BaftError, RankError, TryAgain

__all__ = [
    "Completed",
    "Member",
    "Phase",
    "Predecessor",
    "Rendezvous",
    "check_newcomer",
]

SILENT_AFTER = 15.0
"""Seconds without a report after which a node's ranks are considered lost. Nodes report every few seconds."""

LOAD_TIMEOUT = 1800.0
"""Seconds that ranks get to load their checkpoint before the attempt fails."""

REMEMBERED = 8
"""Number of ended attempts that are remembered, so that a late rank learns the outcome of its attempt."""


@dataclass(frozen=True)
class Predecessor:
    """The trainers of an earlier attempt that are still alive and making progress."""

    incarnation: str
    epoch: int
    processes: tuple[str, ...]
    """Descriptions for messages, such as `rank 0 (pid 4711) on node a`."""
    nodes: tuple[str, ...]


@dataclass(frozen=True)
class Member:
    """One rank of an attempt, as reported by its node's daemon."""

    rank: int
    pid: int
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    """here: connected; resumes: has called resume(); loads: is loading; loaded: waits for the other ranks to load."""
    fresh: bool = False
    takeover: bool = False
    reshard: bool = False


@dataclass(frozen=True)
class Phase:
    """The state of an attempt, as reported to its ranks.

    `kind` is one of:

    - waiting: for the `missing` ranks or for what `text` describes; `waited` of at most `deadline` seconds have passed.
    - ready: the checkpoint to resume from is in the slots of the ranks' nodes.
    - trains: all ranks have loaded it.
    - failed: see `error`.
    """

    kind: Literal["waiting", "ready", "trains", "failed"]
    text: str = ""
    missing: tuple[int, ...] = ()
    waited: float = 0.0
    deadline: float = 0.0
    error: BaftError | None = None


@dataclass(frozen=True)
class Completed:
    """All ranks have arrived and no predecessor blocks them. Plan the restore, then call `mark_ready` or `fail`."""

    incarnation: str
    world: int
    places: tuple[tuple[int, str], ...]
    """(rank, node), sorted by rank."""
    fresh: bool
    takeover: bool
    reshard: bool = False
    given: bool = False
    """Some ranks already got their plan from a previous leader, so the others must resume from the same checkpoint."""


def check_newcomer(
    job: str, rank: int, pid: int, world: int, node: str, others: Iterable[tuple[int, int, int]]
) -> None:
    """Raise `RankError` if a process cannot belong to its attempt.

    `others` holds (rank, pid, world size) of the attempt's live trainers on this node.
    """
    if rank >= world:
        raise RankError(f"rank {rank} (pid {pid}) does not exist in a world of {world}: ranks are 0 to {world - 1}.")
    for other, other_pid, other_world in others:
        if other_world != world:
            raise _two_worlds(job, f"rank {rank} (pid {pid})", world, f"rank {other} (pid {other_pid})", other_world)
        if other == rank and other_pid != pid:
            raise _claimed_twice(job, rank, f"pid {other_pid}", f"pid {pid}", f"both on node {node}")


def _two_worlds(job: str, one: str, world: int, other: str, other_world: int) -> RankError:
    return RankError(
        f"job {job}: world size mismatch: {one} reports {world} ranks, {other} of the same run reports {other_world}.",
        hint="Start all ranks with the same world size. Check the environment for a WORLD_SIZE from another launcher.",
    )


def _claimed_twice(job: str, rank: int, one: str, other: str, where: str) -> RankError:
    return RankError(
        f"job {job}: rank {rank} is claimed twice, by {one} and by {other} ({where}).",
        hint="Each process needs its own RANK; is the launcher's environment passed to all of them?",
    )


@dataclass
class _Start:
    incarnation: str
    world: int
    stage: Literal["gathering", "restoring", "loading", "training", "failed"] = "gathering"
    members: dict[int, tuple[str, Member]] = field(default_factory=dict)
    heard: dict[str, float] = field(default_factory=dict)
    """Node -> time of its last report."""
    first_resume: float | None = None
    blocked_since: float | None = None
    blocked_by: Predecessor | None = None
    began_loading: float = 0.0
    complete: bool = False
    """Whether all ranks had arrived at some point, possibly under a previous leader."""
    gone_since: float | None = None
    """When some of those ranks were first found to be reported by no node."""
    error: BaftError | None = None

    @property
    def over(self) -> bool:
        return self.stage in ("training", "failed")

    def missing(self) -> tuple[int, ...]:
        """Return the ranks that have not asked to resume."""
        return tuple(r for r in range(self.world) if r not in self.members or self.members[r][1].state == "here")

    def unseen(self) -> list[int]:
        """Return the ranks that no node reports."""
        return [rank for rank in range(self.world) if rank not in self.members]

    def in_state(self, *states: str) -> list[int]:
        return sorted(rank for rank, (_, member) in self.members.items() if member.state in states)


class Rendezvous:
    """Tracks the attempts of one job.

    Args:
        job: Name of the job.
        node: Name of this node.
        gather_wait: Seconds after the first resume request before missing ranks cause an error.
        restore_wait: Seconds that an attempt waits for a live predecessor before it fails with `TryAgain`.
        several_nodes: Whether ranks may run on other nodes. Selects the hints for missing ranks.
    """

    def __init__(
        self, job: str, *, node: str, gather_wait: float, restore_wait: float, several_nodes: bool = False
    ) -> None:
        self.job = job
        self.node = node
        self.gather_wait = gather_wait
        self.restore_wait = restore_wait
        self.several_nodes = several_nodes
        self._starts: dict[str, _Start] = {}

    # ------------------------------------------------------------------ events

    def news(
        self,
        incarnation: str,
        world: int,
        node: str,
        members: Sequence[Member],
        now: float,
        *,
        lost: bool = False,
        complete: bool = False,
    ) -> None:
        """Record all ranks of an attempt on one node, replacing that node's previous report.

        `lost` means that the ranks were told their checkpoint is on that node, but its daemon no longer has it.
        `complete` means that a leader has told them that all ranks had arrived.

        Raises:
            RankError: World sizes disagree, a rank is out of range, or two processes claim one rank. The error names
                the processes, and the state is unchanged.
        """
        attempt = self._starts.get(incarnation)
        if attempt is not None and attempt.over and attempt.stage == "failed":
            return
        if attempt is not None and attempt.stage == "training" and any(m.state in ("here", "resumes") for m in members):
            attempt = None  # new processes reuse the ID of an attempt that has trained; they get an error later
        self._check(attempt, world, node, members)
        if attempt is None:
            self._forget_old()
            attempt = self._starts[incarnation] = _Start(incarnation, world)
        attempt.heard[node] = now
        attempt.members = {rank: known for rank, known in attempt.members.items() if known[0] != node}
        attempt.members.update({member.rank: (node, member) for member in members})
        attempt.complete = attempt.complete or complete
        if attempt.first_resume is None and attempt.in_state("resumes", "loads", "loaded"):
            attempt.first_resume = now
        if attempt.stage == "loading" and lost:
            attempt.stage = "gathering"
        if attempt.stage in ("gathering", "loading") and not attempt.missing():
            if len(attempt.in_state("loaded")) == world:
                attempt.stage = "training"
            elif attempt.stage == "gathering" and not attempt.in_state("resumes"):
                attempt.stage, attempt.began_loading = "loading", now  # a previous leader gave them their plan

    def _check(self, start: _Start | None, world: int, node: str, members: Sequence[Member]) -> None:
        for member in members:
            who = f"rank {member.rank} (pid {member.pid} on node {node})"
            if member.rank >= world:
                raise RankError(f"{who} does not exist in a world of {world}: ranks are 0 to {world - 1}.")
            if start is None:
                continue
            if start.world != world:
                rank, (other, known) = next(iter(start.members.items()), (0, (self.node, Member(0, 0))))
                raise _two_worlds(self.job, who, world, f"rank {rank} (pid {known.pid} on node {other})", start.world)
            existing = start.members.get(member.rank)
            if existing is not None and existing[0] != node:
                one, other = f"pid {existing[1].pid} on node {existing[0]}", f"pid {member.pid} on node {node}"
                raise _claimed_twice(self.job, member.rank, one, other, "two nodes")

    def ready(self, incarnation: str, now: float) -> None:
        """Record that the checkpoint to resume from is in the slots of the ranks' nodes."""
        attempt = self._starts.get(incarnation)
        if attempt is not None and attempt.stage == "restoring":
            attempt.stage, attempt.began_loading = "loading", now

    def retry(self, incarnation: str) -> None:
        """Make `check` return a completed rendezvous again, because it could not be acted on yet."""
        attempt = self._starts.get(incarnation)
        if attempt is not None and attempt.stage == "restoring":
            attempt.stage = "gathering"

    def fail(self, incarnation: str, error: BaftError) -> None:
        """Fail an attempt. All its ranks receive `error`, including those that arrive later."""
        attempt = self._starts.setdefault(incarnation, _Start(incarnation, 1))
        if attempt.stage != "failed":
            attempt.stage, attempt.error = "failed", error

    def _forget_old(self) -> None:
        ended = [attempt_id for attempt_id, attempt in self._starts.items() if attempt.over]
        for attempt_id in ended[: max(0, len(ended) - REMEMBERED)]:
            del self._starts[attempt_id]

    # ------------------------------------------------------------------ state

    @property
    def incarnations(self) -> tuple[str, ...]:
        """Return the IDs of the attempts that have not ended."""
        return tuple(attempt_id for attempt_id, attempt in self._starts.items() if not attempt.over)

    @property
    def complete(self) -> bool:
        """Return True if all ranks of some attempt await their plan. Only then does `check` need the predecessor."""
        return any(s.stage == "gathering" and not s.missing() for s in self._starts.values())

    def phase(self, incarnation: str, now: float) -> Phase:
        """Return the phase to report to the ranks of an attempt."""
        attempt = self._starts.get(incarnation)
        if attempt is None:
            return Phase("waiting", "gathering")
        if attempt.stage == "failed":
            return Phase("failed", error=attempt.error)
        if attempt.stage == "training":
            return Phase("trains")
        if attempt.stage == "loading":
            return Phase("ready")
        waited = now - attempt.first_resume if attempt.first_resume is not None else 0.0
        if attempt.stage == "restoring":
            return Phase("waiting", "restoring", (), waited)
        missing = attempt.missing()
        if missing or attempt.blocked_by is None or attempt.blocked_since is None:
            alone = "" if self.several_nodes or not missing else f" on node {self.node} only: `redis` is not set"
            return Phase("waiting", f"gathering{alone}", missing, waited, self.gather_wait)
        processes = ", ".join(attempt.blocked_by.processes[:8])
        text = f"waiting for an earlier run that is still training: {processes}"
        return Phase("waiting", text, (), now - attempt.blocked_since, self.restore_wait)

    # ------------------------------------------------------------------ decisions

    def check(self, now: float, predecessor: Predecessor | None) -> tuple[Completed, ...]:
        """Apply timeouts and return the attempts that can be restored now. Each is returned once, unless `retry` is
        called.
        """
        found: list[Completed] = []
        for attempt in self._starts.values():
            if attempt.over or attempt.first_resume is None:
                continue
            unresponsive = [
                rank for rank, (node, _) in attempt.members.items() if now - attempt.heard[node] > SILENT_AFTER
            ]
            if unresponsive:
                nodes = ", ".join(sorted({attempt.members[rank][0] for rank in unresponsive}))
                text = f"{name_ranks(unresponsive)} on node {nodes}: the node's daemon stopped responding"
                hint = "Check that the node is up and its daemon is running, then restart the job."
                self._end(attempt, TryAgain(f"job {self.job}: {text}.", hint=hint))
            elif self._gone(attempt, now):
                text = f"{name_ranks(attempt.unseen())} had asked to resume, but no node reports them any more"
                hint = "Check `baftd status` for a lost node, then restart the job."
                self._end(attempt, TryAgain(f"job {self.job}: {text}.", hint=hint))
            elif attempt.stage == "loading":
                self._loading(attempt, now)
            elif attempt.stage == "gathering" and attempt.missing():
                waited = now - attempt.first_resume
                if waited >= self.gather_wait:
                    self._end(attempt, self._missing_error(attempt, waited))
            elif attempt.stage == "gathering" and self._free(attempt, now, predecessor):
                found.append(self._completed(attempt))
        return tuple(found)

    @staticmethod
    def _end(start: _Start, error: BaftError) -> None:
        start.stage, start.error = "failed", error

    @staticmethod
    def _gone(start: _Start, now: float) -> bool:
        """Return True if ranks were lost together with the previous leader, so that this one never got a report of
        them.
        """
        if start.stage != "gathering" or not start.complete or not start.unseen():
            start.gone_since = None
            return False
        if start.gone_since is None:
            start.gone_since = now
        return now - start.gone_since > SILENT_AFTER

    def _loading(self, start: _Start, now: float) -> None:
        if now - start.began_loading >= LOAD_TIMEOUT:
            late = [rank for rank in range(start.world) if rank not in start.in_state("loaded")]
            text = f"{name_ranks(late)} did not finish loading the checkpoint within {LOAD_TIMEOUT:.0f} s"
            self._end(start, TryAgain(f"job {self.job}: {text}."))

    def _free(self, start: _Start, now: float, predecessor: Predecessor | None) -> bool:
        """Return True if no predecessor blocks the attempt. Fail the attempt if it has been blocked for too long."""
        members = [member for _, member in start.members.values()]
        if (
            predecessor is None
            or predecessor.incarnation == start.incarnation
            or any(member.takeover for member in members)
        ):
            return True
        start.blocked_by = predecessor
        if start.blocked_since is None:
            start.blocked_since = now
        waited = now - start.blocked_since
        if waited >= self.restore_wait:
            nodes = f"{'node' if len(predecessor.nodes) == 1 else 'nodes'} {', '.join(predecessor.nodes)}"
            error = TryAgain(
                f"job {self.job}: an earlier run (epoch {predecessor.epoch}) is still training on {nodes}: "
                f"{', '.join(predecessor.processes[:8])}; waited {waited:.0f} s.",
                hint="Stop it, or resume with takeover=True to fence it.",
            )
            self._end(start, error)
        return False

    def _completed(self, start: _Start) -> Completed:
        start.stage = "restoring"
        members = [member for _, member in start.members.values()]
        return Completed(
            incarnation=start.incarnation,
            world=start.world,
            places=tuple((rank, start.members[rank][0]) for rank in sorted(start.members)),
            fresh=any(member.fresh for member in members),
            takeover=any(member.takeover for member in members),
            reshard=any(member.reshard for member in members),
            given=bool(start.in_state("loads", "loaded")),
        )

    def _missing_error(self, start: _Start, waited: float) -> BaftError:
        missing = start.missing()
        joined = [rank for rank in missing if rank in start.members]
        unseen = [rank for rank in missing if rank not in start.members]
        parts: list[str] = []
        if unseen:
            where = f"nodes {', '.join(sorted(start.heard))}" if len(start.heard) > 1 else f"node {self.node}"
            if self.several_nodes and len(start.heard) <= 1:
                where += ", or on any other"
            parts.append(f"{name_ranks(unseen)} never connected on {where}")
        if joined:
            pids = ", ".join(f"pid {start.members[rank][1].pid}" for rank in joined[:8])
            parts.append(f"{name_ranks(joined)} ({pids}) connected but did not call resume()")
        others = [one for one in self._starts.values() if one is not start and one.stage == "gathering"]
        strays = sorted({rank for other in others for rank in other.members if rank in missing})
        hint = ""
        if strays:
            parts.append(f"{name_ranks(strays)} connected with a different attempt ID")
            hint = "Ranks without a process group must share one BAFTD_INCARNATION, with a new value for each run."
        elif unseen and not self.several_nodes:
            hint = (
                f"This daemon runs in single-node mode. If the {start.world} ranks run on several nodes, set `redis "
                "= ...` in baftd.toml on all of them; otherwise check why those ranks did not start."
            )
        elif unseen:
            hint = (
                "Check why those ranks did not start, and whether `baftd status` on this node shows their nodes as "
                "alive. A node that is not listed has no `redis` setting, or a different one."
            )
        summary = f"{start.world - len(missing)} of {start.world} ranks called resume() within {waited:.0f} s"
        return RankError(f"job {self.job}: {summary}: " + "; ".join(parts) + ".", hint=hint)
