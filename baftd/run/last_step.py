"""Decide whether a job has kept its trainers' work, for the exit status of `baftd run`. This module has no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from baftd.supervision.rank_state import Phase, RankResult, RankState


class ExpectedStep:
    """What the local ranks of one job have trained in the last attempt.

    Attributes:
        is_known: Whether any of them has resumed. `baftd run` cannot watch every command.
        step: Their last step, or 0 if they have trained none.
        reason: Why they think that it may be missing.
        fenced: Why they were fenced, unless a later session of the same command has done that.
        divergence: The last report that they have received of a state that is not finite.
        is_canceled: Whether an operator has canceled the job.
        is_superseded: Whether the command has gone on to another job. A divergence then does not fail the run.
        is_required: Whether the run fails without the step. It does not if the durable tier is off.
    """

    def __init__(
        self,
        ranks: Iterable[RankState] = (),
        *,
        is_canceled: bool = False,
        is_superseded: bool = False,
        is_required: bool = True,
    ) -> None:
        self.is_required = is_required
        self.is_canceled = is_canceled
        self.is_superseded = is_superseded
        resumed = [(rank, rank.epoch, _result_of(rank)) for rank in ranks if rank.epoch is not None]
        # A launcher may have restarted them, and a script may open its job again only to read it.
        newest = max((epoch for _, epoch, result in resumed if result.required), default=None)
        results = [result for _, epoch, result in resumed if epoch == newest]
        # Ranks that a signal or an error has interrupted may be a step apart.
        have_finished = all(rank.phase is Phase.FINISHED for rank, epoch, _ in resumed if epoch == newest)
        steps = [result.step for result in results] or [0]
        self.is_known, self.step = bool(resumed), max(steps) if have_finished else min(steps)
        self._required = max((one.required for one in results if have_finished or one.step == self.step), default=0)
        if is_canceled and any(len(results) < rank.world for rank, _, _ in resumed):  # so may those of other nodes
            self._required = min(self._required, max(1, self.step - 1))
        self._final_step = max((result.final_step for result in results), default=0)
        is_reopened = newest is not None and any(epoch > newest for _, epoch, _ in resumed)
        self.fenced = "" if is_reopened else _first(result.fenced for result in results)
        self.reason = _first(result.reason for result in sorted(results, key=lambda one: -one.required))
        self.divergence = _first(result.divergence for result in results)

    def is_met_by(self, saved: int) -> bool:
        """Return whether the work is kept if the job has a checkpoint of step `saved`. 0 stands for none."""
        return self._final_step >= self._required or (saved >= self._required and not self.fenced)


def _result_of(rank: RankState) -> RankResult:
    is_required = rank.step > rank.resumed_step and not rank.chooses_saves
    return rank.result or RankResult(rank.step, rank.step if is_required else 0)


def _first(texts: Iterable[str]) -> str:
    return next(filter(None, texts), "")
