"""Between memory and the durable tier: which committed step is copied to other nodes, and when it is safe there.

One step is copied at a time: the newest that is committed in memory when the one before is through, and not before
`Policy.copies_seconds` have passed since that was begun; then also if none is committed after it. Where the copies
were light, which is where other nodes hold the same tensors and take only what is a rank's own (random numbers, the
position in the data), `LIGHT_SECONDS` do: then every step is safe that takes as long. So the cadence is what the
links carry, and nothing that was begun is dropped for something newer. While a step is copied, and until the next one
is safe, every rank keeps its own shard of it: a copy brings back one node's ranks, and the others need the same step.
Each node answers for its own ranks, and says so when the copies of their shards are verified where they lie.

What an epoch began from is copied at once: a node that is new holds no copies of the others' shards, and there is
nothing newer yet. The first step of its own takes its place.
"""

from __future__ import annotations

from baftd.checkpoint.commit.events import Committed, CoordinatorInstruction, GivenUp, Publish
from baftd.checkpoint.commit.memory import MemoryCommits
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import Ready, Record, Report, Verdict

__all__ = ["AGAIN", "LIGHT_SECONDS", "CopyCommits"]

LIGHT_SECONDS = 0.5
"""Between the beginnings of light copies: each costs a daemon some 8 ms of a core, whatever a step takes."""
AGAIN = 5.0
"""Seconds after which what the epoch began from is tried again at the earliest. A step of its own that is given up is
not: a newer one follows."""


class CopyCommits(MemoryCommits):
    """Decisions about copies on other nodes."""

    def _begin(self, now: float) -> None:
        self._copying = None
        self._not_copied: CheckpointId | None = None  # given up
        self._again = now  # when what the epoch began from may be tried again
        self._copied: dict[int, tuple[str, str]] = {}
        self._copy_begun: float | None = None
        self._heavy = False
        super()._begin(now)

    @property
    def peer(self) -> CheckpointId | None:
        """Newest checkpoint on the line that other nodes hold copies of."""
        return self.history.valid(self._last_copied)

    @property
    def _last_copied(self) -> CheckpointId | None:
        """That, or one that was abandoned since."""
        return self._safe.checkpoint if self._safe is not None else None

    def _copy_due(self, now: float) -> float | None:
        """Seconds until the newest committed step is to be copied, 0: now; None: it is not."""
        newest, epoch = self._committed, self.history.epoch
        if not self.policy.copies or newest is None or newest in self.history.quarantined:
            return None
        if not Copied(newest, epoch).is_news_to(self._safe):
            return None
        if newest.epoch != epoch:
            if self._copying is not None or not self._answers_for_its_own():
                return None
            return max(0.0, self._again - now)
        if newest == self._not_copied or (self._copying is not None and self._copying.epoch == epoch):
            return None
        least = self.policy.copies_seconds if self._heavy else min(LIGHT_SECONDS, self.policy.copies_seconds)
        return max(0.0, self._copy_begun + least - now) if self._copy_begun is not None else 0.0

    def _choose_copy(self, now: float) -> bool:
        """Whether the newest committed step is to be copied from now on; if so it is published with the next view."""
        if self._copy_due(now) != 0:
            return False
        self._copying, self._heavy = self._committed, False
        if self._copying is not None and self._copying.epoch == self.history.epoch:
            self._copy_begun = now
        self._copied.clear()
        self._changed()
        return True

    def _commit(self, checkpoint: CheckpointId, places: dict[int, tuple[str, str]]) -> list[CoordinatorInstruction]:
        found = super()._commit(checkpoint, places)
        if checkpoint.epoch != self.history.epoch:
            self._choose_copy(self._again)
        return found

    def _answers_for_its_own(self) -> bool:
        """Whether each rank has loaded its own shard of what the epoch began from, and holds it. Where ranks are
        others, no node can answer for its own."""
        return self._intact and self._committed_parts == self._loaded

    def _about(self, report: Report) -> CheckpointId:
        """Which checkpoint was copied or written: perhaps what the epoch began from, under the running token."""
        head = self.history.head
        return head.at(report.shard.step) if head is not None else report.shard.checkpoint

    def _take_copy(
        self, report: Report, records: list[Record], announce: list[CoordinatorInstruction], now: float
    ) -> tuple[Verdict, str]:
        """A node says that the copies of a rank's shard are safe."""
        checkpoint = self._about(report)
        if checkpoint != self._copying:
            if checkpoint == self._last_copied:
                return Verdict.COMMITTED, ""
            return Verdict.DEAD, "this step is not being copied any more"
        self._copied[report.shard.rank] = (report.node, report.incarnation)
        self._heavy = self._heavy or not (report.place or {}).get("light", False)
        if len(self._copied) < self._world:
            return Verdict.PENDING, ""
        self._copying = None
        records.append(self._take_copied(Copied(checkpoint, self.history.epoch)))
        announce.append(Committed(checkpoint, "peer"))
        self._choose_copy(now)
        return Verdict.COMMITTED, ""

    def copy_failed(
        self, token: Token, step: int, rank: int, reason: str, pause: float, now: float
    ) -> Ready[CoordinatorInstruction]:
        """A node finds no place for a copy: give the step up, everywhere. The next that is committed in `pause` seconds
        is tried."""
        if token != self.history.token or self._copying is None or self._copying.step != step:
            return Ready()
        self._not_copied, self._copying = self._copying, None
        self._copy_begun = now + pause if pause else None
        self._again = now + max(pause, AGAIN)
        self._changed()
        return Ready((), (GivenUp(self._not_copied, rank, reason, "peer"), Publish(self.view)))

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[CoordinatorInstruction]:
        gone = (node, incarnation)
        self._copied = {rank: place for rank, place in self._copied.items() if place != gone}
        return super()._withdraw(node, incarnation, reason)
