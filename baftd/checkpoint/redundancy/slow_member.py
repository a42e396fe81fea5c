"""Decide whether this node is the one whose link slows down its parity group. This module does no I/O.

Every member fetches from every other in turn, so one slow link soon holds up all of them. That node is then an end of
every slow transfer. All members watch the same transfers, and only the one that finds itself to blame leaves the group.

In a group of two, or if only the path between two nodes is slow, both ends are equally suspect. They then leave one
after the other, so that the second can still complete a round with other nodes. One that was left out before is first.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from baftd.checkpoint.redundancy.transfer_pace import Transfer, TransferPace

NEW_SUSPECT_WINDOWS = 2
"""The windows for which an equally suspect node that has taken part until now lets one that was left out go first."""


class EncoderProgress(NamedTuple):
    """The bytes that a member has received, and the node from which it is fetching, or "" if there is none."""

    received: int
    source: str


class SlowMemberSearch:
    """Follows the encoders of one group through one step, in which each receives about `nbytes`."""

    def __init__(self, node: str, group: Iterable[str], step: int, nbytes: int, now: float, *, is_retry: bool) -> None:
        self._node = node
        self._step = step
        self._is_retry = is_retry
        self._paces = {member: TransferPace(nbytes, now) for member in group}
        self._slow_paces: list[TransferPace] = []
        self._windows_as_suspect = 0

    @property
    def rate(self) -> float:
        """The bytes per second of the slowest transfer, once `is_suspect` has returned True."""
        return min(pace.rate for pace in self._slow_paces)

    def is_suspect(self, progress: Mapping[str, EncoderProgress], now: float) -> bool:
        """Record every member's progress at the end of a window. Return True if it is this node's turn to leave."""
        slow = [member for member, pace in self._paces.items() if pace.is_suspect(progress[member].received, now)]
        receivers = [member for member in slow if progress[member].source]
        self._slow_paces = [self._paces[member] for member in receivers]
        ends = Counter([*receivers, *(progress[member].source for member in receivers)])
        most = max(ends.values(), default=0)
        suspects = sorted((node for node, count in ends.items() if count == most), key=self._turn)
        if self._node not in suspects:
            self._windows_as_suspect = 0
            return False
        self._windows_as_suspect += 1
        if len(suspects) == 1:
            return True
        windows_to_wait = suspects.index(self._node) + (0 if self._is_retry else NEW_SUSPECT_WINDOWS)
        return self._windows_as_suspect > windows_to_wait

    def is_outpaced(self, others: Iterable[Transfer]) -> bool:
        """Return True if one of `others` was far faster than a slow transfer of the last window."""
        transfers = list(others)
        return any(pace.is_outpaced(transfers) for pace in self._slow_paces)

    def _turn(self, node: str) -> bytes:
        """Return an order that all members share. It changes with the step, so a wrong guess does not last."""
        return hashlib.sha256(f"{self._step} {node}".encode()).digest()
