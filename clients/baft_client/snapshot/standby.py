"""Standby snapshots, which keep a step savable although no snapshot of it was started.

*Staging* runs at the step boundary and writes everything that the next forward pass changes into the granted slot: the
auxiliary state and the volatile tensors. It copies no stable tensor, sends no message and keeps the grant. Until the
staging barrier *withdraws* the standby snapshot, any thread can *promote* it to an ordinary one.

The slot's salvage mark outlives the barrier. It vouches only for the bytes that were staged, so if the rank is killed
in its update, the daemon can still complete the step from ranks that have not begun theirs.

Device tensors are staged in a `StandbyBuffer` instead. The device does not write to the slot before a promotion, and
the slot has no salvage mark until then.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from baft_client.connection._step_state import StepPhase, StepState
from baft_client.connection.session_state import SessionState
from baft_client.device.streams import Marker
from baft_client.engine.base import CopyEngine
from baft_client.snapshot.audit import AuditPolicy
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.device_shard import DeviceShard
from baft_client.snapshot.gate_trust import Overlap
from baft_client.snapshot.records import Capture, Snapshot
from baft_client.snapshot.registrar import RankDescription
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.shard_writer import ShardWriter
from baft_client.snapshot.standby_budget import StandbyBudget
from baft_client.source import Counters, Source, SourceTable
from baftd.checkpoint.model.ids import FencingToken
from baftd.errors import Degraded, StateTreeError
from baftd.settings import Settings
from baftd.telemetry import get_logger
from baftd.wire.messages import Grant

__all__ = ["Standby", "StandbyStager"]

MAX_SLOT_WAIT = 5.0
"""Most seconds that a promotion waits for a slot, unless one is being allocated."""
MAX_BOUNDARY_WAIT = 10.0
"""Most seconds that a promotion waits for the device to finish the step. The staging barrier waits meanwhile."""


@dataclass(eq=False)
class Standby:
    """The state of one step, as far as it was captured at the step boundary."""

    step: int
    updates: int
    sources: Sequence[Source]
    aux_state: AuxState
    recheck: Callable[[], Iterable[tuple[int, ...]]] | None
    began: float
    snapshot: Snapshot | None = None
    """None while no slot is granted. `sources` then points to private copies of the volatile tensors."""
    canary: bytes | None = None
    """The samples of the stable tensors at the step boundary."""
    reference: list[bytes] | None = None
    """Digests of the stable tensors at the step boundary, if this step is audited."""
    overlap: Overlap | None = None
    """What has run during the audit, if it tests a gate."""
    boundary: Marker | None = None
    """The step boundary in the compute stream, if there are device tensors."""
    promoted: bool = False
    sampled_by: CopyEngine | None = None
    """The engine that took the canary, unless deduplication has left tensors out."""


class StandbyStager:
    """Stages, withdraws and promotes the standby snapshot of one rank. Failures are never reported as skips."""

    def __init__(
        self,
        settings: Settings,
        rank_info: RankDescription,
        layout: RegisteredLayout,
        state: SessionState,
        audit: AuditPolicy,
        lock: threading.RLock,
        counters: Counters,
        *,
        audited: bool,
    ) -> None:
        """Initialize the stager.

        Args:
            settings: Provide `on_demand`, and `overhead_budget` unless the daemon reports its own.
            rank_info: Provides `collectives_ok`.
            layout: The registered layout.
            state: Provides the slot grants.
            audit: The audit policy of ordinary snapshots.
            lock: The controller's lock, which `promote` requires.
            counters: Show whether an ordinary snapshot has been audited.
            audited: Check one step for writes that the mutation checks miss, unless an ordinary audit comes first.
        """
        self._steps: StepState[Snapshot, Standby] = state.steps
        self.budget = StandbyBudget(settings.overhead_budget)
        self._needs_audit = audited
        self._counters = counters
        self._enabled = settings.on_demand
        self._rank_info = rank_info
        self._layout = layout
        self._state = state
        self._audit = audit
        self._lock = lock
        self._clear_mark: Callable[[], None] | None = None
        self._reported: set[str] = set()
        self._log = get_logger("client").bind(job=state.identity.job, rank=state.identity.rank)

    @property
    def enabled(self) -> bool:
        """Whether `stage` should be called at this step boundary."""
        writer = self._layout.writer
        if not self._enabled or writer is None:
            return False
        if writer.has_device_tensors and (obstacle := self._find_device_obstacle()):
            self.report("device", obstacle)
            return False
        # In blocking mode, the script is known to write to stable tensors before the barrier.
        return not (self.budget.exceeded or self._audit.blocking)

    def _find_device_obstacle(self) -> str:
        if self._rank_info.collectives_ok is None:
            return "the framework does not report whether a collective on the device has failed"
        return self._device.find_standby_obstacle()

    def record_step(self, seconds: float) -> None:
        """Record the duration of a step, which determines whether staging fits the budget."""
        self.budget.overhead_budget = self._state.overhead_budget or self.budget.overhead_budget
        self.budget.record_step(seconds, fixed_interval=self._state.fixed_interval)
        if self.budget.exceeded:
            cost, allowance = self.budget.cost * 1e3, self.budget.allowance * 1e3
            self.report(
                "budget", f"staging takes {cost:.3g} ms per step, and overhead_budget allows {allowance:.3g} ms"
            )

    def disable(self) -> None:
        """Stage no further steps."""
        self._enabled = False

    def report(self, kind: str, why: str) -> None:
        """Log why steps are not staged, once per kind of reason."""
        if kind not in self._reported:
            self._reported.add(kind)
            note = "a signal saves the next step; an exception or a rank's death falls back to the last snapshot"
            # With a configured interval, the user may be counting on standby snapshots to cover a long gap.
            warn = self._state.fixed_interval and kind in ("budget", "audit")
            level = "debug" if kind in ("budget", "device", "layout") else "info"  # these occur in healthy jobs
            self._log.event("standby_off", level="warning" if warn else level, why=why, note=note)

    # ------------------------------------------------------------ in the training thread

    def stage(self, capture: Capture, began: float) -> None:
        """Stage a standby snapshot. Never raises."""
        step = capture.step
        try:
            sources = SourceTable.of(capture.sources)
            aux_state = AuxState(capture.aux_state)
            if aux_state.deferred is not None and not self._writer.has_device_tensors:
                self._enabled = False  # reading the state would wait for the device in every step
            elif self._state.must_register or not self._layout.fits(sources, len(aux_state.encoded)):
                self.report("layout", "the state no longer fits the slots, which are replaced at the next snapshot")
            else:
                saved, recheck = self._layout.select_saved(sources, capture.recheck)
                self._stage(Standby(step, capture.updates, saved, aux_state, recheck, began))
        except Exception as error:  # noqa: BLE001 - the next scheduled snapshot reports a lasting error
            if isinstance(error, StateTreeError):
                self._state.record_unsavable(step, error)
            self.report("error", f"staging failed: {type(error).__name__}: {error}")

    def _stage(self, standby: Standby) -> None:
        with self._lock:
            grant = self._state.next_grant
            if self._writer.has_device_tensors:
                # Otherwise a promotion would have to pin a slot, which can wait for a stuck stream.
                if grant is None or not (
                    self._collectives_ok() and self._writer.is_ready(grant.slot, grant.generation)
                ):
                    return
                standby.boundary = self._device.stage(self._write(standby, grant))
                if standby.boundary is None:
                    return
            elif grant is None:
                standby.canary = self._writer.sample(standby.sources)
                standby.sources = SourceTable.of(standby.sources).detach()
            else:
                self._write(standby, grant)
                is_first_audit = self._needs_audit and not self._counters.audits and not self._audit.is_postponed
                if is_first_audit or self._audit.gate.needs_audit:
                    self._begin_audit(standby)
            standby.sampled_by = self._writer.gate if self._layout.dedup is None else None
            self._steps.standby = standby

    def audit_or_withdraw(self) -> None:
        """Audit the standby snapshot from now on, or withdraw it if that is impossible."""
        with self._lock:
            standby = self._steps.standby
            if standby is None or standby.overlap is not None:
                return
            if standby.snapshot is None or self._writer.has_device_tensors:
                self.withdraw()
            else:
                self._begin_audit(standby)

    def _begin_audit(self, standby: Standby) -> None:
        if standby.reference is None:
            standby.reference = self._writer.digest_stable()
        standby.overlap = Overlap() if self._audit.gate.has_fired() else None

    def withdraw(self) -> None:
        """Make the standby snapshot unavailable, because the state may change. Waits for a promotion in progress."""
        if self._steps.standby is not None:
            with self._lock:
                standby, self._steps.standby = self._steps.standby, None
                if standby is not None and standby.reference is not None:
                    self._finish_audit(standby)

    def reinstate(self, standby: Standby) -> None:
        """Undo `withdraw` after a step that had no update."""
        with self._lock:
            if self._enabled and not standby.promoted:
                self._steps.standby = standby

    def discard(self) -> None:
        """Withdraw the standby snapshot and clear the salvage mark, so that the daemon does not wait for replicas."""
        self.withdraw()
        clear, self._clear_mark = self._clear_mark, None
        if (
            clear is not None and self._state.next_grant == self._state.staged_grant
        ):  # otherwise the slot is no longer ours
            clear()

    def _finish_audit(self, standby: Standby) -> None:
        """Turn staging off if the script wrote to a stable tensor in a way that the mutation checks cannot detect."""
        reference, standby.reference = standby.reference, None
        overlap, standby.overlap = standby.overlap, None
        if self._is_unchanged(standby, None):
            self._needs_audit = False
            if self._writer.digest_stable() == reference:
                self._audit.gate.record_pass(overlap)
            else:
                self._enabled = False
                self._audit.record_verdict(passed=False)
                self.report("audit", "a tensor is written after ckpt.step() in a way that no version counter shows")

    # ------------------------------------------------------------ in any thread, with the lock held

    def promote(self, updates: int | None, timeout: float, start: Callable[[Standby], None]) -> None:
        """Take the slot grant and pass the standby snapshot to `start`, unless the state has changed.

        Args:
            updates: Current optimizer update count, or None if it is not tracked.
            timeout: Seconds to wait for the device, or for a slot if none was granted at the step boundary.
            start: Starts the copy of the stable tensors.
        """
        standby, state = self._steps.standby, self._state
        if standby is None or self._steps.phase(standby.step) is not StepPhase.STAGED:
            return
        if standby.boundary is not None and self._audit.blocking:  # an audit has failed since the step was staged
            return
        if standby.snapshot is None:
            if (grant := state.wait_for_grant(timeout if state.expects_grant else min(MAX_SLOT_WAIT, timeout))) is None:
                return
            self._write(standby, grant)
        snapshot = standby.snapshot
        assert snapshot is not None
        try:
            ready = self._is_computed(standby, timeout) and self._is_unchanged(standby, updates)
            if ready and state.claim_grant(snapshot.slot, snapshot.generation):
                standby.promoted, self._clear_mark = True, None
                snapshot.audited = standby.reference
                snapshot.overlap = standby.overlap
                start(standby)
        finally:
            self._steps.standby = None  # last, because the barrier takes no lock once this is None

    def _is_computed(self, standby: Standby, timeout: float) -> bool:
        """Wait for the device, if any, and return whether it has finished the step with correct results."""
        if standby.boundary is None:
            return True
        try:
            if not self._device.wait_for_boundary(standby.boundary, min(MAX_BOUNDARY_WAIT, timeout)):
                why = "the device has not finished the step"
            elif not self._collectives_ok():  # asked last, so that it covers everything before the boundary
                why = "a collective has failed, so the step may have used wrong values"
            else:
                return True
        except Degraded as error:
            why = str(error)
        self._log.warning("standby_dropped", step=standby.step, why=why, note="the last committed step stays intact")
        return False

    def _collectives_ok(self) -> bool:
        check = self._rank_info.collectives_ok
        return check is not None and check()

    def _is_unchanged(self, standby: Standby, updates: int | None) -> bool:
        assert standby.snapshot is not None
        try:
            torn = self._writer.find_mutation(standby.snapshot, updates)
        except Exception as error:  # noqa: BLE001 - raised by the adapter's recheck; the barrier must not raise
            self.report("error", f"checking the state failed: {type(error).__name__}: {error}")
            return False
        if torn is not None:
            name = f"tensor {torn.name!r}" if torn.name else "the state"
            self.report("changed", f"{name} changed after the boundary of step {standby.step}: {torn.detail}")
        return torn is None

    @property
    def _writer(self) -> ShardWriter:
        assert self._layout.writer is not None
        return self._layout.writer

    @property
    def _device(self) -> DeviceShard:
        assert self._writer.device is not None
        return self._writer.device

    def _write(self, standby: Standby, grant: Grant) -> Snapshot:
        writer, identity = self._writer, self._state.identity
        self._state.staged_grant = grant
        snapshot = standby.snapshot = writer.stage(
            grant.slot,
            grant.generation,
            FencingToken(grant.token.epoch, grant.token.incarnation),
            step=standby.step,
            updates=standby.updates,
            sources=standby.sources,
            small=standby.aux_state.encoded,
            recheck=standby.recheck,
            writer=(identity.pid, identity.pid_start),
            now=standby.began,
        )
        snapshot.canary = standby.canary = standby.canary or snapshot.canary  # it is older if there was no slot
        self._clear_mark = partial(writer.clear_mark, snapshot.slot, snapshot.header)
        return snapshot

    def abandon_in_child(self) -> None:
        """Forget the standby snapshot in a forked child, without writing to the slot."""
        self._steps.standby = self._clear_mark = None
        self._enabled = False
