"""Save jobs that write their weights or optimizer state in the *gap* between a step boundary and the next update.

Such a write drops the snapshot that is being copied. That is right for a rare one, because a later snapshot has it. If
writes recur, the job seals each snapshot before them instead, and waits for its copy.

A snapshot may omit only the writes that a resumed run repeats, so it is sealed where the next step is known to begin:
at the boundary if that ends the loop's body, and otherwise at the next forward pass. A write before that pass may be at
the top of the loop, or be a late part of the finished step. It still drops the snapshot. If it recurs, the policy stops
a new job, and any other job is sealed at the boundary from then on.

The version counters are compared in a launch's first steps, and after a dropped snapshot or a write through an alias.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf

import torch
from torch import nn

from baft_client.policy import FIRST_STEPS, Finding
from baft_client.process.exit_reason import current_error
from baft_client.session import Session
from baft_torch._observe.aliases import NO_WRITES, AliasWatch
from baft_torch._observe.state_samples import StateSamples
from baft_torch._observe.tail import ForwardBeginHook
from baft_torch._observe.waits import WaitTracker
from baft_torch._state.items import TensorItem
from baft_torch._state.training_state import TrainingState
from baft_torch._state.watch import Identities

__all__ = ["EarlyWrites"]

RECURRENCE = 2
"""The number of steps in a row, or of snapshots, after which a write counts as recurring."""
MAX_DROPPED = 5
"""Dropped snapshots in a row after which sealing at the forward pass has failed. A device reports them with a delay."""

_REMEDY = (
    "Make ckpt.step() the last statement of the loop body, after every change that completes the step, such as an EMA "
    "update. If the change comes earlier in the body, you can instead call ckpt.fence() before it. Put a temporary "
    "change inside `with ckpt.paused():`"
)


def _late_write(name: str, *, is_evidence: bool) -> Finding:
    problem = (
        f"{name} changes between ckpt.step() and the next forward pass. If that code follows ckpt.step() in the loop "
        "body, a resumed run skips it"
    )
    return Finding("late_write", "weights", problem, _REMEDY, is_evidence)


@dataclass
class _Gap:
    """One gap in which the version counters are compared. Tensors are known by their index among the stable ones."""

    items: Sequence[TensorItem]
    identities: Identities
    ends_body: bool = True
    waits: bool = False
    """Whether a forward pass seals the snapshot."""
    before_evaluation: frozenset[int] | None = None
    """What was written before the first forward pass without gradients, if there was one before training."""
    before_training: frozenset[int] | None = None
    """What was written before the first forward pass with gradients, if there was one."""


class EarlyWrites:
    """Finds the writes in one job's gaps, and decides when its snapshots are sealed.

    At each boundary, call `end_step` first, `forget` before the state is read, and `begin_gap` last. Call `end_gap`
    before each staging barrier.

    Args:
        state: The saved tensors.
        session: The job's session.
        waits: Reports the forward passes of the attached models.
        seal: Runs the staging barrier if a snapshot is in progress, without calling `end_gap`.
        warn: Logs a warning, given its name and text.
    """

    def __init__(
        self,
        state: TrainingState,
        session: Session,
        waits: WaitTracker,
        seal: Callable[[], None],
        warn: Callable[[str, str], None],
    ) -> None:
        self.recurs = False
        """Whether the job waits for its copies for the rest of this launch."""
        self._state = state
        self._snapshots = session._snapshots
        self._counters = session._counters
        self._policy = session._state.policy
        self._waits = waits
        self._seal = seal
        self._warn = warn
        self._on_forward = torch.compiler.disable(self._before_forward)  # type: ignore[no-untyped-call]
        self._aliases = AliasWatch(state, self._on_access)
        self._watches_aliases = False
        self._gap: _Gap | None = None
        self._after_fence: tuple[StateSamples, Callable[[Finding], None]] | None = None
        self._gaps_to_watch = FIRST_STEPS
        self._streak = 0
        """The number of gaps in a row that had a write."""
        self._late_streak = 0
        """The number of gaps in a row in which such a write may have belonged to the finished step."""
        self._late_name = "the state"
        self._may_have_omitted = False
        """Whether such a write has followed an evaluation, at which the snapshot was sealed."""
        self._seals_at_boundary = False
        self._dropped = 0
        """The number of snapshots in a row that a write has dropped."""
        self._torn = 0
        self._sealed = 0
        self._has_begun = False
        self._has_overflowed = False
        self._accessed_gap = -inf
        """The latest gap in which the script took `.data`, by the number of boundaries before it."""
        self._is_copied = False
        """Whether the snapshot had read the state before this gap's first `.data`. A swap may then be undone."""
        self._written_ids: set[int] = set()
        self._forward_ids: set[int] = set()
        """The `id()` of the tensors that were written after a forward pass had begun."""
        self._hooked_count = 0
        self._owner_hooks = ForwardBeginHook((), self._on_forward)

    def start(self, *, watches_aliases: bool) -> None:
        """Begin the gap between `resume()` and the first update."""
        self._watches_aliases = watches_aliases
        if watches_aliases:
            self._aliases.start()
            self._aliases.open()
        self._gap = _Gap(self._state.items, self._state.identities())

    def remove(self) -> None:
        """Remove all hooks. The writes so far still count, because the session seals its last step after this."""
        self.end_gap()
        self._aliases.remove()
        self._owner_hooks.remove()
        self._watches_aliases = False

    # ------------------------------------------------------------ at the step boundary

    def end_step(self, *, has_scaled: bool) -> None:
        """Draw the conclusions from the step that has just ended. `has_scaled` is True if a loss scaler has run."""
        # A step that overflows has no barrier, so its gap includes the code that follows the update.
        self._has_overflowed = has_scaled and (self._gap is not None or self._aliases.is_open)
        self.end_gap()
        torn, sealed = self._counters.torn, self._counters.sealed
        if torn != self._torn:
            self._dropped += torn - self._torn
            self._gaps_to_watch = FIRST_STEPS
        elif sealed != self._sealed:
            self._dropped = 0
        self._torn, self._sealed = torn, sealed
        if not self.recurs:
            self.recurs = max(self._streak, self._dropped) >= RECURRENCE
            if self.recurs:  # A promotion in another thread would race with the writes.
                self._snapshots.standby.disable()
        elif not self._seals_at_boundary:
            self._seals_at_boundary = self._late_streak >= RECURRENCE or self._dropped >= MAX_DROPPED
            if self._seals_at_boundary or self._may_have_omitted:
                self._report(is_evidence=self._seals_at_boundary)

    def _report(self, *, is_evidence: bool) -> None:
        self._may_have_omitted = False
        self._policy.report([_late_write(self._late_name, is_evidence=is_evidence)], self._warn)

    def forget(self) -> None:
        """Take the state as it is now for that of the step."""
        self._aliases.forget()
        self._is_copied = False

    def begin_gap(self, *, ends_body: bool) -> None:
        """Begin a gap, and seal its snapshot now if need be. `ends_body` is True if the loop body has ended."""
        if self._has_overflowed:
            self._has_overflowed, self._torn = False, self._counters.torn
        if self._watches_aliases:
            self._aliases.open()
        if not (self._gaps_to_watch or self.recurs):
            self._streak = 0
            return
        self._gaps_to_watch = max(0, self._gaps_to_watch - 1)
        gap = self._gap = _Gap(self._state.items, self._state.identities())
        # A write before the first update may only have initialized the weights, so it affects only one snapshot.
        is_first, self._has_begun = not self._has_begun, True
        gap.waits = self.recurs or (is_first and self._streak > 0)
        if gap.waits:
            gap.ends_body = ends_body
            self._waits.before_forward = self._on_forward
            if self.recurs and self._hooked_count != len(self._written_ids):
                self._hook_owners()
            if gap.ends_body or self._seals_at_boundary:
                self._seal()

    def _hook_owners(self) -> None:
        """Watch the modules that hold the written tensors. The script may call them without calling the model."""
        models = self._state.models
        owners = {
            id(module): module
            for root in [*models.given, *models.extra_modules.values()]
            for module in root.modules()
            if self._holds_written(module) and not isinstance(module, torch.jit.ScriptModule)
        }
        self._owner_hooks.remove()
        self._owner_hooks = ForwardBeginHook(owners.values(), self._on_forward, prepend=True)
        self._hooked_count = len(self._written_ids)

    def _holds_written(self, module: nn.Module) -> bool:
        tensors = [*module._parameters.values(), *module._buffers.values()]
        return not self._written_ids.isdisjoint(map(id, tensors))

    # ------------------------------------------------------------ in the gap

    def watch_after_fence(self, report: Callable[[Finding], None]) -> None:
        """Report a write before the next forward pass. A `fence()` after `step()` has sealed the step without it."""
        self._after_fence = StateSamples(self._state), report
        self._waits.before_forward = self._on_forward

    def _on_access(self) -> None:
        gap = self._counters.boundaries
        if gap == self._accessed_gap:  # a sweep has released the earlier aliases
            return
        has_written = self._streak > 0
        has_only_read = self._accessed_gap >= gap - 1 and not has_written
        self._accessed_gap = gap
        self._is_copied = self._snapshots.allow_access(may_write=not has_only_read) and not has_written

    def _before_forward(self) -> None:
        if self._after_fence is not None and torch.is_grad_enabled():  # an evaluation may have swapped the weights
            (samples, report), self._after_fence = self._after_fence, None
            if name := samples.find_change():
                report(_late_write(name, is_evidence=True))
        gap = self._gap
        if gap is None or not gap.waits or gap.before_training is not None:
            return
        if torch.is_grad_enabled():
            gap.before_training = self._find_written(gap)
            self._seal()
        elif gap.before_evaluation is None and self.recurs:
            gap.before_evaluation = self._find_written(gap)
            self._seal()

    def _find_written(self, gap: _Gap | None) -> frozenset[int]:
        through_new, through_older = self._aliases.written()
        written = through_new | through_older
        if gap is None or gap.items is not self._state.items or (now := self._state.identities()) == gap.identities:
            return written
        pairs = enumerate(zip(gap.identities, now, strict=True))
        return written.union(index for index, (before, after) in pairs if before != after)

    def identities(self) -> Sequence[tuple[int, ...]]:
        """Return the state's identities, in which a write through an alias counts too. Any thread."""
        identities = self._state.identities()
        if (writes := self._aliases.written()) == NO_WRITES:
            return identities
        written = writes.through_older if self._is_copied else writes.through_new | writes.through_older
        return [(*rest, version + (index in written)) for index, (*rest, version) in enumerate(identities)]

    def end_gap(self) -> None:
        """Record the gap's writes. A second call does nothing."""
        gap, self._gap = self._gap, None
        self._after_fence = self._waits.before_forward = None
        if gap is None and not self._aliases.is_open:
            return
        if self._aliases.is_open:
            self._aliases.close()
        written = self._find_written(gap)
        if gap is not None and gap.waits:
            self._classify(gap, written)
        if not written:
            self._streak = 0
            return
        self._streak = 0 if self._has_overflowed else self._streak + 1
        self._gaps_to_watch = FIRST_STEPS
        self._written_ids |= self._ids_of(written)
        self._snapshots.standby.withdraw()  # it would be reinstated after a step without an update
        # The copy is right, but unless the write has been undone, it may lack a part of its step.
        if self._is_copied and (snapshot := self._snapshots.snapshot) is not None:
            snapshot.is_compared = True

    def _classify(self, gap: _Gap, written: frozenset[int]) -> None:
        unplaced = written if gap.before_training is None else gap.before_training
        self._forward_ids |= self._ids_of(written - unplaced)
        if gap.ends_body or not unplaced or not self.recurs:
            self._late_streak = 0
            return
        self._late_streak += 1
        self._may_have_omitted = gap.before_evaluation is not None
        self._late_name = gap.items[min(unplaced)].entry.name

    def _ids_of(self, indices: frozenset[int]) -> set[int]:
        items = [item for index, item in enumerate(self._state.items) if index in indices]
        return {id(item.live if item.outer is None else item.outer.tensor) for item in items}

    # ------------------------------------------------------------ in save() and finish()

    def is_only_evaluated(self) -> bool:
        """Return True if the gap's writes are those that the model makes in any forward pass, and it has not trained.

        Such a model could otherwise not be saved after a validation.
        """
        gap = self._gap
        if gap is None or gap.before_training is not None or gap.before_evaluation != frozenset():
            return False
        return self._ids_of(self._find_written(gap)) <= self._forward_ids

    def spoils_step(self) -> bool:
        """Return True if the next step has written to the state. Other writes may complete the step, or be undone."""
        has_next_begun = self.recurs or current_error() is not None
        return has_next_begun and bool(self._find_written(self._gap)) and not self.is_only_evaluated()
