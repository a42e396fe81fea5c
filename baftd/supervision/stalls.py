"""Name the ranks that have stalled a job. This module has no I/O.

A rank that is behind the others may only be waiting: for another pipeline stage, or for its device while the other
hosts queue further work. And not every wait shows in a stack. A finding is certain only if neither can explain it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from baftd.supervision.model.incident import RankEvidence
from baftd.supervision.rank_state import WAIT_FRAME, DeviceQueue

__all__ = ["Stall", "find_stall", "is_waiting", "remark_on_devices"]

_WAIT = re.compile(
    r"(\w*_)?(all_?reduce|all_?gather|reduce_?scatter|all_?to_?all|barrier|synchronize|block_until_ready|asnumpy)\w* "
    r"|_engine_run_backward |\w+ \((distributed_c10d|_functional_collectives)\.py"
)
"""Frames of waits that have no `WAIT_FRAME`: those of a script's own collectives."""
_PENDING = (DeviceQueue.PENDING, DeviceQueue.STARTED, DeviceQueue.NOT_STARTED)
_ENDED = ("left", "finished")
_NOT_ENTERED = "did not enter a collective that other ranks have entered"


@dataclass(frozen=True)
class Stall:
    """The ranks that the others wait for.

    Attributes:
        ranks: Those to which the strongest evidence points.
        why: That evidence.
        is_certain: Whether it suffices to suspect their nodes.
        alternatives: Otherwise, the ranks to which weaker evidence points, the most likely first.
    """

    ranks: Sequence[int]
    why: str
    is_certain: bool
    alternatives: Sequence[int] = ()


def find_stall(ranks: Sequence[RankEvidence], world: int) -> Stall | None:
    """Return the conclusion from the strongest evidence of all nodes' ranks, or None if nothing singles any out."""
    if stopped := [rank for rank in ranks if rank.state == "stopped"]:
        is_whole_job = len(stopped) > 1 and len(stopped) >= world
        return Stall(_numbers(stopped), "stopped by a signal or a debugger", is_certain=not is_whole_job)
    active = [rank for rank in ranks if rank.state not in _ENDED]
    if all(rank.state == "paused" for rank in active):
        return None
    if gone := [rank for rank in ranks if rank.state in _ENDED and rank.failure is None]:
        return _probable(gone, "exited or left the training loop while the other ranks kept waiting")
    if world == 1:
        return Stall(_numbers(active), "it shows no progress", is_certain=active[0].is_still)
    if not any(rank.is_still for rank in active):
        return None
    return _Comparison(ranks, active, world).find_stall()


def remark_on_devices(ranks: Sequence[RankEvidence]) -> str:
    """Return a sentence on what the evidence cannot show if all ranks may be waiting, or else ""."""
    answered = [rank for rank in ranks if rank.state not in (*_ENDED, "silent")]
    is_any_accounted_for = any(
        rank.state in ("paused", "stopped") or rank.queue in (DeviceQueue.EMPTY, DeviceQueue.NOT_STARTED)
        for rank in answered
    )
    do_all_wait = all(is_waiting(rank) or _may_wait_unseen(rank) for rank in answered)
    if len(answered) < 2 or is_any_accounted_for or not do_all_wait:
        return ""
    if any(rank.queue == DeviceQueue.STARTED for rank in answered):
        return "The devices wait in collectives, as they do when a link has failed"
    return (
        "A stalled device cannot be located unless the backend records which collectives have started, "
        "as NCCL does with TORCH_NCCL_ENABLE_TIMING=1 and TORCH_DIST_USE_NCCL2=0"
    )


class _Comparison:
    """Compares the ranks of a job that has stopped moving."""

    def __init__(self, ranks: Sequence[RankEvidence], active: list[RankEvidence], world: int) -> None:
        self._ranks = ranks
        self._active = active
        self._world = world
        self._answered = [rank for rank in active if rank.state != "silent" and (rank.stack or rank.collectives)]
        self._groups = _members_by_group(self._answered)
        self._absent, ahead = _compare_counts(self._groups)
        self._on_device = [_idle_device(self._answered), _computing_device(self._answered)]
        waiting = ahead | {rank.rank for rank in self._answered if is_waiting(rank)}
        if any(self._on_device):  # which is what the ranks with pending collectives wait for
            waiting.update(rank.rank for rank in self._answered if rank.queue in _PENDING)
        self._busy = [rank for rank in self._answered if rank.rank not in waiting]
        """The ranks that show no sign of waiting for another."""
        self._located = self._answered or active
        self._last = {rank.rank for rank in _least_advanced(self._located)}
        self._busy_and_last = [rank for rank in self._busy if rank.rank in self._last]

    def find_stall(self) -> Stall | None:
        """Return the strongest finding. Unless it is certain, the others become its alternatives."""
        findings = self._findings()
        if not findings:
            return None
        strongest = findings[0]
        if strongest.is_certain:
            return strongest
        named = dict.fromkeys(number for finding in findings for number in finding.ranks)
        return replace(strongest, alternatives=tuple(named)[len(strongest.ranks) :])

    def _findings(self) -> list[Stall]:
        """Return what each kind of evidence shows, from the strongest to the weakest."""
        direct = [self._busy_outside_collective(), self._missing(), self._blocked_in_kernel()]
        by_waits = [self._not_waiting(), *self._on_device, self._outside_collective()]
        by_position = [self._completed_fewer(), self._behind(), self._at_another_line()]

        # A wait can hold the GIL too. So silence says less than a wait that points to fewer ranks.
        by_silence = self._unresponsive()
        rival = next(filter(None, by_waits), None)
        if by_silence and rival and len(rival.ranks) < len(by_silence.ranks):
            ordered = [*direct, *by_waits, by_silence, *by_position]
        else:
            ordered = [*direct, by_silence, *by_waits, *by_position]
        return [finding for finding in ordered if finding is not None]

    def _busy_outside_collective(self) -> Stall | None:
        absent = [rank for rank in self._busy if rank.rank in self._absent]
        return self._weigh(absent, _NOT_ENTERED, is_plausible=True) if absent else None

    def _missing(self) -> Stall | None:
        missing = set(range(self._world)) - {rank.rank for rank in self._ranks}
        if not missing:
            return None
        return Stall(sorted(missing), "exited, or on a node whose daemon does not answer", is_certain=False)

    def _blocked_in_kernel(self) -> Stall | None:
        blocked = [rank for rank in self._active if rank.state == "blocked"]
        if self._busy:
            blocked = [rank for rank in blocked if not is_waiting(rank)]
        if not 0 < len(blocked) < len(self._active):
            return None
        is_no_other_busy = all(rank.state == "blocked" for rank in self._busy)
        are_stuck = all(rank.is_still and not is_waiting(rank) for rank in blocked)
        why = "blocked in the kernel, usually on a file system or a device"
        return self._weigh(blocked, why, is_plausible=is_no_other_busy and are_stuck)

    def _unresponsive(self) -> Stall | None:
        silent = [rank for rank in self._active if rank.state == "silent"]
        if 0 < len(self._busy) <= len(silent):  # a wait can hold the GIL
            return _probable(self._busy, "it runs Python code, while the other ranks are blocked in a native call")
        if 0 < len(self._answered) < len(silent):
            return _probable(self._answered, "it responds, while most ranks are blocked in a native call")
        if silent and self._answered:
            return _probable(silent, "no Python thread responds there, unlike on the other ranks")
        return None

    def _not_waiting(self) -> Stall | None:
        is_any_waiting = any(rank.state != "paused" and is_waiting(rank) for rank in self._answered)
        if not (self._busy and is_any_waiting):
            return None
        why = "other ranks wait in a collective or for a device, and it does not"
        if self._busy_and_last:
            return self._weigh(self._busy_and_last, why, is_plausible=True)
        return _probable(self._busy, why)

    def _outside_collective(self) -> Stall | None:
        absent = [rank for rank in self._answered if rank.rank in self._absent and rank.state != "paused"]
        return _probable(absent, _NOT_ENTERED) if absent else None

    def _completed_fewer(self) -> Stall | None:
        """Find the ranks that lag behind most members of a group, which usually run the same program."""
        lagging: dict[int, RankEvidence] = {}
        for members in self._groups.values():
            known = [rank for rank in members if rank.queue]
            for usual, count in Counter(rank.completed for rank in known).most_common(1):
                if 2 * count > len(members):
                    lagging.update((rank.rank, rank) for rank in known if rank.completed < usual)
        if not lagging:
            return None
        return _probable(list(lagging.values()), "its device has completed fewer collectives than those of its peers")

    def _behind(self) -> Stall | None:
        unpaused = [rank for rank in self._active if rank.rank in self._last and rank.state != "paused"]
        behind = self._busy_and_last or unpaused
        is_any_further = len(self._last) < len(self._located)
        if not (behind and is_any_further):
            return None
        newest_step = max(rank.step for rank in self._active)
        if behind[0].step < newest_step:
            why = f"still at step {behind[0].step}, while another rank has finished step {newest_step}"
        else:
            why = "has come less far in this step than the other ranks"
        other_stacks = {rank.stack for rank in self._answered if rank.rank not in self._last}
        return self._weigh(behind, why, is_plausible=bool(self._busy_and_last) and len(other_stacks) == 1)

    def _at_another_line(self) -> Stall | None:
        by_stack: dict[tuple[str, ...], list[RankEvidence]] = {}
        for rank in self._busy:
            by_stack.setdefault(rank.stack, []).append(rank)
        if len(by_stack) != 2:
            return None
        minority, majority = sorted(by_stack.values(), key=len)
        if len(minority) == len(majority):
            return None
        return _probable(minority, "all other ranks are at one line of code, and it is at another")

    def _weigh(self, chosen: Sequence[RankEvidence], why: str, *, is_plausible: bool) -> Stall:
        """Return a stall that is certain if it `is_plausible`, and all other ranks are seen to be held up."""
        numbers = {rank.rank for rank in chosen}
        others = [rank for rank in self._answered if rank.rank not in numbers]
        covers_job = len(chosen) + len(others) == self._world
        is_any_still = any(rank.is_still for rank in others)
        are_others_held = is_any_still and all(rank.is_still or is_waiting(rank) for rank in others)
        # Of ranks in different places, some may wait for the rest.
        stacks = {rank.stack for rank in chosen if rank.is_still and rank.state != "blocked"}
        may_be_waiting = len(stacks) > 1 or any(map(_may_wait_unseen, chosen))
        is_certain = is_plausible and covers_job and are_others_held and not may_be_waiting
        return Stall(_numbers(chosen), why, is_certain)


def _probable(chosen: Sequence[RankEvidence], why: str) -> Stall:
    return Stall(_numbers(chosen), why, is_certain=False)


def _numbers(ranks: Sequence[RankEvidence]) -> list[int]:
    return sorted(rank.rank for rank in ranks)


def is_waiting(rank: RankEvidence) -> bool:
    """Return whether a rank is paused, or visibly waits in a collective or for its device."""
    return rank.state == "paused" or any(frame == WAIT_FRAME or _WAIT.match(frame) for frame in rank.stack[:4])


def _may_wait_unseen(rank: RankEvidence) -> bool:
    """Return whether a rank may be waiting for its device, whatever its stack shows."""
    return rank.is_still and (rank.may_launch or rank.queue in _PENDING)


def _idle_device(ranks: Sequence[RankEvidence]) -> Stall | None:
    """Find hosts that have stalled, also where a stack cannot tell that from a wait.

    Like all findings about devices, this is only probable: the backend does not see other libraries' communication.
    """
    idle = [rank for rank in ranks if rank.queue == DeviceQueue.EMPTY and rank.state != "paused"]
    # A collective on the CPU leaves the device idle too.
    stalled = [rank for rank in idle if not any("(distributed_c10d.py" in frame for frame in rank.stack[:4])]
    if not 0 < len(stalled) <= sum(rank.queue in _PENDING for rank in ranks):
        return None
    return _probable(stalled, "its device has no collective to wait for, while those of other ranks do")


def _computing_device(ranks: Sequence[RankEvidence]) -> Stall | None:
    """Find devices that have stalled ahead of a collective."""
    computing = [rank for rank in ranks if rank.queue == DeviceQueue.NOT_STARTED]
    if not computing or not any(rank.queue == DeviceQueue.STARTED for rank in ranks):
        return None
    return _probable(computing, "its device has not reached its next collective, while other devices wait in one")


def _members_by_group(ranks: Sequence[RankEvidence]) -> dict[str, list[RankEvidence]]:
    groups: dict[str, list[RankEvidence]] = {}
    for rank in ranks:
        for group in rank.collectives:
            groups.setdefault(group, []).append(rank)
    return groups


def _compare_counts(groups: dict[str, list[RankEvidence]]) -> tuple[set[int], set[int]]:
    """Return the ranks that are behind in a process group and ahead in none, and those that are ahead in one."""
    behind: set[int] = set()
    ahead: set[int] = set()
    for group, members in groups.items():
        counts = {rank.collectives[group] for rank in members}
        # Gloo also counts sends and receives, so the ranks of a pipeline disagree even at the end of a step.
        before = {(rank.step, rank.collectives_at_boundary.get(group)) for rank in members}
        agreed_at_each_step = len(before) == len({step for step, _ in before})
        if len(counts) > 1 and agreed_at_each_step:
            lowest = min(counts)
            for rank in members:
                (behind if rank.collectives[group] == lowest else ahead).add(rank.rank)
    return behind - ahead, ahead


def _least_advanced(ranks: Sequence[RankEvidence]) -> list[RankEvidence]:
    """Return the ranks at the oldest step, and of those the first after its boundary where their stacks part."""
    oldest = min(rank.step for rank in ranks)
    ranks = [rank for rank in ranks if rank.step == oldest]
    boundary = ranks[0].lines_at_boundary
    if not boundary or any(rank.lines_at_boundary != boundary for rank in ranks):
        return ranks
    for depth, lines in enumerate(zip(*(rank.lines for rank in ranks), strict=False)):
        if len(set(lines)) == 1:
            continue
        is_boundarys_frame = depth < len(boundary) and ranks[0].lines[:depth] == boundary[:depth]
        start = boundary[depth] if is_boundarys_frame else 0
        positions = [_position_in_loop(rank, depth, start) for rank in ranks]
        first = min(positions)
        return [rank for rank, position in zip(ranks, positions, strict=True) if position == first]
    return ranks


def _position_in_loop(rank: RankEvidence, depth: int, boundary_line: int) -> tuple[bool, int]:
    """Return a key that sorts ranks by how far they have come since the step's boundary."""
    line = rank.lines[depth]
    is_in_next_iteration = line < boundary_line or (line == boundary_line and is_waiting(rank))
    return is_in_next_iteration, line
