"""Detect that a job's steps have stopped, and name the rank that stalled. This module has no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.display import join_limited
from baftd.supervision.rank_state import Phase, Probe, RankState

__all__ = ["MAX_TICK", "HangDetector", "RemoteRank", "diagnose"]

MAX_TICK = 5.0
"""The most seconds that count between two observations. After a longer gap, the observer itself was suspended."""
SILENCE = 5.0
"""Seconds without a heartbeat after which a rank on another node counts as unresponsive."""


@dataclass(frozen=True)
class RemoteRank:
    """One rank on another node. `silent` is the number of seconds since that node's daemon last heard from it."""

    rank: int
    node: str
    step: int
    waiting: bool = False
    silent: float = 0.0


class HangDetector:
    """Measures for how long each trainer process has been expected to finish a step, and has not.

    Until a job's first step, which may include compilation, that time counts from the start of the command and has its
    own timeout. It does not advance while any rank of the job is waiting, because the others then wait for it. A
    stopped process has no such excuse.

    Attributes:
        has_attached: Whether any rank has attached.
        unattached: Seconds that have passed before that.
    """

    def __init__(self, timeout: float | None, start_timeout: float | None = None) -> None:
        self.has_attached = False
        self.unattached = 0.0
        self._timeout = timeout or inf
        self._start_timeout = start_timeout or inf
        self._observed_at: float | None = None
        self._steps: dict[tuple[int, str, str], int] = {}
        self._started: set[tuple[str, str]] = set()
        self._overdue: dict[int, list[RankState]] = {}
        self._idle: dict[int, float] = {}
        """Seconds by PID. A process with several jobs is alive as long as one of them advances."""

    def observe(self, now: float, ranks: Sequence[RankState]) -> None:
        """Record the state of all local ranks."""
        elapsed = 0.0 if self._observed_at is None else min(now - self._observed_at, MAX_TICK)
        if not self.has_attached:
            self.unattached += elapsed
            self.has_attached = bool(ranks)
            if self._start_timeout < inf:
                self._idle = {rank.pid: self.unattached - elapsed for rank in ranks}
        steps = {(r.pid, r.job, r.attempt_id): r.step for r in ranks if r.step > r.resumed_step}
        advanced = {key[0] for key, step in steps.items() if self._steps.get(key) != step}
        started = {key[1:] for key in steps}
        advanced |= {rank.pid for rank in ranks if (rank.job, rank.attempt_id) in started - self._started}
        self._observed_at, self._steps, self._started = now, steps, started
        jobs: dict[tuple[str, str], list[RankState]] = {}
        for rank in ranks:
            jobs.setdefault((rank.job, rank.attempt_id), []).append(rank)
        waiting = {rank.pid for rank in ranks if rank.is_attached and rank.phase is Phase.WAITING}
        busy = {rank.pid for rank in ranks if rank.is_attached and rank.phase is not Phase.TRAINING}
        stepping = {rank.pid for rank in ranks if rank.is_attached and (rank.job, rank.attempt_id) in started}
        overdue: dict[int, list[RankState]] = {}
        for key, members in jobs.items():
            excused = busy if key in started else waiting | stepping
            expects_steps = self.timeout(members) < inf and not any(
                rank.pid in excused or rank.phase is Phase.FINISHED for rank in members
            )
            overdue.update({r.pid: members for r in members if r.is_attached and (expects_steps or r.is_stopped)})
        self._idle = {
            pid: 0.0 if pid in advanced else self._idle.get(pid, 0.0) + (elapsed if pid in overdue else 0.0)
            for pid in {rank.pid for rank in ranks if rank.is_attached}
        }
        self._overdue = overdue

    def timeout(self, members: Sequence[RankState]) -> float:
        """Return the timeout that applies to the local ranks of a job, which is infinite if it is off."""
        if (members[0].job, members[0].attempt_id) in self._started:
            return self._timeout
        is_stopped = self._start_timeout == inf and any(rank.is_stopped for rank in members)
        return self._timeout if is_stopped else self._start_timeout

    def observe_remote(self, members: Sequence[RankState], remote: Sequence[RemoteRank] | None) -> None:
        """Restart the timeout of a job's local ranks if they may be held up by a waiting rank on another node.

        `remote` is None if the other nodes cannot be queried.
        """
        if remote is None or any(rank.waiting and rank.silent < SILENCE for rank in remote):
            self._idle.update({rank.pid: 0.0 for rank in members if not rank.is_stopped})

    def stalled(self, fraction: float = 1.0) -> list[RankState]:
        """Return the local ranks of a job that has used up this fraction of the timeout, or an empty list."""
        overdue = self._overdue.items()
        return next((members for pid, members in overdue if self._idle[pid] >= fraction * self.timeout(members)), [])


def diagnose(
    ranks: Sequence[RankState], probes: Mapping[int, Probe], remote: Sequence[RemoteRank] | None = None
) -> list[str]:
    """Explain a hang.

    Args:
        ranks: The local ranks of the job.
        probes: Their answers by rank. A rank that did not answer is missing.
        remote: The live ranks on the other nodes that answered, or None if unknown.

    Returns:
        A conclusion from the strongest evidence, followed by one line for each set of ranks in the same place.
    """
    conclusion = next(_findings(ranks, probes, remote), None)
    if conclusion is None:
        conclusion = "cannot tell which rank stalled: nothing singles one out."
        if len(ranks) < ranks[0].world:
            conclusion += " Compare the stacks that the other nodes print."
    places: dict[str, list[int]] = {}
    for rank in sorted(ranks, key=lambda rank: rank.rank):
        probe = probes.get(rank.rank)
        place = "no stack" if probe is None or not probe.stack else "in " + " < ".join(probe.stack)
        if probe is not None and probe.collectives:
            place += f"; collectives entered: {sum(probe.collectives.values())}"
        places.setdefault(f"after step {rank.step}, {place}", []).append(rank.rank)
    return [conclusion, *(f"  {format_ranks(group)}: {place}" for place, group in places.items())]


def _findings(
    ranks: Sequence[RankState], probes: Mapping[int, Probe], remote: Sequence[RemoteRank] | None
) -> Iterator[str]:
    """Yield conclusions, from the strongest evidence to the weakest."""

    def some(condition: Callable[[RankState], bool], *, or_all: bool = False) -> str:
        """Name the ranks that meet the condition. If all do, it distinguishes none."""
        chosen = [rank for rank in ranks if condition(rank)]
        if not chosen or (len(chosen) == len(ranks) and not or_all):
            return ""
        return format_ranks(rank.rank for rank in chosen) + (f" (pid {chosen[0].pid})" if len(chosen) == 1 else "")

    def others(chosen: Sequence[RemoteRank]) -> str:
        nodes = join_limited(sorted({rank.node for rank in chosen}))
        return f"{format_ranks(rank.rank for rank in chosen)} on {nodes}" if chosen else ""

    if who := some(lambda rank: rank.is_stopped, or_all=True):
        yield f"{who} stalled: stopped by a signal or a debugger."
    if who := some(lambda rank: not rank.is_attached):
        yield f"{who} stalled: exited or left the training loop while the other ranks kept waiting."
    if ranks[0].world == 1:
        yield f"{some(lambda rank: True, or_all=True)} stalled: it is the only rank."
    if remote is not None:
        if missing := set(range(ranks[0].world)) - {rank.rank for rank in ranks} - {rank.rank for rank in remote}:
            yield f"{format_ranks(missing)} probably stalled: exited, or on a node whose daemon does not answer."
        if who := others([rank for rank in remote if rank.silent >= SILENCE]):
            yield f"{who} probably stalled: its daemon gets no heartbeats, so the process is stopped or blocked."
    absent = _absent_from_collectives(probes)
    if who := some(lambda rank: rank.rank in absent):
        yield f"{who} stalled: did not enter a collective that other ranks have entered."
    if who := some(lambda rank: rank.process_state == "D"):
        yield f"{who} probably stalled: blocked in the kernel, usually on a file system or a device."
    if who := some(lambda rank: rank.rank not in probes):
        yield f"{who} probably stalled: no Python thread responds there, unlike on the other ranks."
    steps = [rank.step for rank in ranks] + [rank.step for rank in remote or ()]
    if (oldest := min(steps)) < max(steps):
        names = [
            some(lambda rank: rank.step == oldest, or_all=True),
            others([rank for rank in remote or () if rank.step == oldest]),
        ]
        who = " and ".join(filter(None, names))
        yield f"{who} probably stalled: still at step {oldest}, while another rank has finished step {max(steps)}."
    stacks = {rank: tuple(probe.stack) for rank, probe in probes.items()}
    who = some(lambda rank: list(stacks.values()).count(stacks.get(rank.rank, ())) == 1)
    if who and len(set(stacks.values())) == 2:
        yield f"{who} probably stalled: all other ranks on this node are at one line of code, and it is at another."


def _absent_from_collectives(probes: Mapping[int, Probe]) -> set[int]:
    """Return the ranks that others wait for in a collective, and that do not wait in another one themselves."""
    behind: set[int] = set()
    waiting: set[int] = set()
    for group in {group for probe in probes.values() for group in probe.collectives}:
        counts = {rank: probe.collectives[group] for rank, probe in probes.items() if group in probe.collectives}
        # Gloo also counts sends and receives, so the ranks of a pipeline never agree.
        before = {probes[rank].collectives_at_boundary.get(group) for rank in counts}
        if len(before) == 1 and None not in before and len(set(counts.values())) > 1:
            newest = max(counts.values())
            behind.update(rank for rank, count in counts.items() if count < newest)
            waiting.update(rank for rank, count in counts.items() if count == newest)
    return behind - waiting
