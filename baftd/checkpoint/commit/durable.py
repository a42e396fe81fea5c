"""The upper half of a job's coordinator: what becomes durable, and how a job ends.

A durable write is decided on the newest step committed in memory, when every rank still holds it, and published in
the same view that lets ranks free what is older: the step cannot slip away in between. One is under way at a time;
it is never superseded, only given up where a part of it cannot be written.
"""

from __future__ import annotations

from collections.abc import Iterator

from baftd.checkpoint.commit.events import (
    Committed,
    CoordinatorInstruction,
    Finished,
    GivenUp,
    Part,
    Publish,
    Retain,
    WriteManifest,
    plan_digest,
)
from baftd.checkpoint.commit.memory import DurableWrite
from baftd.checkpoint.commit.peer import CopyCommits
from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.model.metadata import (
    Answer,
    Ready,
    Record,
    Report,
    RestoredRank,
    Said,
    Skipped,
    Verdict,
    checkpoint_record,
)
from baftd.errors import Fenced, UsageError

__all__ = ["DurableCommits"]


class DurableCommits(CopyCommits):
    """Reports of all tiers, and decisions about the durable one."""

    def _begin(self, now: float) -> None:
        super()._begin(now)
        head = self.history.head
        self._wanted: int | None = None
        self._decided_step = head.parent.step if head and head.parent else 0
        self._finishing: dict[int, int] = {}
        self._gave_up = False

    def hear(self, said: Said, now: float) -> Ready[CoordinatorInstruction]:
        """A node says something of a rank. Answered with an `Answer`; whatever follows comes with it."""
        if isinstance(said, Report):
            return self.report(said, now)
        return self.skip(said, now) if isinstance(said, Skipped) else self.restored(said, now)

    def report(self, report: Report, now: float) -> Ready[CoordinatorInstruction]:
        """A shard is verified at a tier. Answered with an `Answer`; whatever follows comes with it."""
        shard = report.shard
        refusal = self._admit(report, shard.token, shard.rank, shard.world)
        if refusal is not None:
            return self._answer(report, refusal[0], refusal[1])
        records = list(self.history.see_step(shard.step))
        announce: list[CoordinatorInstruction] = self._hear(shard.rank, report.passed, report.held, "it was not kept")
        records += self._go_on(announce)
        more = False
        if report.tier == "memory":
            verdict, detail = self._take_memory(report, records, announce)
            more = self._choose_copy(now)
            more = self._decide(now) or more
        elif report.tier == "peer":
            verdict, detail = self._take_copy(report, records, announce, now)
        else:
            verdict, detail = self._take_durable(report, announce)
        settled = any(not isinstance(news, Publish) for news in announce)
        end = self._conclude(now) if settled else Ready[CoordinatorInstruction]()
        answer = self._answer(report, verdict, detail)
        news = self._news(announce or more)
        return Ready((*records, *end.records), (*announce, *answer.announce, *end.announce, *news))

    def skip(self, skipped: Skipped, now: float) -> Ready[CoordinatorInstruction]:
        """The rank has no snapshot of the step: it is dead for the whole job, at once."""
        done = super().skip(skipped, now)
        end = self._conclude(now)
        return Ready((*done.records, *end.records), (*done.announce, *end.announce))

    def restored(self, restored: RestoredRank, now: float) -> Ready[CoordinatorInstruction]:
        """See `MemoryCommits.restored`. All ranks may have finished before what they began from was whole."""
        done = super().restored(restored, now)
        whole = any(isinstance(news, Committed) for news in done.announce)
        end = self._conclude(now) if whole else Ready[CoordinatorInstruction]()
        return Ready((*done.records, *end.records), (*done.announce, *end.announce))

    def _answer(self, report: Report, verdict: Verdict, detail: str) -> Ready[CoordinatorInstruction]:
        shard = report.shard
        return Ready(
            (),
            (
                Answer(
                    report.node,
                    report.incarnation,
                    shard.rank,
                    shard.token,
                    shard.step,
                    report.tier,
                    verdict,
                    self.view,
                    detail,
                ),
            ),
        )

    # ------------------------------------------------------------ durable tier

    def _candidate(self) -> CheckpointId | None:
        """The step that would be made durable now."""
        committed = self._committed
        if not self.policy.durable or self._pending is not None or committed is None or committed == self._durable:
            return None
        return committed if committed.epoch == self.history.epoch or self._answers_for_its_own() else None

    def _decide(self, now: float) -> bool:
        """Whether the newest committed step is to become durable; if so it is published with the next view."""
        committed = self._candidate()
        if committed is None:
            return False
        wanted = self._wanted is not None and committed.step >= self._wanted
        if not (wanted or self._due(committed.step, now)):
            return False
        self._pending = DurableWrite(committed)
        self._decided_step, self._decided_before, self._decided_at = committed.step, self._decided_at, now
        if wanted:
            self._wanted = None
        self._changed()
        return True

    def _due(self, step: int, now: float) -> bool:
        steps, seconds = self.policy.durable_steps, self.policy.durable_seconds
        if steps is not None and step // steps > self._decided_step // steps:
            return True
        return seconds is not None and now - self._decided_at >= seconds

    def tick(self, now: float) -> Ready[CoordinatorInstruction]:
        """Decide what has become due by time; repeat what has not been answered."""
        announce: list[CoordinatorInstruction] = []
        decided, copied = self._decide(now), self._choose_copy(now)
        if decided or copied:
            announce.append(Publish(self.view))
        if self._pending is not None and self._pending.complete:
            announce += self._manifest(self._pending)
        return Ready((), tuple(announce))

    def next_tick(self, now: float) -> float | None:
        """Seconds until `tick` may have something to do; None: not before the next report."""
        waits = [wait for wait in (self._copy_due(now), self._next_durable(now)) if wait is not None]
        return min(waits, default=None)

    def _next_durable(self, now: float) -> float | None:
        seconds = self.policy.durable_seconds
        if not self.policy.durable or seconds is None or self._pending is not None:
            return None
        left = self._decided_at + seconds - now
        # Overdue, and nothing to write: a step that is committed meanwhile is seen soon enough.
        return max(0.0, left) if left > 0 or self._candidate() is not None else seconds / 10

    def want_durable(self, token: Token, step: int, now: float) -> Ready[CoordinatorInstruction]:
        """Make the newest step committed in memory, at least `step`, durable as soon as possible.

        Raises `Fenced` for an old token, `UsageError` when no durable tier is on.
        """
        if not self.policy.durable:
            raise UsageError("no durable tier is on.", hint="Set durable_dir in baftd.toml.")
        self._check(token)
        head = self.history.head
        if self._durable is not None and head is not None and self._durable >= head.at(step):
            return Ready()
        if self._pending is None or self._pending.checkpoint.step < step:
            self._wanted = step if self._wanted is None else max(step, self._wanted)
        return Ready((), (Publish(self.view),)) if self._decide(now) else Ready()

    def _take_durable(self, report: Report, announce: list[CoordinatorInstruction]) -> tuple[Verdict, str]:
        checkpoint = self._about(report)
        if checkpoint == self._durable:
            return Verdict.COMMITTED, ""
        pending = self._pending
        if pending is None or pending.checkpoint != checkpoint:
            return Verdict.DEAD, "this step is not being made durable any more"
        pending.parts[report.shard.rank] = Part(report.shard, report.node, report.incarnation, report.place)
        if len(pending.parts) == self._world and not pending.complete:
            pending.complete = True
            announce += self._manifest(pending)
        return Verdict.PENDING, ""

    def _manifest(self, pending: DurableWrite) -> Iterator[WriteManifest]:
        """For the first node that has written a part and still takes part; none does: it waits for one."""
        head, origin = self.history.head, self.history.find(pending.checkpoint.epoch)
        assert head is not None
        assert origin is not None
        parts = tuple(pending.parts[rank] for rank in sorted(pending.parts))
        node = next((part.node for part in parts if part.node in self._nodes), None)
        if node is not None:
            yield WriteManifest(
                node=node,
                checkpoint=pending.checkpoint,
                token=head.token,
                origin=origin,
                updates=parts[0].shard.updates,
                plan_digest=plan_digest([part.shard.tree_digest for part in parts]),
                parts=parts,
            )

    def manifest_written(self, checkpoint: CheckpointId, now: float) -> Ready[CoordinatorInstruction]:
        """The manifest is on disk: the checkpoint is durable. Saying it twice is harmless."""
        pending = self._pending
        if pending is None or pending.checkpoint != checkpoint or not pending.complete:
            return Ready()
        self._durable, self._pending = checkpoint, None
        self._changed()
        records: list[Record] = [{"k": "durable", "checkpoint": checkpoint_record(checkpoint)}]
        announce: list[CoordinatorInstruction] = [Committed(checkpoint, "durable")]
        self._decide(now)
        more = self._conclude(now)
        announce.append(Retain(self.durable_pins()))
        return Ready((*records, *more.records), (*announce, *more.announce, Publish(self.view)))

    def durable_failed(
        self, token: Token, step: int, rank: int, reason: str, now: float
    ) -> Ready[CoordinatorInstruction]:
        """A part cannot be written: give the step up, everywhere. The next one that is due is taken."""
        if token != self.history.token or self._pending is None or self._pending.checkpoint.step != step:
            return Ready()
        given_up = GivenUp(self._pending.checkpoint, rank, reason)
        self._gave_up = bool(self._finishing) and self._pending.checkpoint == self._committed
        self._pending = None
        self._changed()
        if not self._finishing:  # somebody may wait for a newer one, and commit nothing until it is durable
            self._decide(now)
        more = self._conclude(now)
        return Ready(more.records, (given_up, *more.announce, Publish(self.view)))

    def durable_pins(self) -> tuple[CheckpointId, ...]:
        """Checkpoints that retention must not delete: the one the head began from, until it has its own."""
        pins = {self.view.restored, self._durable, self._pending.checkpoint if self._pending else None}
        return tuple(sorted(pin for pin in pins if pin is not None))

    # ------------------------------------------------------------ the end of a job

    def finish(self, token: Token, rank: int, step: int, now: float) -> Ready[CoordinatorInstruction]:
        """The rank is done. When all are, the newest committed step becomes durable, then slots are free to go.

        Steps that may still be committed are waited for. `Finished` follows, at once or later; saying it again is
        answered again. Raises `Fenced` for an old token.
        """
        self._check(token)
        self._finishing[rank] = step
        return self._conclude(now)

    def _conclude(self, now: float) -> Ready[CoordinatorInstruction]:
        """End the job if all ranks have finished and nothing is under way any more."""
        if not self._finishing or len(self._finishing) < self._world or self._pending is not None:
            return Ready()
        if any(state.dead is None for state in self._steps.values()):
            return Ready()  # some rank holds a step that the others may yet complete
        committed = self._committed
        if committed is not None and committed == self._durable:
            return self._finished()
        if committed is None or committed.epoch != self.history.epoch or not self.policy.durable or self._gave_up:
            return Ready((), (Finished(committed or self.view.restored, "memory"),))
        self._wanted = committed.step
        return Ready((), (Publish(self.view),)) if self._decide(now) else Ready()

    def _finished(self) -> Ready[CoordinatorInstruction]:
        if self._finished_epoch == self.history.epoch:
            return Ready((), (Finished(self._durable, "durable"),))
        self._finished_epoch = self.history.epoch
        self._changed()
        record: Record = {"k": "finished", "epoch": self._finished_epoch}
        return Ready((record,), (Finished(self._durable, "durable"), Publish(self.view)))

    def _check(self, token: Token) -> None:
        if token != self.history.token:
            raise Fenced(
                f"epoch {token.epoch} of job {self.job} may write nothing: epoch {self.history.epoch} is open."
            )
