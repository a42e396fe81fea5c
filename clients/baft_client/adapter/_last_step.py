"""Keep a step that has no snapshot savable for `finish()` and `save()`, although the script has moved on.

By the time of those calls, a loop may have fetched the next batch, drawn random numbers or loaded averaged weights.
`LastStep` holds a `StepRecord` and decides what is saved. Unlike a standby snapshot, a record needs no slot and
outlasts the staging barrier. If the step has both, they share the auxiliary state, the samples and the budget.

There is no record where reading the state at every step would be slow or unsafe, for example if a `state_dict()` runs a
collective. The current auxiliary state is then saved. It also replaces the recorded one if the data has not advanced,
and the code after `step()` appears to complete the step:

- The script calls `save()`, other than in an exception handler.
- It has incremented an epoch counter in `extra`, which is logged as `epoch_counter_inferred`.
- The job has several ranks, and has finished an epoch of a per-epoch loop.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Literal

from baft_client.adapter._counters import ScriptCounters
from baft_client.adapter._large_tensors import LargeTensors
from baft_client.adapter._step_record import HostReader, StepRecord
from baft_client.connection.session_state import SessionState
from baft_client.process.exit_reason import current_error
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.standby_budget import BUDGET_SHARE, StandbyBudget, Stopwatch
from baft_client.source import DeferredAuxState, Source, SourceTable
from baftd.checkpoint.serialization.state_tree import encode

__all__ = ["ROUNDING_ULPS", "SAMPLED_WEIGHTS", "LastStep", "SaveRequest", "StateChanged"]

MIN_ALLOWANCE = 0.001
"""Seconds that a record may take however short the steps are."""
SAMPLED_WEIGHTS = 4
"""Number of weights that an adapter samples through its framework, which needs no record and reaches a device."""
ROUNDING_ULPS = 4
"""Error allowed to a `paused()` block that restores the weights arithmetically, as schedule-free optimizers do."""

SaveRequest = Literal["finish", "save", "pin"]


class StateChanged(Exception):
    """The script has changed something that a record cannot bring back. The message names it."""


class LastStep:
    """The newest step of one checkpointer.

    At each boundary, call `begin`, then `observe` if the state was read, and `record` unless a snapshot has begun. To
    save the step later, call `check_weights`, collect the state, and pass it through `select`.
    """

    def __init__(
        self,
        state: SessionState,
        overhead_budget: float,
        warn: Callable[[str, str], None],
        large_tensors: LargeTensors | None = None,
        *,
        extra_key: str | None = "extra",
    ) -> None:
        """Initialize the step. `extra_key` locates `extra` in the auxiliary state, or is None if that is all of it."""
        self.counters = ScriptCounters()
        self.weights_differ: Callable[[int, float | None], bool] | None = None
        """The adapter's samples. See `LoopCheckpointer._sample_weights`."""
        self.was_paused = False
        """Whether a `paused()` block has restored the weights since the boundary."""
        self._state, self._overhead_budget = state, overhead_budget
        self._warn, self._large_tensors, self._extra_key = warn, large_tensors, extra_key
        self._record: StepRecord | None = None
        self._why_missing = ""
        self._budget = StandbyBudget(1 / BUDGET_SHARE)  # it is given each step's allowance instead of its duration
        self._reader = HostReader(SourceTable())
        self._last_boundary, self._step_seconds = time.monotonic(), 0.0

    # ------------------------------------------------------------ at the step boundary

    def begin(self) -> None:
        """Forget the previous step."""
        now = time.monotonic()
        self._step_seconds, self._last_boundary = now - self._last_boundary, now
        self._record, self.weights_differ, self.was_paused = None, None, False
        self._why_missing = "this job's state_dict() methods are called only for snapshots"

    def observe(self, aux_state: object) -> None:
        """Follow the script's counters."""
        self.counters.observe(self._extra_of(aux_state))

    def record(self, read: Callable[[], tuple[Sequence[Source], object]]) -> None:
        """Record the sources and the auxiliary state that `read` returns, if that fits the budget. Never raises."""
        standby = self._state.steps.standby
        if standby is None and self._exceeds_budget():
            self._why_missing = "reading the state at every step exceeds overhead_budget"
            return
        stopwatch = Stopwatch() if standby is None else None
        try:
            sources, aux_state = read()
            if self._large_tensors is not None:
                self._large_tensors.record()
            encoded = AuxState(aux_state) if standby is None else standby.aux_state
        except Exception as error:  # noqa: BLE001  raised by a user's state_dict(); a snapshot reports a lasting one
            self._why_missing = f"reading the state failed: {type(error).__name__}: {error}"
        else:
            canary, engine = (standby.canary, standby.sampled_by) if standby and standby.canary else (b"", None)
            table, reader = SourceTable.of(sources), self._reader
            if (table.entries, table.addresses, engine) != (reader.entries, reader.addresses, reader.engine):
                reader = self._reader = HostReader(table, engine)
            self._record = StepRecord(encoded, reader, reader.copy(), canary, reader.sample())
        if stopwatch is not None:
            self._budget.record_staging(stopwatch.elapsed())

    def _exceeds_budget(self) -> bool:
        state = self._state
        share = BUDGET_SHARE * (state.overhead_budget or self._overhead_budget)
        self._budget.record_step(max(MIN_ALLOWANCE, share * self._step_seconds), fixed_interval=state.fixed_interval)
        return self._budget.exceeded

    # ------------------------------------------------------------ in save() and finish()

    def allow_writes(self) -> None:
        """Save the weights as they are now, because the adapter knows that the step may include their changes."""
        self.weights_differ, self.was_paused = None, True

    def check_weights(self, timeout: float | None) -> None:
        """Raise StateChanged if the adapter's samples have changed, or Degraded if their device does not answer."""
        if self.weights_differ is not None and self.weights_differ(ROUNDING_ULPS if self.was_paused else 0, timeout):
            raise StateChanged("the state")

    def select(
        self,
        request: SaveRequest,
        sources: Sequence[Source],
        aux_state: Any,
        *,
        iterators: Sequence[str] = (),
        has_fetched: bool = False,
        is_between_epochs: bool = False,
    ) -> tuple[Sequence[Source], object]:
        """Return the state to save: that of the boundary, unless the code since then has completed the step.

        Args:
            request: The call that saves the step.
            sources: The tensors, which must have just been collected.
            aux_state: The current auxiliary state.
            iterators: The items of `extra` that hold a data position.
            has_fetched: Whether a loader has yielded a batch since the boundary.
            is_between_epochs: Whether a resume from the boundary would repeat the closing work of an epoch.

        Raises:
            StateChanged: The tensors are no longer those of the step.
            Degraded, StateTreeError: The auxiliary state cannot be read.
        """
        record, why_missing, large = self._record, self._why_missing, self._large_tensors
        if record is not None and large is not None and not large.can_rewind(iterators):
            record, why_missing = None, "large tensors in extra may have changed since the last step"
        if record is None:
            if request == "finish" and (iterators or has_fetched):
                self._warn(
                    "late_state",
                    f"the final checkpoint has extra, the RNG state and a loader's own position as of now, because "
                    f"{why_missing}. If the loop fetched a batch after its last ckpt.step(), a "
                    "longer run may skip it: test the step limit before the fetch",
                )
            return sources, aux_state
        tree = record.aux_state()
        before, now = self._extra_of(tree), self._extra_of(aux_state)
        if request == "pin":
            rewinds = False
        elif has_fetched or any(encode(before[name]) != encode(now[name]) for name in iterators):
            rewinds = True
        elif request == "save":
            rewinds = current_error() is not None
        elif is_between_epochs and self._state.identity.world > 1:
            rewinds = False  # another rank may have no record, and repeating the work on only some ranks would hang
        else:
            rewinds = not self._has_new_epoch(before, now)
        if not self.was_paused and (name := record.find_write(sources, stable_only=not rewinds)):
            raise StateChanged(f"tensor {name!r}")
        if not rewinds:
            return sources, aux_state
        if not record.matches_layout(sources):
            raise StateChanged("the set of tensors")
        if large is not None:
            tree = large.rewind(tree, _tree_of(aux_state))
        is_deferred = isinstance(aux_state, DeferredAuxState)
        return record.rewind(sources), aux_state._replace(tree=tree) if is_deferred else tree

    def _has_new_epoch(self, before: object, now: object) -> bool:
        if name := self.counters.find_new_epoch(before, now):
            self._warn(
                "epoch_counter_inferred",
                f"extra.{name} rose by 1 after the last ckpt.step(). Because of its name, baftd assumes that an epoch "
                "has ended, and saves extra and the RNG state as they are now. If that is right, end the last epoch "
                "with ckpt.save(durable=False). If the loop has fetched another batch instead, a longer run skips it: "
                "test the step limit before the fetch",
            )
        return bool(name)

    def _extra_of(self, aux_state: object) -> Any:
        tree = _tree_of(aux_state)
        return tree.get(self._extra_key, {}) if self._extra_key is not None and isinstance(tree, dict) else tree


def _tree_of(aux_state: object) -> Any:
    return aux_state.tree if isinstance(aux_state, DeferredAuxState) else aux_state
