"""The state machine, free of I/O, for one job's requests to make a step durable. `DurableWriter` drives it.

A coordinator forgets requests when it is replaced, and cannot tell that a write has lost a shard with its node. This
machine decides when to repeat requests, when to look for lost shards, and how each wait ends. Requests end with their
attempt. The coordinator itself repeats a write that a new epoch fences.
"""

from __future__ import annotations

import enum
import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Literal, NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Finish, WantDurable
from baftd.errors import BaftError, Degraded, Fenced

RECHECK_INTERVAL = 2.0
"""Seconds between checks for lost shards."""


class Reason(enum.Enum):
    """Who waits for a write."""

    SAVE = enum.auto()
    """A trainer in `save()`. Its step may not be committed yet."""
    FINISH = enum.auto()
    """A trainer that has finished. It waits until all ranks have."""
    EXIT = enum.auto()
    """A terminating trainer. It is released if a shard is lost."""
    PERSIST = enum.auto()
    """An operation of the daemon. It fails if the coordinator drops the write or is unreachable, or a shard is lost."""
    SHUTDOWN = enum.auto()
    """The stopping daemon. It requests no step, and waits for the selected ones unless a shard is lost."""


@dataclass(eq=False)
class Request:
    """A wait for `step` or a later one to become durable."""

    reason: Reason
    token: FencingToken
    step: int = 0
    rank: int = 0
    store: str = ""
    """The coordinator that accepted it."""
    check_at: float = inf


class Outcome(NamedTuple):
    """How a wait has ended. "idle" means that nothing is being written, and "lost" that a shard is gone."""

    status: Literal["durable", "memory", "idle", "lost", "failed", "unreachable"]
    checkpoint: CheckpointId | None = None
    error: BaftError | None = None
    note: str = ""


class Answer(NamedTuple):
    """End a wait."""

    request: Request
    outcome: Outcome


class Repeat(NamedTuple):
    """Send calls to a new coordinator in order, then call `on_repeated`."""

    calls: list[WantDurable | Finish]


class Check(NamedTuple):
    """Read the coordinator's view and look for lost shards, then call `on_checked` or `on_check_failed`."""

    requests: list[Request]


class WriteFailure(NamedTuple):
    """A checkpoint that could not be written to the durable tier."""

    checkpoint: CheckpointId
    reason: str
    fenced: bool
    time: float


class DurableRequests:
    """Owns a job's open requests and write failures on this node. Call `advance` after each event."""

    def __init__(self, job: str) -> None:
        self._job = job
        self._token: FencingToken | None = None
        self._view: JobView | None = None
        self.waiting: list[Request] = []
        self._answers: list[Answer] = []
        self._wanted = 0
        """The newest step that a new coordinator must be asked for, even if nobody waits."""
        self._finished: dict[int, int] = {}
        """Local rank -> its last step."""
        self._unattended: CheckpointId | None = None
        """A write that stays urgent although its trainer no longer waits."""
        self._store = ""
        """The coordinator that all requests were sent to."""
        self._closed: Outcome | None = None
        self.is_moving = self._is_repeating = self._is_checking = False
        self.failures: deque[WriteFailure] = deque(maxlen=2)
        self._write_failure = ""
        self.flush_failure = ""
        """Why this attempt's step could not be persisted from replicas after a crash."""

    @property
    def failure(self) -> str:
        """Return why the last write failed, or "" if one has succeeded since."""
        return self.flush_failure or self._write_failure

    @property
    def is_urgent(self) -> bool:
        """Return True if writes must not be throttled."""
        return bool(self.waiting or self._unattended)

    def is_requested(self, step: int) -> bool:
        """Return True if a caller on this node has asked for `step` or a later one, or waits for any write."""
        return self.is_urgent or self._wanted >= step

    @property
    def next_check(self) -> float:
        """Return the time at which `advance` is due without an event, or infinity."""
        return inf if self._is_checking else min((request.check_at for request in self.waiting), default=inf)

    def advance(
        self, token: FencingToken | None, view: JobView | None, now: float, *, joined: bool
    ) -> list[Answer | Repeat | Check]:
        """Return the commands that are due. `joined` is True if the node has joined the coordinator of `view`."""
        if token != self._token:
            self._token, self._wanted, self._finished, self.flush_failure = token, 0, {}, ""
        self._view, previous = view, self._view
        if view and previous and view.store != previous.store and previous.token == token:
            dropped = (checkpoint.step for checkpoint in previous.persisting if checkpoint != previous.durable)
            self._wanted = max([self._wanted, *dropped])  # The new coordinator may not continue the write.
        commands: list[Answer | Repeat | Check] = []
        if token and view and view.store != self._store and joined and not (self.is_moving or self._is_repeating):
            self._store = view.store
            if calls := self._calls_to_repeat(token):
                self._is_repeating = True
                commands.append(Repeat(calls))
        if self._wanted and token and self._is_settled and self._is_durable(token, self._wanted):
            self._wanted = 0
        for request in list(self.waiting):
            if outcome := self._outcome(request):
                self.withdraw(request)
                self._answers.append(Answer(request, outcome))
            elif request.reason is Reason.PERSIST and request.store and _is_writing(previous) and not _is_writing(view):
                request.check_at = now
        if now >= self.next_check:  # One check serves all ranks.
            self._is_checking, watched = True, [request for request in self.waiting if request.check_at < inf]
            for request in watched:
                request.check_at = now + RECHECK_INTERVAL
            commands.append(Check(watched))
        answers, self._answers = self._answers, []
        return [*answers, *commands]

    def _outcome(self, request: Request) -> Outcome | None:
        if request.reason is Reason.SHUTDOWN and self._is_settled and not _is_writing(self._view):
            return Outcome("idle")
        if self._view and _wants_step(request) and self._is_durable(request.token, request.step):
            return Outcome("durable", self._view.durable)
        if request.token != self._token:
            return Outcome("failed", error=Fenced(f"job {self._job}: another run has taken over."))
        return self._closed and self._final_outcome(request, self._closed)

    def _is_durable(self, token: FencingToken, step: int) -> bool:
        view = self._view
        if view is None or view.durable is None or view.durable.epoch > token.epoch:
            return False
        return any(epoch.token == token and epoch.checkpoint_at(step) <= view.durable for epoch in view.lineage)

    def _answer(self, matches: Callable[[Request], bool], outcome: Outcome) -> None:
        for request in list(filter(matches, self.waiting)):
            self.waiting.remove(request)
            self._answers.append(Answer(request, outcome))

    # ------------------------------------------------------------------ requests

    def want(self, token: FencingToken, step: int) -> WantDurable | None:
        """Request a step, and return the call for the coordinator unless the step is durable."""
        if token == self._token:
            if self._is_durable(token, step):
                return None
            self._wanted = max(self._wanted, step)
        return WantDurable(token, step)

    def add(self, request: Request) -> WantDurable | Finish | None:
        """Open a wait, and return the call for the coordinator. Call `on_accepted` or `withdraw` next."""
        self.waiting.append(request)
        if self._closed or request.reason is Reason.SHUTDOWN:
            return None
        if request.reason is Reason.FINISH:
            return Finish(request.token, request.rank, request.step)
        return self.want(request.token, request.step)

    def on_accepted(self, request: Request, now: float) -> None:
        """Record that the coordinator has the request."""
        request.store = self._view.store if self._view else ""
        if request.reason is Reason.FINISH and request.token == self._token:
            self._finished[request.rank] = request.step
        elif request.reason is Reason.EXIT:
            request.check_at = now + RECHECK_INTERVAL
        elif request.reason in (Reason.PERSIST, Reason.SHUTDOWN):
            request.check_at = now

    def withdraw(self, request: Request) -> None:
        """End a wait without an answer. The write continues."""
        if request in self.waiting:
            self.waiting.remove(request)
            if _is_save(request) and request.store and not self._is_durable(request.token, request.step):
                self._unattended = CheckpointId(request.token.epoch, request.step)

    # ------------------------------------------------------------------ coordinator changes

    def on_move(self, last: JobView | None) -> None:
        """Begin a move to or from an interim coordinator. `last` is the previous coordinator's last view."""
        self.is_moving, self._store = True, ""
        if last is not None and self._token is not None and last.token == self._token:
            # Redis learns of the interim coordinator's writes by making a step durable that is at least as new.
            written = last.durable.step if last.durable and last.durable.epoch == self._token.epoch else 0
            self._wanted = max(self._wanted, written, *last.persist)

    def on_moved(self) -> None:
        """Record that the node has joined the coordinator that its calls now go to."""
        self.is_moving = False

    def _calls_to_repeat(self, token: FencingToken) -> list[WantDurable | Finish]:
        waiting = [request for request in self.waiting if request.token == token]
        steps = {self._wanted, *(request.step for request in waiting if _wants_step(request))} - {0}
        finished = self._finished | {one.rank: one.step for one in waiting if one.reason is Reason.FINISH}
        wants = [WantDurable(token, step) for step in sorted(steps)]
        return [*wants, *(Finish(token, rank, step) for rank, step in finished.items())]

    def on_repeated(self, *, accepted: bool) -> None:
        """Complete a `Repeat`. It is issued again unless all calls were accepted."""
        self._is_repeating = False
        if not accepted:
            self._store = ""

    @property
    def _is_settled(self) -> bool:
        """Return True if the coordinator of the current view has all requests."""
        return self._view is not None and self._view.store == self._store and not self._is_repeating

    def on_outage(self, error: BaftError) -> None:
        """End all waits, because the job has had no coordinator for too long."""
        self._answer(lambda _: True, Outcome("unreachable", error=error))

    # ------------------------------------------------------------------ lost shards

    def on_checked(self, check: Check, seen: JobView | None, *, lost: bool) -> None:
        """Complete a `Check`. `lost` is True if no node holds some shard of the write in the view `seen`."""
        self._is_checking, view = False, self._view
        if view is None or seen is None or (view.store, view.persisting) != (seen.store, seen.persisting):
            return
        if not lost and (view.persist or (view.committed is not None and not self._is_settled)):
            return
        # An operation has the time to wait until a new coordinator has received the nodes' reports again.
        moved = [one for one in check.requests if one.reason is Reason.PERSIST and one.store != view.store]
        ended = [one for one in check.requests if lost or view.committed is not None or one not in moved]
        self._answer(lambda one: one in ended, Outcome("lost" if lost else "idle"))

    def on_check_failed(self, check: Check, error: BaftError, *, may_recover: bool) -> None:
        """Complete a `Check` that the coordinator has not answered."""
        self._is_checking = False
        ended = [one for one in check.requests if one.reason is Reason.PERSIST or not may_recover]
        self._answer(lambda one: one in ended, Outcome("unreachable", error=error))

    # ------------------------------------------------------------------ results

    def on_written(self, checkpoint: CheckpointId) -> None:
        """Record that a checkpoint is durable. The view that follows ends the waits."""
        self._write_failure = self.flush_failure = ""
        self._end_urgency(checkpoint)

    def on_write_failed(self, checkpoint: CheckpointId, error: BaftError, now: float) -> bool:
        """Fail the trainers that wait for this step or an earlier one. Return True if the cause is a new one."""
        previous, self._write_failure = self._write_failure, str(error)
        if all(failure.checkpoint != checkpoint for failure in self.failures):  # however many of its shards fail
            self.failures.append(WriteFailure(checkpoint, str(error), isinstance(error, Fenced), now))
        self._answer(lambda one: _is_save(one) and one.step <= checkpoint.step, Outcome("failed", error=error))
        self._end_urgency(checkpoint)
        return re.sub(r"[0-9]+", "#", previous) != re.sub(r"[0-9]+", "#", str(error))

    def _end_urgency(self, ended: CheckpointId) -> None:
        if self._unattended and (ended.step >= self._unattended.step or ended.epoch > self._unattended.epoch):
            self._unattended = None

    def on_flush_failed(self, error: BaftError) -> bool:
        """Record that a crashed job could not be persisted from replicas. Return True if the cause is a new one."""
        previous, self.flush_failure = self.flush_failure, str(error)
        return previous != self.flush_failure

    def on_step_aborted(self, step: int, reason: str) -> None:
        """Fail the trainers that wait for a step that will never be committed."""
        error = Degraded(f"step {step} cannot be made durable: {reason}.")
        self._answer(lambda one: _is_save(one) and one.step == step, Outcome("failed", error=error))

    def on_finished(self, result: Outcome) -> None:
        """Answer the trainers after all ranks have finished. A durable result closes the job."""
        for request in [one for one in self.waiting if _is_save(one) or one.reason is Reason.FINISH]:
            self.waiting.remove(request)
            self._answers.append(Answer(request, self._final_outcome(request, result)))
        if result.status == "durable":
            self._closed = result

    def close(self) -> None:
        """End all present and future waits."""
        error = Degraded(f"job {self._job} has left this node's memory.", hint="`baftd list` shows its checkpoints.")
        self._closed = self._closed or Outcome("failed", error=error)

    def _final_outcome(self, request: Request, result: Outcome) -> Outcome:
        is_saved = result.status == "durable" and result.checkpoint and result.checkpoint.step >= request.step
        if is_saved or result.error or request.reason is Reason.FINISH:
            return result
        return Outcome("failed", error=Degraded(f"job {self._job} finished before step {request.step} was durable."))


def _is_save(request: Request) -> bool:
    return request.reason in (Reason.SAVE, Reason.EXIT)


def _wants_step(request: Request) -> bool:
    return _is_save(request) or request.reason is Reason.PERSIST


def _is_writing(view: JobView | None) -> bool:
    return view is not None and bool(view.persist)
