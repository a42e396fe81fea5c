"""The daemon's part of `Session.save` and `Session.finish`: waiting until a sealed step is committed or durable."""

from __future__ import annotations

from collections.abc import Callable

from baft_client.connection.handshake import request_reply
from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.pins import Pins
from baft_client.connection.session_state import SAVE_TIMEOUT, SessionState
from baft_client.snapshot.controller import FORCE_WAIT, SnapshotController
from baft_client.snapshot.save_log import warn_while_uncommitted
from baft_client.snapshot.skips import SkipReporter
from baftd.errors import Degraded, Fenced
from baftd.settings import Settings
from baftd.telemetry import get_logger
from baftd.wire.messages import Finish, Save, Saved, WireToken

__all__ = ["SAVE_TIMEOUT", "StepSaver"]


class StepSaver:
    """Implements the `Session` methods of the same names, which document them. Use it from the training thread."""

    def __init__(
        self,
        settings: Settings,
        state: SessionState,
        link: IoThread,
        snapshots: SnapshotController,
        skips: SkipReporter,
        is_committed: Callable[[int], bool],
        clock: Callable[[], float],
    ) -> None:
        job, rank = state.identity.job, state.identity.rank
        self._name = f"job {job}, rank {rank}"
        self._log = get_logger("client").bind(job=job, rank=rank)
        self.pins = Pins(job, link, self._log)
        self.fixed_timeouts = False
        """Whether `save` and `finish` time out even while the daemon reports progress."""
        self.durable_step = 0
        """The newest step that `save` has made durable."""
        self._settings = settings
        self._state = state
        self._link = link
        self._snapshots = snapshots
        self._skips = skips
        self._is_committed = is_committed
        self._clock = clock
        self._reach_timed_out = False
        """Whether `reach` just timed out waiting for the daemon."""

    def reach(self, step: int, timeout: float | None) -> None:
        """Wait for an unreachable daemon to come back."""
        if not self._state.fenced and self._state.token is not None:
            self._reach_timed_out = False
            if self._link.state is not LinkState.UP:
                self._log.warning("waiting", phase="the daemon is unreachable", step=step, why=self._link.last_error)
                self._reach_timed_out = not self._link.wait_connected(self._connect_timeout(timeout))

    def _connect_timeout(self, timeout: float | None) -> float:
        """Return how many seconds to wait for an unreachable daemon."""
        wait = self._settings.connect_timeout
        return wait if timeout is None else min(wait, timeout)

    def require_token(self, timeout: float | None) -> WireToken:
        """Wait for the daemon and return the fencing token for `save` or `finish`.

        Does not wait again if `reach` has just timed out. Raises `Fenced` or `Unreachable`.
        """
        timed_out, self._reach_timed_out = self._reach_timed_out, False
        wait = 0.0 if timed_out else self._connect_timeout(timeout)
        if self._state.fenced:
            raise Fenced(f"{self._name}: {self._state.fenced}.")
        if self._state.token is None:
            raise self._link.unreachable("no fencing token")
        if not self._link.wait_connected(wait):
            raise self._link.unreachable(f"no answer within {wait:g} s" if wait else "still no answer")
        return self._state.token

    def _require_copies(self, step: int, timeout: float | None) -> None:
        if not self._snapshots.wait_for_copies(timeout):
            raise Degraded(
                f"{self._name}: step {step} was not saved: the device has not finished it.",
                hint="Check whether it is waiting for a rank that has died.",
            )

    def settle(self, timeout: float) -> bool:
        """Wait until the newest sealed snapshot is committed and a slot is granted. Return False on a timeout."""
        state, snapshots, deadline = self._state, self._snapshots, self._clock() + timeout

        def is_settled() -> bool:
            has_slot = state.granted > 0 or not snapshots.is_registered
            return has_slot and state.committed.get("memory", 0) >= snapshots.last_sealed

        return snapshots.wait_for_copies(timeout) and state.wait_for(is_settled, max(0.0, deadline - self._clock()))

    def save(self, step: int, *, durable: bool, timeout: float | None, pin: str | None) -> Saved:
        """Wait until `step`, which has passed its staging barrier, is committed or durable."""
        self._state.save_timeout = None
        self._require_copies(step, timeout)
        limit, identity = SAVE_TIMEOUT if timeout is None else timeout, self._state.identity
        waiting = warn_while_uncommitted(self._log, step, identity.world, self._is_committed, self._clock)
        if not durable:
            with waiting:
                self._wait_for_commit(step, limit)
            return Saved(step=step, tier="memory")
        token = self.require_token(timeout)
        with waiting:
            message = Save(token=token, rank=identity.rank, step=step, keep=pin is None)
            saved = request_reply(self._link, message, limit, Saved, log=self._log, fixed=self.fixed_timeouts)
        if saved.tier == "durable":
            self.durable_step = saved.step
        if pin is not None:
            self.pins.move(pin, saved.step, current=step, epoch=token.epoch, timeout=limit)
            if self.pins.stale_step == step:
                self._state.policy.note_warning("stale_state")
        return saved

    def _wait_for_commit(self, step: int, timeout: float) -> None:
        """Wait until `step` is committed in memory. Raise as soon as that has become impossible."""
        state, deadline = self._state, self._clock() + timeout

        def failure() -> str:
            if self._snapshots.last_sealed != step:
                skipped, reason = self._skips.last_skip
                return reason if skipped == step and reason else "no snapshot of it was taken"
            return state.aborted[1] if state.aborted is not None and state.aborted[0] == step else ""

        with state.changed:
            state.changed.wait_for(lambda: self._is_committed(step) or state.fenced or failure(), timeout)
            if state.fenced:
                raise Fenced(f"{self._name}: step {step} was not saved: {state.fenced}.")
            if not self._is_committed(step):
                reason = failure() or f"it was not committed within {timeout:g} s"
                raise Degraded(f"{self._name}: step {step} was not saved: {reason.rstrip('.')}.")
        self.settle(min(FORCE_WAIT, deadline - self._clock()))  # so that the next step finds a slot

    def finish(self, step: int, timeout: float | None, *, is_optional: bool, error: str) -> Saved:
        """Report that this rank has finished at `step`, and return the job's final checkpoint."""
        self._require_copies(step, timeout)
        message = Finish(self.require_token(timeout), self._state.identity.rank, step, is_optional, error)
        limit = SAVE_TIMEOUT if timeout is None else timeout
        return request_reply(self._link, message, limit, Saved, log=self._log, fixed=self.fixed_timeouts)
