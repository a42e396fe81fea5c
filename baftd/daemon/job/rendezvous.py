"""The rendezvous of a job's attempts: which ranks have arrived and loaded, and whether an earlier attempt still runs.

All ranks of an attempt must arrive before a restore plan is made, and none trains before all have loaded. One daemon
leads the job's rendezvous. The other daemons repeatedly report the state of their ranks and receive the current phase,
so a new leader learns everything from the next round of reports, and messages may be lost or duplicated.

Several attempts can gather at once. Otherwise, ranks that each generated their own attempt ID would wait without an
explanation. This module does no I/O.

Every node reports every few seconds, so neither a report nor a phase may look at the ranks of other nodes.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.errors import BaftError, RankError, TryAgain
from baftd.supervision.model.incident import Cutoff
from baftd.text.display import join_limited
from baftd.wire.cluster_timing import admission_seconds
from baftd.wire.messages.nodes.rendezvous import RankPresence

__all__ = ["Phase", "Predecessor", "Rendezvous", "cutoff_error", "validate_new_rank"]

NODE_TIMEOUT = 15.0
"""Seconds without a report after which a node's ranks are considered lost. Nodes report every few seconds.

A large job adds the time that a report may wait behind those of the other nodes.
"""

LOAD_TIMEOUT = 1800.0
"""Seconds that ranks get to load their checkpoint, from when the last of its data reached their nodes."""

MAX_ENDED_ATTEMPTS = 8
"""Number of ended attempts that are remembered, so that a late rank learns the outcome of its attempt."""

MAX_LISTED_RANKS = 64
"""Number of missing ranks that a phase lists."""

MAX_LISTED_NODES = 8
"""Number of nodes that an error names. Every node receives it."""


@dataclass(frozen=True)
class Predecessor:
    """The trainers of an earlier attempt that are still alive and making progress."""

    attempt_id: str
    epoch: int
    processes: tuple[str, ...]
    """Descriptions for messages, such as `rank 0 (pid 4711) on node a`."""
    nodes: tuple[str, ...]


@dataclass(frozen=True)
class Phase:
    """The state of an attempt, as reported to its ranks.

    `kind` is one of:

    - waiting: for ranks, of which `missing` has the first, or for what `text` describes. `waited` of at most `deadline`
      seconds have passed.
    - ready: the checkpoint to resume from is in the slots of the ranks' nodes.
    - trains: all ranks have loaded it.
    - failed: see `error`, and `cutoff` if unreachable nodes are the cause.
    """

    kind: Literal["waiting", "ready", "trains", "failed"]
    text: str = ""
    missing: tuple[int, ...] = ()
    waited: float = 0.0
    deadline: float = 0.0
    error: BaftError | None = None
    cutoff: Cutoff | None = None


def validate_new_rank(
    job: str, rank: int, pid: int, world: int, node: str, others: Iterable[tuple[int, int, int]]
) -> None:
    """Raise `RankError` if a process cannot belong to its attempt.

    `others` holds (rank, pid, world size) of the attempt's live trainers on this node.
    """
    if rank >= world:
        raise RankError(f"rank {rank} (pid {pid}) does not exist in a world of {world}: ranks are 0 to {world - 1}.")
    for other, other_pid, other_world in others:
        if other_world != world:
            raise _world_size_error(
                job, f"rank {rank} (pid {pid})", world, f"rank {other} (pid {other_pid})", other_world
            )
        if other == rank and other_pid != pid:
            raise _duplicate_rank_error(job, rank, f"pid {other_pid}", f"pid {pid}", f"both on node {node}")


def cutoff_error(job: str, cutoff: Cutoff) -> TryAgain:
    """Return the error for the ranks of an attempt whose nodes could not all report to one leader."""
    return TryAgain(
        f"job {job} cannot resume: {cutoff.reason}.",
        hint="Run `baftd doctor` on these nodes, and check their firewalls. Or restart the job without them.",
    )


def _world_size_error(job: str, one: str, world: int, other: str, other_world: int) -> RankError:
    return RankError(
        f"job {job}: world size mismatch: {one} reports {world} ranks, {other} of the same run reports {other_world}.",
        hint="Start all ranks with the same world size. Check the environment for a WORLD_SIZE from another launcher.",
    )


def _duplicate_rank_error(job: str, rank: int, one: str, other: str, where: str) -> RankError:
    return RankError(
        f"job {job}: rank {rank} is claimed twice, by {one} and by {other} ({where}).",
        hint="Each process needs its own RANK; is the launcher's environment passed to all of them?",
    )


@dataclass
class _Attempt:
    attempt_id: str
    world: int
    stage: Literal["gathering", "restoring", "loading", "training", "failed"] = "gathering"
    members: dict[int, tuple[str, RankPresence]] = field(default_factory=dict)
    """Rank -> its node and state. `set_ranks` keeps the next three fields in step with it."""
    node_ranks: dict[str, dict[int, RankPresence]] = field(default_factory=dict)
    state_counts: Counter[str] = field(default_factory=Counter)
    missing: list[int] = field(init=False)
    """The ranks that have not asked to resume, in order."""
    last_report_at: dict[str, float] = field(default_factory=dict)
    """Node -> time of its last report."""
    first_resume: float | None = None
    blocked_since: float | None = None
    blocked_by: Predecessor | None = None
    loading_started_at: float = 0.0
    all_arrived: bool = False
    """Whether all ranks had arrived at some point, possibly under a previous leader."""
    gone_since: float | None = None
    """When some of those ranks were first found to be reported by no node."""
    error: BaftError | None = None
    cutoff: Cutoff | None = None

    def __post_init__(self) -> None:
        self.missing = list(range(self.world))

    @property
    def has_ended(self) -> bool:
        return self.stage in ("training", "failed")

    @property
    def node_timeout(self) -> float:
        return NODE_TIMEOUT + admission_seconds(len(self.last_report_at))

    def silent_nodes(self, now: float) -> list[str]:
        """Return the nodes with ranks whose reports are overdue."""
        oldest_report = now - self.node_timeout
        return [node for node, at in self.last_report_at.items() if at < oldest_report and self.node_ranks[node]]

    def set_ranks(self, node: str, members: Iterable[RankPresence]) -> None:
        """Replace the ranks of one node."""
        before = self.node_ranks.setdefault(node, {})
        after = {member.rank: member for member in members}
        if after == before:
            return
        self.node_ranks[node] = after
        for rank in before:
            del self.members[rank]
        self.members.update((rank, (node, member)) for rank, member in after.items())
        self.state_counts.subtract(member.state for member in before.values())
        self.state_counts.update(member.state for member in after.values())
        had_arrived = {rank for rank, member in before.items() if member.state != "here"}
        have_arrived = {rank for rank, member in after.items() if member.state != "here"}
        for rank in have_arrived - had_arrived:
            del self.missing[bisect_left(self.missing, rank)]
        for rank in had_arrived - have_arrived:
            insort(self.missing, rank)

    def unreported(self) -> list[int]:
        """Return the ranks that no node reports."""
        return [rank for rank in range(self.world) if rank not in self.members]

    def count(self, *states: str) -> int:
        """Return the number of ranks in these states."""
        return sum(self.state_counts[state] for state in states)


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
        self._attempts: dict[str, _Attempt] = {}

    # ------------------------------------------------------------------ events

    def report_ranks(
        self,
        attempt_id: str,
        world: int,
        node: str,
        members: Sequence[RankPresence],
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
        attempt = self._attempts.get(attempt_id)
        if attempt is not None and attempt.stage == "failed":
            return
        if attempt is not None and attempt.stage == "training" and any(m.state in ("here", "resumes") for m in members):
            attempt = None  # new processes reuse the ID of an attempt that has trained; they get an error later
        self._validate(attempt, world, node, members)
        if attempt is None:
            self._forget_old()
            attempt = self._attempts[attempt_id] = _Attempt(attempt_id, world)
        attempt.last_report_at[node] = now
        attempt.set_ranks(node, members)
        attempt.all_arrived = attempt.all_arrived or complete
        if attempt.first_resume is None and attempt.count("resumes", "loads", "loaded"):
            attempt.first_resume = now
        if attempt.stage == "loading" and lost:
            attempt.stage = "gathering"
        if attempt.stage in ("gathering", "loading") and not attempt.missing:
            if attempt.count("loaded") == world:
                attempt.error = self._find_rollback_conflict(attempt) or self._find_step_conflict(attempt)
                attempt.stage = "training" if attempt.error is None else "failed"
            elif attempt.stage == "gathering" and not attempt.count("resumes"):
                attempt.stage, attempt.loading_started_at = "loading", now  # a previous leader gave them their plan

    def _find_rollback_conflict(self, attempt: _Attempt) -> RankError | None:
        """Return an error if some ranks have set the script's checkpoint aside, and others may have kept it."""
        reported = [member for _, member in attempt.members.values() if member.initial_step is not None]
        rolled_back = [member.rank for member in reported if member.choice == "rolled_back"]
        others = [member.rank for member in reported if member.choice in (None, "own")]
        if not rolled_back or not others:
            return None
        return RankError(
            f"job {self.job}: a rollback has abandoned the script's checkpoint on {format_ranks(rolled_back)}, but "
            f"{format_ranks(others)} may continue from one.",
            hint="Do not load that checkpoint, or load the same one on every rank.",
        )

    def _find_step_conflict(self, attempt: _Attempt) -> RankError | None:
        """Return an error if the ranks would continue from different steps, and so never save the same one."""
        ranks: dict[int, list[int]] = {}
        for rank, (_, member) in sorted(attempt.members.items()):
            if member.initial_step is not None:
                ranks.setdefault(member.initial_step, []).append(rank)
        if len(ranks) < 2:
            return None
        groups = [f"{step or 'none or an earlier one'} on {format_ranks(each)}" for step, each in ranks.items()]
        return RankError(
            f"job {self.job}: the ranks disagree on resume(initial_step=): {join_limited(groups)}.",
            hint="Load the same checkpoint on every rank, and pass its step on all of them.",
        )

    def _validate(self, attempt: _Attempt | None, world: int, node: str, members: Sequence[RankPresence]) -> None:
        for member in members:
            who = f"rank {member.rank} (pid {member.pid} on node {node})"
            if member.rank >= world:
                raise RankError(f"{who} does not exist in a world of {world}: ranks are 0 to {world - 1}.")
            if attempt is None:
                continue
            if attempt.world != world:
                rank, (other, known) = next(
                    iter(attempt.members.items()), (0, (self.node, RankPresence(rank=0, pid=0)))
                )
                raise _world_size_error(
                    self.job, who, world, f"rank {rank} (pid {known.pid} on node {other})", attempt.world
                )
            existing = attempt.members.get(member.rank)
            if existing is not None and existing[0] != node:
                one, other = f"pid {existing[1].pid} on node {existing[0]}", f"pid {member.pid} on node {node}"
                raise _duplicate_rank_error(self.job, member.rank, one, other, "two nodes")

    def mark_ready(self, attempt_id: str, now: float) -> None:
        """Record that the checkpoint to resume from is in the slots of the ranks' nodes."""
        attempt = self._attempts.get(attempt_id)
        if attempt is not None and attempt.stage == "restoring":
            attempt.stage, attempt.loading_started_at = "loading", now

    def loading_seconds(self, now: float) -> float:
        """Return how much of `LOAD_TIMEOUT` has passed, or 0 if no ranks are loading."""
        return max(
            (now - one.loading_started_at for one in self._attempts.values() if one.stage == "loading"), default=0
        )

    def record_load_progress(self, at: float) -> None:
        """Count `LOAD_TIMEOUT` from `at`, when data last arrived for ranks that are loading."""
        for attempt in self._attempts.values():
            attempt.loading_started_at = max(attempt.loading_started_at, at)

    def record_stall(self, seconds: float, now: float) -> None:
        """Do not count `seconds` against any node, because the leader could not receive reports in them."""
        for attempt in self._attempts.values():
            if not attempt.has_ended:
                reports = attempt.last_report_at.items()
                attempt.last_report_at = {node: min(now, reported_at + seconds) for node, reported_at in reports}
                if attempt.gone_since is not None:
                    attempt.gone_since += seconds

    def retry(self, attempt_id: str) -> None:
        """Make `check` return a completed rendezvous again, because it could not be acted on yet."""
        attempt = self._attempts.get(attempt_id)
        if attempt is not None and attempt.stage == "restoring":
            attempt.stage = "gathering"

    def fail(self, attempt_id: str, error: BaftError, cutoff: Cutoff | None = None) -> None:
        """Fail an attempt. All its ranks receive `error`, including those that arrive later."""
        attempt = self._attempts.setdefault(attempt_id, _Attempt(attempt_id, 1))
        if attempt.stage != "failed":
            attempt.stage = "failed"
            attempt.error = error
            attempt.cutoff = cutoff

    def forget(self, attempt_id: str) -> None:
        """Drop an attempt that another node leads from now on."""
        self._attempts.pop(attempt_id, None)

    def _forget_old(self) -> None:
        ended = [attempt_id for attempt_id, attempt in self._attempts.items() if attempt.has_ended]
        for attempt_id in ended[: max(0, len(ended) - MAX_ENDED_ATTEMPTS)]:
            del self._attempts[attempt_id]

    # ------------------------------------------------------------------ state

    @property
    def active_attempts(self) -> tuple[str, ...]:
        """Return the IDs of the attempts that have not ended."""
        return tuple(attempt_id for attempt_id, attempt in self._attempts.items() if not attempt.has_ended)

    @property
    def has_gathered(self) -> bool:
        """Return True if all ranks of some attempt await their plan. Only then does `check` need the predecessor."""
        return any(s.stage == "gathering" and not s.missing for s in self._attempts.values())

    def count_nodes(self, attempt_id: str) -> int:
        """Return the number of nodes that have reported for an attempt."""
        attempt = self._attempts.get(attempt_id)
        return 0 if attempt is None else len(attempt.last_report_at)

    def nodes_of(self, attempt_id: str) -> set[str]:
        """Return the nodes that have reported for an attempt."""
        attempt = self._attempts.get(attempt_id)
        return set() if attempt is None else set(attempt.last_report_at)

    def silent_nodes(self, attempt_id: str, now: float) -> list[str]:
        """Return the nodes for whose silence `check` would fail an attempt."""
        attempt = self._attempts.get(attempt_id)
        return [] if attempt is None or attempt.first_resume is None else attempt.silent_nodes(now)

    def milestone(self, attempt_id: str) -> tuple[str, bool] | None:
        """Return a value that changes when the attempt begins, enters another stage, or gets its last rank."""
        attempt = self._attempts.get(attempt_id)
        return None if attempt is None else (attempt.stage, not attempt.missing)

    def phase(self, attempt_id: str, now: float) -> Phase:
        """Return the phase to report to the ranks of an attempt."""
        attempt = self._attempts.get(attempt_id)
        if attempt is None:
            return Phase("waiting", "gathering")
        if attempt.stage == "failed":
            return Phase("failed", error=attempt.error, cutoff=attempt.cutoff)
        if attempt.stage == "training":
            return Phase("trains")
        if attempt.stage == "loading":
            return Phase("ready")
        waited = now - attempt.first_resume if attempt.first_resume is not None else 0.0
        if attempt.stage == "restoring":
            return Phase("waiting", "restoring", (), waited)
        missing = tuple(attempt.missing[:MAX_LISTED_RANKS])
        if missing or attempt.blocked_by is None or attempt.blocked_since is None:
            alone = "" if self.several_nodes or not missing else f" on node {self.node} only: `redis` is not set"
            return Phase("waiting", f"gathering{alone}", missing, waited, self.gather_wait)
        processes = ", ".join(attempt.blocked_by.processes[:8])
        text = f"waiting for an earlier run that is still training: {processes}"
        return Phase("waiting", text, (), now - attempt.blocked_since, self.restore_wait)

    # ------------------------------------------------------------------ decisions

    def check(
        self, now: float, predecessor: Predecessor | None, cutoffs: Mapping[str, Cutoff] | None = None
    ) -> tuple[RestoreSpec, ...]:
        """Apply timeouts and return the attempts that can be restored now.

        Each is returned once, unless `retry` is called. Restore it, then call `mark_ready` or `fail`. `cutoffs`
        explains the `silent_nodes`, by attempt ID.
        """
        found: list[RestoreSpec] = []
        for attempt in self._attempts.values():
            if attempt.has_ended or attempt.first_resume is None:
                continue
            unresponsive = [rank for node in attempt.silent_nodes(now) for rank in attempt.node_ranks[node]]
            if unresponsive:
                nodes = join_limited(sorted({attempt.members[rank][0] for rank in unresponsive}), MAX_LISTED_NODES)
                text = f"{format_ranks(unresponsive)} on node {nodes}: the node's daemon stopped responding"
                hint = "Check that the node is up and its daemon is running, then restart the job."
                cutoff = cutoffs.get(attempt.attempt_id) if cutoffs else None
                self.fail(attempt.attempt_id, TryAgain(f"job {self.job}: {text}.", hint=hint), cutoff)
            elif self._has_lost_ranks(attempt, now):
                text = f"{format_ranks(attempt.unreported())} had asked to resume, but no node reports them any more"
                hint = "Check `baftd status` for a lost node, then restart the job."
                self.fail(attempt.attempt_id, TryAgain(f"job {self.job}: {text}.", hint=hint))
            elif attempt.stage == "loading":
                self._check_load_timeout(attempt, now)
            elif attempt.stage == "gathering" and attempt.missing:
                waited = now - attempt.first_resume
                if waited >= self.gather_wait:
                    self.fail(attempt.attempt_id, self._missing_error(attempt, waited))
            elif attempt.stage == "gathering" and self._is_unblocked(attempt, now, predecessor):
                found.append(self._complete(attempt))
        return tuple(found)

    @staticmethod
    def _has_lost_ranks(attempt: _Attempt, now: float) -> bool:
        """Return True if ranks were lost along with the previous leader, and so never reported to this one."""
        if attempt.stage != "gathering" or not attempt.all_arrived or len(attempt.members) == attempt.world:
            attempt.gone_since = None
            return False
        if attempt.gone_since is None:
            attempt.gone_since = now
        return now - attempt.gone_since > attempt.node_timeout

    def _check_load_timeout(self, attempt: _Attempt, now: float) -> None:
        if now - attempt.loading_started_at >= LOAD_TIMEOUT:
            loaded = {rank for rank, (_, member) in attempt.members.items() if member.state == "loaded"}
            late = set(range(attempt.world)) - loaded
            text = f"{format_ranks(late)} did not finish loading the checkpoint within {LOAD_TIMEOUT:.0f} s"
            self.fail(attempt.attempt_id, TryAgain(f"job {self.job}: {text}."))

    def _is_unblocked(self, attempt: _Attempt, now: float, predecessor: Predecessor | None) -> bool:
        """Return True if no predecessor blocks the attempt. Fail the attempt if it has been blocked for too long."""
        if (
            predecessor is None
            or predecessor.attempt_id == attempt.attempt_id
            or any(member.takeover for _, member in attempt.members.values())
        ):
            return True
        attempt.blocked_by = predecessor
        if attempt.blocked_since is None:
            attempt.blocked_since = now
        waited = now - attempt.blocked_since
        if waited >= self.restore_wait:
            names = join_limited(predecessor.nodes, MAX_LISTED_NODES)
            nodes = f"{'node' if len(predecessor.nodes) == 1 else 'nodes'} {names}"
            error = TryAgain(
                f"job {self.job}: an earlier run (fencing epoch {predecessor.epoch}) is still training on {nodes}: "
                f"{', '.join(predecessor.processes[:8])}; waited {waited:.0f} s.",
                hint="Stop it, or resume with takeover=True to fence it.",
            )
            self.fail(attempt.attempt_id, error)
        return False

    def _complete(self, attempt: _Attempt) -> RestoreSpec:
        attempt.stage = "restoring"
        members = [member for _, member in attempt.members.values()]
        return RestoreSpec(
            attempt_id=attempt.attempt_id,
            world=attempt.world,
            rank_nodes={rank: attempt.members[rank][0] for rank in sorted(attempt.members)},
            fresh=any(member.fresh for member in members),
            takeover=any(member.takeover for member in members),
            reshard=any(member.reshard for member in members),
            launches=tuple(dict.fromkeys(attempt.members[rank][1].launch for rank in sorted(attempt.members))),
            partially_loaded=attempt.count("loads", "loaded") > 0,
        )

    def _missing_error(self, attempt: _Attempt, waited: float) -> BaftError:
        missing = attempt.missing
        joined = [rank for rank in missing if rank in attempt.members]
        unseen = [rank for rank in missing if rank not in attempt.members]
        parts: list[str] = []
        if unseen:
            where = (
                f"nodes {join_limited(sorted(attempt.last_report_at), MAX_LISTED_NODES)}"
                if len(attempt.last_report_at) > 1
                else f"node {self.node}"
            )
            if self.several_nodes and len(attempt.last_report_at) <= 1:
                where += ", or on any other"
            parts.append(f"{format_ranks(unseen)} never connected on {where}")
        if joined:
            pids = ", ".join(f"pid {attempt.members[rank][1].pid}" for rank in joined[:8])
            parts.append(f"{format_ranks(joined)} ({pids}) connected but did not call resume()")
        others = [one for one in self._attempts.values() if one is not attempt and one.stage == "gathering"]
        strays = {rank for other in others for rank in other.members}.intersection(missing)
        hint = ""
        if strays:
            parts.append(f"{format_ranks(strays)} connected with a different attempt ID")
            hint = "Ranks without a process group must share one BAFTD_INCARNATION, with a new value for each run."
        elif unseen and not self.several_nodes:
            hint = (
                f"This daemon runs in single-node mode. If the {attempt.world} ranks run on several nodes, set `redis "
                "= ...` in baftd.toml on all of them; otherwise check why those ranks did not start."
            )
        elif unseen:
            hint = (
                "Check why those ranks did not start, and whether `baftd status` on this node shows their nodes as "
                "alive. If not, the node cannot reach Redis or gets no answer from it, or has no `redis` setting, or "
                "a different one: all nodes must use the same Redis server and database."
            )
        summary = f"{attempt.world - len(missing)} of {attempt.world} ranks called resume() within {waited:.0f} s"
        return RankError(f"job {self.job}: {summary}: " + "; ".join(parts) + ".", hint=hint, is_timeout=True)
