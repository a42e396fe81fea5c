"""Follow a script from one call of `ckpt.batches()` to the next: its work between epochs, and epochs that end early."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from baft_client.adapter.epoch_loop import EpochLoopChecks
from baft_client.adapter.epoch_work import Call, EpochWork, describe_undone
from baft_client.policy import Finding
from baft_torch._data.batches import BatchCursor
from baft_torch._loop.epoch_state import EpochState
from baft_torch._loop.set_up import SetUp
from baft_torch._state.rng import capture_cpu
from baftd.errors import UsageError

__all__ = ["EpochCalls"]


class EpochCalls:
    """The calls of one checkpointer.

    A loop that requests one epoch at a time ends an epoch with `break`, as it would without baftd. That shows only at
    its next call, because a step limit leaves the loop in the same way. A checkpoint of the step at the `break` would
    be ambiguous, so that step gets no scheduled snapshot, and a resumed run reaches the `break` again. In the next
    epoch, a `break` at the same batch is known to end it.
    """

    def __init__(
        self,
        cursor: BatchCursor,
        state: EpochState,
        *,
        count_steps: Callable[[], int],
        has_stepped: Callable[[], bool],
        has_snapshot: Callable[[], bool],
        report: Callable[[Finding], None],
        warn: Callable[[str, str], None],
    ) -> None:
        """Initialize the calls.

        Args:
            cursor: The position of `batches()`.
            state: What the work between epochs may change.
            count_steps: Returns `ckpt.steps`.
            has_stepped: Returns whether this launch has passed a step boundary.
            has_snapshot: Returns whether the latest step has a snapshot.
            report: Judges a finding about that snapshot.
            warn: Logs a warning, given its name and text.
        """
        self.work = EpochWork(state.parts, state.options)
        self.checks = EpochLoopChecks(
            warn,
            count_steps,
            self._read_end_state,
            start_hint="Write the loop as `for epoch in range(ckpt.epoch, epochs)`",
            limit_hint="call ckpt.end_epoch()",
        )
        self._cursor = cursor
        self._state = state
        self._has_stepped = has_stepped
        self._has_snapshot = has_snapshot
        self._report = report
        self._warn = warn
        self._open_epochs: int | None = None
        """The argument `epochs` of the latest call, until that has no further batch."""
        self._call = Call(is_finished=False, reenters=False, is_one_epoch=False)
        self._knows_epoch = False
        """Whether the script has read the epoch after leaving the latest call, and so knows that it goes on."""
        self._has_caught_up = False
        """Whether a call has reached the epoch at which the job was resumed."""
        self._set_up: SetUp | None = None
        """It exists from `resume()` until the script has entered a loop or asked for batches."""

    @property
    def _could_end_epoch(self) -> bool:
        """Whether the next call would end the current epoch by asking for a later one."""
        return self._open_epochs == self._cursor.epoch + 1 and not self._cursor.at_epoch_start

    def _read_end_state(self) -> dict[str, object]:
        """Return the state that code between two calls may change, by name."""
        state = self._state.summary(with_loaders=True)
        # A resume in the middle of an epoch restores the RNG at the first batch, which undoes earlier draws.
        if not self._has_stepped() and self._cursor.at_epoch_start:
            state["the RNG state"] = capture_cpu()
        return state

    def begin_set_up(self) -> None:
        """Note that `resume()` is about to return."""
        self._set_up = SetUp()

    def _follow_set_up(self, *, asks_for_batches: bool) -> None:
        """Keep a resume between epochs from being affected by the set-up, which an uninterrupted run does only once."""
        place = None if self._set_up is None else self._set_up.locate()
        if place is None or asks_for_batches:
            self._set_up = None
        if place is None:
            return
        self._cursor.follow_set_up(place.lines)
        if place.begins_loop or asks_for_batches:
            self.work.end_set_up(place.lines, is_between_epochs=self._cursor.at_epoch_start)

    def watch_reentry(self, read_model: Callable[[], dict[str, object]]) -> None:
        """Record the state after a resume inside an epoch. `read_model` returns that of the model and optimizers."""
        cursor = self._cursor
        next_epoch = cursor.epoch + 1 if cursor.at_last_batch else None
        self.checks.record_reentry(lambda: self._state.summary(with_loaders=False) | read_model(), next_epoch)

    def note_step(self, *, hides_break: bool) -> None:
        """Note a call of `step()`. `hides_break` is True if the script could now leave its loop unnoticed."""
        self.work.forget()
        if hides_break and (self._cursor.at_previous_cut or self._cursor.at_last_batch):
            self.work.expect_unnoticed_break()

    def note_break(self) -> bool:
        """Note that the script has left its loop at a step that has no snapshot yet. Return whether it may get one."""
        if not (self._could_end_epoch and self._call.is_one_epoch):
            return True
        if self._cursor.at_previous_cut:
            self._cursor.cut_epoch()
        return self._cursor.at_last_batch

    def read_epoch(self, *, was_left: bool) -> int:
        """Implement `ckpt.epoch`. `was_left` is whether the script has left its latest call early."""
        self.checks.epoch_was_read = True
        self.work.begin_loop()
        self._follow_set_up(asks_for_batches=False)
        self._cursor.restore_order_early()
        self._knows_epoch |= was_left
        return self._cursor.epoch

    def read_epoch_started(self, *, was_left: bool) -> bool:
        """Implement `ckpt.epoch_started`. After `break`, a loop with its own counter asks about the next epoch."""
        self.checks.record_epoch_start()
        means_next_epoch = was_left and self._could_end_epoch and not self._knows_epoch
        return self._cursor.epoch_started and not means_next_epoch

    def record_save(self) -> None:
        """Note a call of `save()`. After an epoch that an earlier run has finished, it has saved nothing new."""
        if not self._call.is_finished:
            self.checks.record_save()

    def cut_epoch(self) -> None:
        """Make the latest batch the last of its epoch, and report a checkpoint of this step that does not say so."""
        cursor = self._cursor
        if cursor.at_epoch_start:
            raise UsageError("end_epoch() was called outside an epoch.", hint="Call it in a loop over ckpt.batches().")
        if self._has_snapshot() and not (cursor.at_last_batch or cursor.has_fetched):
            problem = (
                f"the loop ends epoch {cursor.epoch} early, after that step was saved, so a run that resumes from it "
                "would train the rest of the epoch"
            )
            remedy = "Call ckpt.end_epoch() inside the loop body, before ckpt.step()"
            self._report(Finding("epoch_not_finished", "break", problem, remedy))
        cursor.cut_epoch()

    def end_cut_epoch(self, *, is_late: bool = False) -> None:
        """Close the epoch if the script has left the loop after `ckpt.end_epoch()`."""
        if self._cursor.end_cut_epoch():
            self._close_call(is_late=is_late)

    def end_epoch_before(self, epochs: int) -> None:
        """End the epoch that the script has left, if it now asks for a later one."""
        if not (self._could_end_epoch and epochs > self._cursor.epoch + 1):
            return
        self.cut_epoch()
        self._cursor.end_cut_epoch()
        self._open_epochs = None
        self.checks.record_end()

    def watch(self, batches: Iterator[Any], epochs: int) -> Iterator[Any]:
        """Undo the work that the script has repeated ahead of a call, and return the batches of that call."""
        cursor = self._cursor
        self._follow_set_up(asks_for_batches=True)
        if self._open_epochs is not None and cursor.epoch_started:
            self.work.disable()
        goes_past_epoch = cursor.at_last_batch and epochs > cursor.epoch + 1
        call = Call(
            is_finished=not self._has_caught_up and 0 < epochs <= cursor.epoch,
            reenters=not self._has_caught_up and cursor.epoch_started and not goes_past_epoch,
            is_one_epoch=epochs == cursor.epoch + 1,
        )
        if undone := self.work.enter(call):
            self._warn("put_back", describe_undone(undone, "ckpt.epoch"))
        self._has_caught_up |= not call.is_finished
        return self._follow(batches, epochs, call)

    def _follow(self, batches: Iterator[Any], epochs: int, call: Call) -> Iterator[Any]:
        self._call = call
        self._open_epochs = epochs
        self._knows_epoch = False
        yield from self.checks.watch(batches, epochs, already_trained=call.is_finished)
        self._close_call()

    def _close_call(self, *, is_late: bool = False) -> None:
        self._open_epochs = None
        self.checks.record_end()
        self.work.leave(self._call, is_late=is_late)
