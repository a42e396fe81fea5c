"""What a training loop holds, whatever its framework: boundaries, fences, save and finish.

An adapter derives from `LoopCheckpointer` and says where the state lies (`_collect`, `_small`), when an update begins
(`_updates`, and a call of `_before_update` from its hooks) and how to load. Nothing of ours reaches the user's loop,
unless `strict`: then the next call raises it.
"""

from __future__ import annotations

import traceback
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from time import perf_counter
from types import TracebackType
from typing import Protocol, TypeVar

from baft_client.adapter.accumulation import AccumulationTracker
from baft_client.session import Session, check_pin
from baft_client.source import Counters, Outcome, OutcomeKind, Resumed, Source
from baftd.errors import BaftError, Degraded, UsageError
from baftd.telemetry import get_logger

__all__ = ["LoopCheckpointer", "Updates"]

FENCE_CHECK_STEPS = 100
"""Steps at the start of a run in which writes after a manual `fence()` are looked for."""

Self = TypeVar("Self", bound="LoopCheckpointer")


class Updates(Protocol):
    """What an adapter's hooks know of updates."""

    @property
    def updates(self) -> int:
        """Updates begun since the job began, of all attached optimizers together."""

    @property
    def hooked(self) -> bool:
        """A hook has fired since `forget()`."""

    @property
    def inside(self) -> bool:
        """An update has begun and not ended: its optimizer is at work, or it raised."""

    def forget(self) -> None:
        """A boundary: no hook has fired since."""

    def by_hand(self) -> None:
        """An update of which only `fence()` told is over."""

    def resumed(self, updates: int) -> None:
        """The state is loaded, and there were so many updates until then."""


class LoopCheckpointer(ABC):
    """Use it as a context manager: left normally it finishes the job, left by an exception every slot stays for the
    next start.

    Call `resume()` once, then `step()` at each boundary. No trouble with a snapshot reaches the training loop, unless
    `strict`: then the next call raises it.
    """

    def __init__(self, session: Session, updates: Updates, *, framework: str) -> None:
        """`framework`: whose adapter speaks in the log."""
        self._session = session
        self._hooks = updates
        session.updates = lambda: updates.updates
        self._step: int | None = None
        self._since_resume = 0
        self._begun = False
        self._updates_at_boundary = 0
        self._moved = False
        """There was an update between the last two boundaries."""
        self._accumulation = AccumulationTracker()
        self._marks: object = None
        """Of the tensors at the last boundary: where it took no snapshot, it may be taken after all while these are the
        same."""
        self._fenced_by_hand = False
        self._versions_at_fence: list[tuple[int, ...]] | None = None
        self._pending: BaftError | None = None
        self._said: set[str] = set()
        self._log = get_logger(framework).bind(job=session.job, rank=session.rank)
        self._closed = False
        self._fenced = False
        self._not_carried: tuple[str, ...] = ()

    # ------------------------------------------------------------ what an adapter says

    @abstractmethod
    def _collect(self) -> Sequence[Source]:
        """All tensors, where they lie now."""

    @abstractmethod
    def _identities(self) -> Iterable[tuple[int, ...]]:
        """Identities of all stable sources, read again, in order."""

    @abstractmethod
    def _marks_now(self) -> object:
        """Something that is another one when the state has changed, as far as that can be told cheaply."""

    @abstractmethod
    def _small(self) -> dict[str, object]:
        """Everything else, as a typed tree."""

    @abstractmethod
    def _load(self, resumed: Resumed) -> None:
        """Bring the state back that `resumed` has."""

    @abstractmethod
    def _detach(self) -> None:
        """Take hooks and all else away that was put into the user's objects."""

    def _small_in_between(self) -> dict[str, object]:
        """`_small` where the cadence takes no snapshot."""
        return self._small()

    def _unready(self) -> str:
        """Why the state is not that of a boundary, beside what hooks know; empty if it is."""
        return ""

    def _passing(self) -> None:  # noqa: B027  most adapters have nothing to do there
        """A boundary has been reached."""

    def _end_copy(self) -> Outcome:
        """Complete the snapshot under way, and say that the windows of this step are over."""
        return self._session.fence(self._hooks.updates)

    # ------------------------------------------------------------ what a loop calls

    def resume(
        self, *, fresh: bool = False, takeover: bool = False, reshard: bool = False, timeout: float | None = None
    ) -> int:
        """Meet all ranks, load the newest checkpoint that every rank can have, and return the first step to run.

        0: the job begins. `fresh`: begin at 0 whatever is known. `takeover`: do not wait for a predecessor that still
        runs. `reshard`: the saved ranks may have been others, or laid out in another way: tensors are cut anew for this
        layout, and `not_carried` names what belonged to the saved ranks alone. Where nothing has changed it does
        nothing, so it may always be given. Give it on all ranks.

        Raises NothingRestorable, Unreachable, TryAgain, RankError, ModelMismatch, VerificationFailed.
        """
        if self._step is not None:
            raise UsageError("resume() was called twice.")
        resumed = self._session.resume(fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout)
        if resumed.image is not None or resumed.shards is not None:
            try:
                self._load(resumed)
            except Exception as problem:
                with suppress(BaftError):  # it says of all ranks what this one knows better
                    self._session.restored(ok=False, reason=str(problem) or type(problem).__name__)
                raise
        self._session.restored(ok=True)
        self._step = resumed.step
        self._hooks.resumed(resumed.updates)
        self._updates_at_boundary = self._hooks.updates
        return resumed.step

    def step(self) -> None:
        """The boundary: the state of step k is complete, and no part of step k + 1 has begun."""
        self._raise_pending()
        if self._step is None:
            raise UsageError("step() was called before resume().", hint="Call ckpt.resume() once, before the loop.")
        self._pass(self._step + 1)
        self._raise_pending()

    def _pass(self, step: int) -> None:
        """The boundary of `step`. What goes wrong is kept for `_raise_pending`."""
        self._step = step
        self._since_resume += 1
        try:
            self._boundary()
        except BaftError as problem:
            self._trouble(problem)
        self._marks = self._marks_now()

    def fence(self) -> None:
        """Say that the next statement may change parameters or optimizer state. Attached optimizers say so
        themselves; an update by other means (a captured graph, an optimizer without hooks) needs this call.

        The change must still come before `step()` in the loop body. A change after `step()`, such as a late EMA update,
        is not in that step's checkpoint, and a resumed run does not repeat it."""
        self._versions_at_fence = None
        self._before_update()
        if 0 < self._since_resume <= FENCE_CHECK_STEPS and not self._hooks.hooked:
            self._versions_at_fence = list(self._identities())
        self._fenced_by_hand = True
        self._raise_pending()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """For code that swaps weights and puts them back (evaluation with averaged ones): the snapshot under way is
        completed first, and none begins within."""
        self._before_update()
        same = self._marks_now() == self._marks
        with self._session.paused():
            yield
        if same:  # what was swapped has been put back
            self._marks = self._marks_now()
        self._raise_pending()

    def save(self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None) -> str:
        """Make the state of the last boundary durable now; returns its directory. Call it on all ranks, right after
        `step()`. `durable=False` waits for the commit in memory only, and returns "". `pin` is a label, such as "best",
        that moves to this checkpoint and exempts it from retention. With `pin`, `extra` and the RNG state are saved as
        they are at this call, so that the checkpoint includes the metric that earned it the label.

        Raises UsageError without a durable tier, Degraded where the step was skipped, Unreachable without a daemon.
        """
        check_pin(pin, durable=durable)
        if pin is not None and self._session.taken(self.steps):
            self._session.update_small(self._small_in_between())
        self._force(timeout)
        return self._session.save(durable=durable, timeout=timeout, pin=pin).path

    def finish(self, timeout: float | None = None) -> None:
        """The job is done: make its last step durable, where there is a durable tier, and then free the slots."""
        if self._step is not None:
            self._force(timeout)
            self._session.finish(timeout)
            if not self._since_resume and self._hooks.updates != self._updates_at_boundary:
                hint = "Call ckpt.step() at the end of every training step."
                self._trouble(Degraded("the optimizer ran, but no checkpoint was taken.", hint=hint))
                self._raise_pending()

    def close(self) -> None:
        """Take hooks away and leave the daemon; slots stay. Safe to call again."""
        if self._closed:
            return
        self._closed = True
        self._detach()
        self._session.close()

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self.finish()
            else:
                self._session.leave(f"{kind.__name__}: {value}"[:1000])
        finally:
            self.close()

    # ------------------------------------------------------------ what a loop may ask

    @property
    def job(self) -> str:
        """Name of the job."""
        return self._session.job

    @property
    def rank(self) -> int:
        """Of this process."""
        return self._session.rank

    @property
    def world(self) -> int:
        """Number of ranks."""
        return self._session.world

    @property
    def incarnation(self) -> str:
        """128 bits, in hexadecimal, that tell this start of the job from every other."""
        return self._session.incarnation

    @property
    def steps(self) -> int:
        """Boundaries passed since the job began; 0 before `resume()`."""
        return self._step or 0

    @property
    def updates(self) -> int:
        """Updates begun since the job began, of all attached optimizers together."""
        return self._hooks.updates

    @property
    def not_carried(self) -> tuple[str, ...]:
        """After a `resume(reshard=True)` into another layout: small state that differed among the ranks that saved it,
        so that no rank of the new layout could have it, and that begins anew ("rng", "extra.<name>" ...). Empty
        otherwise."""
        return self._not_carried

    @property
    def counters(self) -> Counters:
        """What has been copied, sealed, skipped and torn."""
        return self._session.counters

    # ------------------------------------------------------------ boundary and fence

    def _boundary(self, *, force: bool = False) -> None:
        assert self._step is not None
        session, hooks = self._session, self._hooks
        if not force:  # a fence would say that the state changes, and a step that is still open is dead with that
            self._fence_quietly()
        began = perf_counter()
        if self._fenced_by_hand and not hooks.hooked:
            hooks.by_hand()
        interrupted = hooks.inside
        if not force:
            self._moved = hooks.updates != self._updates_at_boundary
            self._accumulation.record_step(updated=self._moved)
        self._updates_at_boundary = hooks.updates
        self._fenced_by_hand = self._begun = self._fenced = False
        self._versions_at_fence = None
        hooks.forget()
        self._passing()
        due = force or session.due(self._step)
        if not due and not session.undeclared:
            session.pass_by(self._step)
            return
        reason = "an optimizer's update began and did not end" if interrupted else self._unready()
        if reason and not due:
            session.pass_by(self._step)
            return
        if reason:
            expected = not interrupted and self._accumulation.explains_skip(self._identities, began)
            if not (expected or hooks.updates):
                reason += ". Check that the optimizer passed to attach() is the one that the loop steps"
            self._skip(reason, force=force, expected=expected)
            return
        if due:
            self._accumulation.record_snapshot()
        try:
            sources = self._collect()
            small = self._small() if due else self._small_in_between()
        except BaftError as problem:
            self._skip(str(problem), problem, force=force)
            return
        except Exception as problem:  # noqa: BLE001  raised by a state_dict() of the user's
            where = traceback.extract_tb(problem.__traceback__)[-1]
            what = f"reading the state failed at {where.filename}:{where.lineno}: {type(problem).__name__}: {problem}"
            self._skip(what, UsageError(what), force=force)
            return
        outcome = session.boundary(
            self._step, hooks.updates, sources, small,
            recheck=self._identities, force=force, gathered=perf_counter() - began,
        )  # fmt: skip
        self._begun = outcome.kind is OutcomeKind.BEGAN

    def _before_update(self) -> None:
        """An update is about to begin. Called from hooks in the user's loop: raises nothing."""
        self._fence_quietly()
        before, self._versions_at_fence = self._versions_at_fence, None
        if before is not None and before != list(self._identities()):
            self._say_once(
                "write_after_fence",
                "weights changed between ckpt.fence() and the optimizer update. If that code follows ckpt.step() in "
                "the loop body (an EMA update, for example), a resumed run omits it once: move it before ckpt.step()",
            )

    def _fence_quietly(self) -> None:
        """Complete the snapshot under way, and say that the windows of this step are over. Raises nothing."""
        if self._fenced and not self._begun:
            return
        self._begun, self._fenced = False, True
        try:
            outcome = self._end_copy()
        except BaftError as problem:  # strict: of an earlier call, so this one has fenced nothing yet
            self._trouble(problem)
            with suppress(BaftError):
                self._end_copy()
            return
        late = outcome.code == "late"  # nothing changed: the copy took too long
        if outcome.kind is OutcomeKind.TORN and not late and not self._hooks.hooked:
            self._say_once(
                "no_hook",
                f"{outcome.name or 'the state'} changed after ckpt.step(), outside an attached optimizer. Move an EMA "
                "update or any other change that completes a step before ckpt.step(). If the change already comes "
                "before ckpt.step() in the loop body, call ckpt.fence() before it",
            )

    def _force(self, timeout: float | None) -> None:
        """Make sure that the state of the last boundary is sealed, whatever the cadence, while it is still there."""
        session, step = self._session, self.steps
        session.require_snapshot()
        if self._since_resume and not session.taken(step) and not session.gone(step):
            session.reach(timeout)
            if self._has_changed():
                self._skip("the state has changed since its boundary", force=True)
            else:
                self._boundary(force=True)
        self._fence_quietly()
        self._raise_pending()

    def _has_changed(self) -> bool:
        """Whether parameters, optimizer state or buffers may be others than at the last boundary."""
        hooks = self._hooks
        updated = hooks.inside or hooks.updates != self._updates_at_boundary or self._fenced_by_hand
        return updated or self._marks_now() != self._marks

    # ------------------------------------------------------------ trouble

    def _skip(
        self, reason: str, problem: BaftError | None = None, *, force: bool = False, expected: bool = False
    ) -> None:
        assert self._step is not None
        self._session.skip(self._step, reason, force=force, expected=expected)
        self._say_once("skipped", reason)
        if problem is not None and self._session.strict:
            self._pending = problem

    def _trouble(self, problem: BaftError) -> None:
        self._say_once(problem.code, str(problem))
        if self._session.strict:
            self._pending = problem

    def _say_once(self, event: str, reason: str) -> None:
        """One warning for each kind of reason: numbers in it do not make it another one."""
        kind = "".join(c for c in f"{event} {reason}" if not c.isdigit())
        if kind not in self._said:
            self._said.add(kind)
            self._log.warning(event, step=self._step, reason=reason)

    def _raise_pending(self) -> None:
        problem, self._pending = self._pending, None
        if problem is not None:
            raise problem
