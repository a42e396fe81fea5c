"""Tell the failures that have ended an attempt from those that only followed. This module has no I/O."""

from __future__ import annotations

import signal
from collections.abc import Collection, Mapping
from typing import NamedTuple

from baftd.supervision.model.incident import Evidence, Failure
from baftd.supervision.rank_errors import Weight, signature, weigh

TOGETHER = 0.5
"""Seconds within which failures that left no error cannot be put in order."""
RELAY_DELAY = 0.1
"""Seconds by which the time of a printed abort may be late."""


class NodeFailure(NamedTuple):
    """A failure and where it happened. `rank` is None for the command."""

    node: str
    rank: int | None
    failure: Failure

    @property
    def is_of_rank(self) -> bool:
        """Whether a rank has failed, as opposed to the command."""
        return self.rank is not None

    @property
    def has_error(self) -> bool:
        """Whether the process has left an error message."""
        return bool(self.failure.source)

    @property
    def may_be_abort(self) -> bool:
        """Whether a rank has aborted, or has died of a signal that was not seen."""
        is_unexplained = not (self.has_error or self.failure.signal)
        return self.is_of_rank and (is_unexplained or self.failure.signal == signal.SIGABRT)

    @property
    def may_be_timeout(self) -> bool:
        """Whether a rank has raised an unknown error at the place where it had been waiting."""
        failure = self.failure
        is_unknown = failure.source == "own" and weigh(failure.summary) is Weight.UNKNOWN
        return self.is_of_rank and is_unknown and failure.has_waited

    @property
    def symptom(self) -> str:
        """The failure's signature. That of a death leaves out the signal, which is not always seen."""
        if self.is_of_rank and not self.has_error:
            return "died"
        return signature(self.failure.summary)


def failures_in_order(evidence: Mapping[str, Evidence]) -> list[NodeFailure]:
    """Return all failures, oldest first."""
    failures = [NodeFailure(node, None, report.failure) for node, report in evidence.items() if report.failure]
    for node, report in evidence.items():
        failures += [NodeFailure(node, rank.rank, rank.failure) for rank in report.ranks if rank.failure]
    return sorted(failures, key=lambda failed: failed.failure.at)


def find_causes(failures: list[NodeFailure], stalled: Collection[int]) -> list[NodeFailure]:
    """Return those of `failures_in_order` that are not the result of another rank's failure or stall."""
    candidates = [failed for failed in failures if not _has_followed(failed, stalled)]
    candidates = _weigh_errors_against_aborts(candidates, failures)
    if not candidates:
        return []

    clear = [failed for failed in candidates if not _is_ambiguous(failed)]
    if not clear:
        is_explained = any(_may_explain(failed.failure, candidates[0].failure) for failed in failures)
        return [] if is_explained else candidates

    # A death whose signal was not seen may be an abort. Its time is when the rank was last seen alive.
    first_at = clear[0].failure.at
    identified = [failed for failed in clear if failed.has_error or failed.failure.signal]
    if not identified:
        return [failed for failed in candidates if failed.is_of_rank and abs(failed.failure.at - first_at) <= TOGETHER]
    has_earlier_death = first_at < identified[0].failure.at - TOGETHER
    return clear if has_earlier_death else identified


def _has_followed(failed: NodeFailure, stalled: Collection[int]) -> bool:
    failure = failed.failure
    if failure.source == "own":  # it may be a timeout whose text is not known
        has_other_rank_stalled = bool(stalled) and failed.rank not in stalled
        return failure.has_waited and (has_other_rank_stalled or weigh(failure.summary) is Weight.NONE)
    if failed.has_error or failure.signal == signal.SIGTERM:  # a hardware error is an incident of its own
        return True
    may_be_watchdog = failure.signal in (0, signal.SIGABRT)
    return failure.has_waited and may_be_watchdog


def _weigh_errors_against_aborts(candidates: list[NodeFailure], failures: list[NodeFailure]) -> list[NodeFailure]:
    """Leave out the errors that may only have followed the first abort, and the aborts too if their order is open."""
    abort = next((failed for failed in candidates if failed.may_be_abort), None)
    if abort is None or any(_may_explain(failed.failure, abort.failure) for failed in failures):
        return candidates

    # The abort has happened between these times.
    earliest = abort.failure.at - (RELAY_DELAY if abort.failure.is_timed else 0.0)
    latest = abort.failure.at + (0.0 if abort.failure.is_timed else TOGETHER)

    kept = []
    is_order_open = False
    for failed in candidates:
        is_exception = failed.has_error and not failed.may_be_abort
        if not is_exception or failed.node == abort.node or failed.failure.at < earliest:
            kept.append(failed)
            continue
        weight = weigh(failed.failure.summary)
        has_followed = failed.failure.at > latest
        if weight is Weight.DEVICE or (weight is Weight.SCRIPT and not has_followed):
            kept.append(failed)
        elif not has_followed:
            is_order_open = True
    if is_order_open:
        return [failed for failed in kept if failed.has_error or not failed.may_be_abort]
    return kept


def _is_ambiguous(failed: NodeFailure) -> bool:
    """NCCL and JAX abort when a peer is gone, and a command that has not attached cannot tell why it has failed."""
    if failed.has_error:
        return False
    return failed.failure.signal == signal.SIGABRT or not failed.is_of_rank


def _may_explain(other: Failure, ambiguous: Failure) -> bool:
    is_earlier_timeout = other.has_waited and other.at < ambiguous.at
    return other.signal == signal.SIGTERM or is_earlier_timeout
