"""The start of a job: who has come, who is missing, whether a live predecessor is in the way, who has loaded. Pure.

All ranks of one incarnation must arrive before a restore plan is fixed, and none trains before all have loaded. One
daemon leads the starts of a job and has one `Rendezvous` for it; the others tell it, again and again, which ranks they
have and how far these are, and are told the phase that follows. So a leader that is new learns everything from the next
round of news, and no message has to arrive just once.

Several incarnations may be gathering at once: ranks that drew an incarnation each would otherwise wait without ever
being told why.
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
"""Seconds without news of a node after which its ranks are taken for lost: it says them anew every few seconds."""

LOAD_TIMEOUT = 1800.0
"""Seconds that the ranks may take to load what they were given, before the missing ones are named."""

REMEMBERED = 8
"""Starts that are over and are still known, so that a rank that comes late is told what became of its start."""


@dataclass(frozen=True)
class Predecessor:
    """Processes of an earlier incarnation that still live and advance."""

    incarnation: str
    epoch: int
    processes: tuple[str, ...]
    """`rank 0 (pid 4711 on node a)`, for people."""
    nodes: tuple[str, ...]


@dataclass(frozen=True)
class Member:
    """One rank of a start, as the daemon of its node knows it."""

    rank: int
    pid: int
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    """It has said hello; has asked what to resume from; has been told and loads it; waits for the others to load."""
    fresh: bool = False
    takeover: bool = False
    reshard: bool = False


@dataclass(frozen=True)
class Phase:
    """How a start stands, for its ranks.

    waiting: for `missing` ranks, or for what `text` says, since `waited` seconds, at most `deadline`; ready: what the
    ranks resume from lies in the slots of their nodes; trains: all have loaded it; failed: `error` says why."""

    kind: Literal["waiting", "ready", "trains", "failed"]
    text: str = ""
    missing: tuple[int, ...] = ()
    waited: float = 0.0
    deadline: float = 0.0
    error: BaftError | None = None


@dataclass(frozen=True)
class Completed:
    """All ranks are here and nobody is in the way: fix the restore plan, then say `ready` or `fail`."""

    incarnation: str
    world: int
    places: tuple[tuple[int, str], ...]
    """(rank, node), by rank."""
    fresh: bool
    takeover: bool
    reshard: bool = False
    given: bool = False
    """Some ranks have their plan already, from an earlier leader: the others must go on from the same checkpoint."""


def check_newcomer(
    job: str, rank: int, pid: int, world: int, node: str, others: Iterable[tuple[int, int, int]]
) -> None:
    """Raise `RankError` for a process that cannot belong to its start.

    `others`: (rank, pid, world) of those of the same start that live on this node."""
    if rank >= world:
        raise RankError(f"rank {rank} (pid {pid}) does not exist in a world of {world}: ranks are 0 to {world - 1}.")
    for other, other_pid, other_world in others:
        if other_world != world:
            raise _two_worlds(job, f"rank {rank} (pid {pid})", world, f"rank {other} (pid {other_pid})", other_world)
        if other == rank and other_pid != pid:
            raise _claimed_twice(job, rank, f"pid {other_pid}", f"pid {pid}", f"both on node {node}")


def _two_worlds(job: str, one: str, world: int, other: str, other_world: int) -> RankError:
    return RankError(
        f"job {job}: {one} says the world has {world} ranks, {other} of the same start says {other_world}.",
        hint="Start all ranks with one world size; is WORLD_SIZE of another launcher in the environment?",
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
    """Node -> when its last news came."""
    first_resume: float | None = None
    blocked_since: float | None = None
    blocked_by: Predecessor | None = None
    began_loading: float = 0.0
    complete: bool = False
    """All ranks had come once, maybe to the leader before this one."""
    gone_since: float | None = None
    """When it was first seen that of those some are on no node any more."""
    error: BaftError | None = None

    @property
    def over(self) -> bool:
        return self.stage in ("training", "failed")

    def missing(self) -> tuple[int, ...]:
        """Ranks that have not asked to resume."""
        return tuple(r for r in range(self.world) if r not in self.members or self.members[r][1].state == "here")

    def unseen(self) -> list[int]:
        """Ranks that no node speaks for."""
        return [rank for rank in range(self.world) if rank not in self.members]

    def in_state(self, *states: str) -> list[int]:
        return sorted(rank for rank, (_, member) in self.members.items() if member.state in states)


class Rendezvous:
    """The starts of one job.

    `gather_wait`: seconds from the first rank that asks to resume until the missing ones are named in an error.
    `restore_wait`: seconds a newcomer waits for a live predecessor before it is told to try again.
    `several_nodes`: whether ranks may come from other nodes (then "not seen here" is no reason for a hint).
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
        """All ranks of a start on one node, in full; what was said of that node before is forgotten.

        `lost`: they were told that what they resume from lies there, but the daemon there has nothing of it (any
        more). `complete`: a leader has told them that all ranks had come. Raises `RankError` where world sizes
        disagree, a rank lies outside the world, or two processes claim one rank; both are named, and what was known
        stays.
        """
        start = self._starts.get(incarnation)
        if start is not None and start.over and start.stage == "failed":
            return
        if start is not None and start.stage == "training" and any(m.state in ("here", "resumes") for m in members):
            start = None  # new processes come under an incarnation that has trained: they will be told so
        self._check(start, world, node, members)
        if start is None:
            self._forget_old()
            start = self._starts[incarnation] = _Start(incarnation, world)
        start.heard[node] = now
        start.members = {rank: known for rank, known in start.members.items() if known[0] != node}
        start.members.update({member.rank: (node, member) for member in members})
        start.complete = start.complete or complete
        if start.first_resume is None and start.in_state("resumes", "loads", "loaded"):
            start.first_resume = now
        if start.stage == "loading" and lost:
            start.stage = "gathering"
        if start.stage in ("gathering", "loading") and not start.missing():
            if len(start.in_state("loaded")) == world:
                start.stage = "training"
            elif start.stage == "gathering" and not start.in_state("resumes"):
                start.stage, start.began_loading = "loading", now  # they were told by the leader before this one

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
            place = start.members.get(member.rank)
            if place is not None and place[0] != node:
                one, other = f"pid {place[1].pid} on node {place[0]}", f"pid {member.pid} on node {node}"
                raise _claimed_twice(self.job, member.rank, one, other, "two nodes")

    def ready(self, incarnation: str, now: float) -> None:
        """What the ranks resume from lies in the slots of their nodes."""
        start = self._starts.get(incarnation)
        if start is not None and start.stage == "restoring":
            start.stage, start.began_loading = "loading", now

    def retry(self, incarnation: str) -> None:
        """A completed rendezvous has to be completed again (it could not be acted on yet)."""
        start = self._starts.get(incarnation)
        if start is not None and start.stage == "restoring":
            start.stage = "gathering"

    def fail(self, incarnation: str, error: BaftError) -> None:
        """The start has failed: each of its ranks is told why, also one that comes later."""
        start = self._starts.setdefault(incarnation, _Start(incarnation, 1))
        if start.stage != "failed":
            start.stage, start.error = "failed", error

    def _forget_old(self) -> None:
        over = [incarnation for incarnation, start in self._starts.items() if start.over]
        for incarnation in over[: max(0, len(over) - REMEMBERED)]:
            del self._starts[incarnation]

    # ------------------------------------------------------------------ state

    @property
    def incarnations(self) -> tuple[str, ...]:
        """Starts that are not over."""
        return tuple(incarnation for incarnation, start in self._starts.items() if not start.over)

    @property
    def complete(self) -> bool:
        """Whether `check` needs to know of a live predecessor: all ranks of some start wait for their plan."""
        return any(s.stage == "gathering" and not s.missing() for s in self._starts.values())

    def phase(self, incarnation: str, now: float) -> Phase:
        """What the ranks of a start are to be told."""
        start = self._starts.get(incarnation)
        if start is None:
            return Phase("waiting", "gathering")
        if start.stage == "failed":
            return Phase("failed", error=start.error)
        if start.stage == "training":
            return Phase("trains")
        if start.stage == "loading":
            return Phase("ready")
        waited = now - start.first_resume if start.first_resume is not None else 0.0
        if start.stage == "restoring":
            return Phase("waiting", "restoring", (), waited)
        missing = start.missing()
        if missing or start.blocked_by is None or start.blocked_since is None:
            alone = "" if self.several_nodes or not missing else f" on node {self.node} alone: no `redis` is set"
            return Phase("waiting", f"gathering{alone}", missing, waited, self.gather_wait)
        processes = ", ".join(start.blocked_by.processes[:8])
        text = f"waiting for an earlier start that still trains: {processes}"
        return Phase("waiting", text, (), now - start.blocked_since, self.restore_wait)

    # ------------------------------------------------------------------ decisions

    def check(self, now: float, predecessor: Predecessor | None) -> tuple[Completed, ...]:
        """What follows from the time and from the live predecessor, if there is one. A `Completed` is given once (see
        `retry`)."""
        found: list[Completed] = []
        for start in self._starts.values():
            if start.over or start.first_resume is None:
                continue
            silent = [rank for rank, (node, _) in start.members.items() if now - start.heard[node] > SILENT_AFTER]
            if silent:
                nodes = ", ".join(sorted({start.members[rank][0] for rank in silent}))
                text = f"{name_ranks(silent)} on node {nodes}: the daemon there has fallen silent"
                hint = "See whether the node lives and its daemon runs, then start the job again."
                self._end(start, TryAgain(f"job {self.job}: {text}.", hint=hint))
            elif self._gone(start, now):
                text = f"{name_ranks(start.unseen())} had come to resume, and no node speaks for them any more"
                hint = "See `baftd status` for a node that is lost, then start the job again."
                self._end(start, TryAgain(f"job {self.job}: {text}.", hint=hint))
            elif start.stage == "loading":
                self._loading(start, now)
            elif start.stage == "gathering" and start.missing():
                waited = now - start.first_resume
                if waited >= self.gather_wait:
                    self._end(start, self._missing_error(start, waited))
            elif start.stage == "gathering" and self._free(start, now, predecessor):
                found.append(self._completed(start))
        return tuple(found)

    @staticmethod
    def _end(start: _Start, error: BaftError) -> None:
        start.stage, start.error = "failed", error

    @staticmethod
    def _gone(start: _Start, now: float) -> bool:
        """Whether ranks were lost together with the leader that knew where they were: this one never hears of them."""
        if start.stage != "gathering" or not start.complete or not start.unseen():
            start.gone_since = None
            return False
        if start.gone_since is None:
            start.gone_since = now
        return now - start.gone_since > SILENT_AFTER

    def _loading(self, start: _Start, now: float) -> None:
        if now - start.began_loading >= LOAD_TIMEOUT:
            late = [rank for rank in range(start.world) if rank not in start.in_state("loaded")]
            text = f"{name_ranks(late)} did not say within {LOAD_TIMEOUT:.0f} s that the state was loaded"
            self._end(start, TryAgain(f"job {self.job}: {text}."))

    def _free(self, start: _Start, now: float, predecessor: Predecessor | None) -> bool:
        """Whether nobody is in the way (any more)."""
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
                f"job {self.job}: an earlier start (epoch {predecessor.epoch}) still trains on {nodes}: "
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
                where += ", nor on any other"
            parts.append(f"{name_ranks(unseen)} never said hello on {where}")
        if joined:
            pids = ", ".join(f"pid {start.members[rank][1].pid}" for rank in joined[:8])
            parts.append(f"{name_ranks(joined)} ({pids}) said hello but did not call resume()")
        others = [one for one in self._starts.values() if one is not start and one.stage == "gathering"]
        strays = sorted({rank for other in others for rank in other.members if rank in missing})
        hint = ""
        if strays:
            parts.append(f"{name_ranks(strays)} came under another incarnation")
            hint = "Ranks without a process group need one BAFTD_INCARNATION for all of them, new at each start."
        elif unseen and not self.several_nodes:
            hint = (
                f"This daemon coordinates in-process and sees one node only. If the {start.world} ranks run on "
                "several nodes, set `redis = ...` in baftd.toml on all of them; else see why those ranks did not start."
            )
        elif unseen:
            hint = (
                "See why those ranks did not start, and whether the daemons of their nodes are alive in `baftd status` "
                "here: one that is not listed has no `redis`, or another one."
            )
        came = f"{start.world - len(missing)} of {start.world} ranks came to resume within {waited:.0f} s"
        return RankError(f"job {self.job}: {came}: " + "; ".join(parts) + ".", hint=hint)
