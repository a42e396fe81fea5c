"""Name the ranks that have stalled a job. This module has no I/O.

A rank that is behind the others may only be waiting: for another pipeline stage, or for its device while the other
hosts queue further work. And not every wait shows in a stack. A finding is certain only if neither can explain it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from baftd.checkpoint.model._incident import RankEvidence
from baftd.supervision.rank_state import WAIT_FRAME

__all__ = ["Stall", "find_stall", "is_waiting"]

_WAIT = re.compile(
    r"(\w*_)?(all_?reduce|all_?gather|reduce_?scatter|all_?to_?all|barrier|synchronize|block_until_ready|asnumpy)\w* "
    r"|_engine_run_backward |\w+ \((distributed_c10d|_functional_collectives)\.py"
)
"""Frames of waits that have no `WAIT_FRAME`: those of older trainers, and of a script's own collectives."""


@dataclass(frozen=True)
class Stall:
    """The ranks that the others wait for. `is_certain` means that the evidence suffices to suspect their nodes."""

    ranks: Sequence[int]
    why: str
    is_certain: bool


def find_stall(ranks: Sequence[RankEvidence], world: int) -> Stall | None:
    """Return the conclusion from the strongest evidence of all nodes' ranks, or None if nothing singles any out."""

    def stall(chosen: Sequence[RankEvidence], why: str, is_certain: bool = False) -> Stall:
        return Stall(sorted(rank.rank for rank in chosen), why, is_certain)

    def compared(chosen: Sequence[RankEvidence], why: str, is_plausible: bool = True) -> Stall:
        numbers = {rank.rank for rank in chosen}
        others = [rank for rank in answered if rank.rank not in numbers]
        are_held = any(rank.is_still for rank in others) and all(rank.is_still or is_waiting(rank) for rank in others)
        # Of ranks in different places, some may wait for the rest.
        places = {rank.stack for rank in chosen if rank.is_still and rank.state != "blocked"}
        return stall(chosen, why, is_plausible and are_held and len(places) <= 1 and len(chosen) + len(others) == world)

    if stopped := [rank for rank in ranks if rank.state == "stopped"]:
        return stall(stopped, "stopped by a signal or a debugger", len(stopped) < max(world, 2))
    active = [rank for rank in ranks if rank.state not in ("left", "finished")]
    if all(rank.state == "paused" for rank in active):
        return None
    if gone := [rank for rank in ranks if rank.state in ("left", "finished") and rank.failure is None]:
        return stall(gone, "exited or left the training loop while the other ranks kept waiting")
    if world == 1:
        return stall(active, "it is the only rank", active[0].is_still)
    if not any(rank.is_still for rank in active):
        return None

    answered = [rank for rank in active if rank.state != "silent" and (rank.stack or rank.collectives)]
    absent, ahead = _compare_counts(answered)
    busy = [rank for rank in answered if not is_waiting(rank) and rank.rank not in ahead]
    not_entered = "did not enter a collective that other ranks have entered"
    if chosen := [rank for rank in busy if rank.rank in absent]:
        return compared(chosen, not_entered)
    if missing := set(range(world)) - {rank.rank for rank in ranks}:
        return Stall(sorted(missing), "exited, or on a node whose daemon does not answer", False)
    chosen = [rank for rank in active if rank.state == "blocked" and not (busy and is_waiting(rank))]
    if 0 < len(chosen) < len(active):
        is_alone = all(rank.state == "blocked" for rank in busy) and all(
            r.is_still and not is_waiting(r) for r in chosen
        )
        return compared(chosen, "blocked in the kernel, usually on a file system or a device", is_alone)
    silent = [rank for rank in active if rank.state == "silent"]
    if 0 < len(busy) <= len(silent):  # a wait can hold the GIL
        return stall(busy, "it runs Python code, while the other ranks are blocked in a native call")
    if silent and answered:
        return stall(silent, "no Python thread responds there, unlike on the other ranks")

    last = {rank.rank for rank in _least_advanced(answered or active)}
    behind = [rank for rank in busy if rank.rank in last]
    if 0 < len(busy) < len(answered) and any(rank.state != "paused" and is_waiting(rank) for rank in answered):
        return compared(
            behind or busy, "other ranks wait in a collective or for a device, and it does not", bool(behind)
        )
    if chosen := [rank for rank in answered if rank.rank in absent and rank.state != "paused"]:
        return stall(chosen, not_entered)
    chosen = behind or [rank for rank in active if rank.rank in last and rank.state != "paused"]
    if chosen and len(last) < len(answered or active):
        why = "has come less far in this step than the other ranks"
        if chosen[0].step < (newest := max(rank.step for rank in active)):
            why = f"still at step {chosen[0].step}, while another rank has finished step {newest}"
        return compared(chosen, why, bool(behind) and len({r.stack for r in answered if r.rank not in last}) == 1)
    places: dict[tuple[str, ...], list[RankEvidence]] = {}
    for rank in busy:
        places.setdefault(rank.stack, []).append(rank)
    if len(places) == 2 and 2 * len(chosen := min(places.values(), key=len)) < len(busy):
        return stall(chosen, "all other ranks are at one line of code, and it is at another")
    return None


def is_waiting(rank: RankEvidence) -> bool:
    """Return whether a rank is paused, or visibly waits in a collective or for its device."""
    return rank.state == "paused" or any(frame == WAIT_FRAME or _WAIT.match(frame) for frame in rank.stack[:4])


def _compare_counts(ranks: Sequence[RankEvidence]) -> tuple[set[int], set[int]]:
    """Return the ranks that are behind in a process group and ahead in none, and those that are ahead in one."""
    groups: dict[str, list[RankEvidence]] = {}
    for rank in ranks:
        for group in rank.collectives:
            groups.setdefault(group, []).append(rank)
    behind: set[int] = set()
    ahead: set[int] = set()
    for group, members in groups.items():
        counts = {rank.collectives[group] for rank in members}
        # Gloo also counts sends and receives, so the ranks of a pipeline disagree even at the end of a step.
        before = {(rank.step, rank.collectives_at_boundary.get(group)) for rank in members}
        if len(counts) > 1 and len(before) == len(dict(before)):
            lowest = min(counts)
            for rank in members:
                (behind if rank.collectives[group] == lowest else ahead).add(rank.rank)
    return behind - ahead, ahead


def _least_advanced(ranks: Sequence[RankEvidence]) -> list[RankEvidence]:
    """Return the ranks at the oldest step, and of those the first after its boundary where their stacks part."""
    oldest = min(rank.step for rank in ranks)
    ranks = [rank for rank in ranks if rank.step == oldest]
    boundary = ranks[0].lines_at_boundary
    if boundary and all(rank.lines_at_boundary == boundary for rank in ranks):
        for depth, lines in enumerate(zip(*(rank.lines for rank in ranks), strict=False)):
            if len(set(lines)) > 1:
                start = boundary[depth] if depth < len(boundary) and ranks[0].lines[:depth] == boundary[:depth] else 0
                # Lines above the boundary belong to the loop's next iteration, as does a wait in the boundary's line.
                order = [(line < start + is_waiting(rank), line) for rank, line in zip(ranks, lines, strict=True)]
                first = min(order)
                return [rank for rank, position in zip(ranks, order, strict=True) if position == first]
    return ranks
