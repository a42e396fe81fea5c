"""Decide from the probes whether this node's ranks work between two steps. This module has no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from baftd.launch._limits import LONG_WORK
from baftd.launch._step_clock import RankKey, rank_key
from baftd.supervision.rank_state import Probe, RankState


@dataclass
class _Probed:
    """One rank's newest answer since its last step."""

    step: int
    progress: int
    compiling_since: float | None = None


class WorkTracker:
    """Follows the local ranks of one attempt.

    A compiler shows no progress, and may hold the GIL so that no further probe is answered. A rank that was last seen
    in one therefore counts as working for up to `LONG_WORK`, unless it is stopped or blocked in the kernel.
    """

    def __init__(self) -> None:
        self._ranks: dict[RankKey, _Probed] = {}
        self._has_advanced = False

    def on_probe(self, now: float, rank: RankState, probe: Probe) -> None:
        """Record an answer."""
        known = self._ranks.get(rank_key(rank))
        if known is None or known.step != rank.step:
            known = self._ranks[rank_key(rank)] = _Probed(rank.step, probe.progress)
        has_advanced = probe.progress != known.progress
        self._has_advanced |= has_advanced
        known.progress = probe.progress
        if not probe.is_compiling:
            known.compiling_since = None
        elif has_advanced or known.compiling_since is None:
            known.compiling_since = now

    def has_worked(self, now: float, ranks: Sequence[RankState]) -> bool:
        """Return whether any of `ranks` has worked since the previous call."""
        has_advanced = self._has_advanced
        self._has_advanced = False
        return has_advanced or any(self._is_compiling(now, rank) for rank in ranks)

    def _is_compiling(self, now: float, rank: RankState) -> bool:
        known = self._ranks.get(rank_key(rank))
        if known is None or known.step != rank.step or known.compiling_since is None:
            return False
        can_run = rank.is_attached and not rank.is_stopped and rank.process_state != "D"
        return can_run and now < known.compiling_since + LONG_WORK
