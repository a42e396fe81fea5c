"""The most recent step timings of each rank on this node, for `baftd trace`.

Steps are stored as received (`events` stays packed), with per-rank limits on steps and bytes. Older steps are dropped;
`TraceReply.kept` gives the range that is available.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from baftd.telemetry.spans import Spans
from baftd.wire.messages import DaemonSpan, RankStep, TraceReply, TraceRequest

__all__ = ["MAX_EVENT_BYTES", "MAX_STEPS", "TraceStore"]

MAX_STEPS = 256
"""Steps stored per rank."""
MAX_EVENT_BYTES = 32 << 20
"""Event bytes stored per job on this node, divided equally among its ranks."""
REPLY_BYTES = 64 << 20
"""Maximum event bytes in one reply. A message is limited to 96 MiB."""


class _Ring:
    """One rank's steps, oldest first."""

    __slots__ = ("nbytes", "steps")

    def __init__(self) -> None:
        self.steps: deque[RankStep] = deque()
        self.nbytes = 0

    def add(self, step: RankStep, max_bytes: int) -> None:
        self.steps.append(step)
        self.nbytes += len(step.events)
        while len(self.steps) > MAX_STEPS or (self.nbytes > max_bytes and len(self.steps) > 1):
            self.nbytes -= len(self.steps.popleft().events)


class TraceStore:
    """The recent steps of one job. Use only on the event loop."""

    def __init__(self) -> None:
        self._ranks: dict[int, _Ring] = {}

    def add(self, step: RankStep) -> None:
        """Store one step, evicting the rank's oldest steps if necessary."""
        ring = self._ranks.get(step.rank)
        if ring is None:
            ring = self._ranks[step.rank] = _Ring()
        ring.add(step, MAX_EVENT_BYTES // len(self._ranks))

    def forget(self, ranks: Iterable[int] | None = None) -> None:
        """Drop the steps of `ranks` (default: all). A new attempt may repeat step numbers."""
        for rank in list(self._ranks) if ranks is None else ranks:
            self._ranks.pop(rank, None)

    def step_range(self) -> tuple[int, int]:
        """Return the first and last stored step, or (0, 0) if there is none."""
        rings = [ring.steps for ring in self._ranks.values() if ring.steps]
        return (min(steps[0].step for steps in rings), max(steps[-1].step for steps in rings)) if rings else (0, 0)

    def steps_by_rank(self) -> dict[int, Sequence[RankStep]]:
        """Return each rank's stored steps, oldest first. The sequences change when a step is added."""
        return {rank: ring.steps for rank, ring in self._ranks.items()}

    def reply(self, message: TraceRequest, node: str, epoch: int, spans: Spans) -> TraceReply:
        """Build a reply with the newest requested steps that fit in a message, and the daemon's spans during them."""
        chosen = sorted(
            (
                step
                for ring in self._ranks.values()
                for step in ring.steps
                if message.first <= step.step <= message.last
            ),
            key=lambda step: (-step.step, step.rank),
        )
        remaining, found = REPLY_BYTES, []
        for step in chosen:
            remaining -= len(step.events) + 64
            if remaining < 0:
                break
            found.append(step)
        found.sort(key=lambda step: (step.step, step.rank))
        begin = min((step.begun for step in found), default=0)
        end = max((step.begun + step.period for step in found), default=-1)
        work = [DaemonSpan(**span._asdict()) for span in spans.within(begin, end)] if found else []
        return TraceReply(job=message.job, node=node, epoch=epoch, kept=self.step_range(), steps=found, spans=work)
