"""Snapshots on demand: after a signal, an exception, another rank's death or a `SnapshotRequest`.

Each of these promotes the standby snapshot (`baft_client.snapshot.standby`). That is not enough if this rank has none,
or if other ranks are at another step. A *request* therefore also makes the rank snapshot every following step, until
one that is new enough has been committed.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.session_state import SessionState
from baft_client.process.sigterm import is_terminating
from baft_client.snapshot.controller import SnapshotController
from baftd.errors import BaftError
from baftd.settings import Settings
from baftd.telemetry import get_logger
from baftd.wire.messages import (
    RankLost,
    Saved,
    SaveSignalNotice,
    SnapshotRequest,
    TerminationNotice,
    TerminationRequest,
)

__all__ = ["COPY_TIMEOUT", "OnDemandSaver"]

MIN_REQUEST_STEPS = 3
"""A request expires after `exit_wait` and at least this many step boundaries."""
COMMIT_WAIT = 3.0
"""Seconds that a rank waits for a requested snapshot to be committed or aborted before it takes another."""
RUNNING_STEP_SLACK = 0.5
"""After a rank's death, a step that takes this many seconds more than twice the previous one counts as blocked."""
FINAL_COMMIT_WAIT = 10.0
"""Seconds after SIGTERM until which a device rank waits for a digest, since another snapshot would delay the save."""
COPY_TIMEOUT = 600.0
"""Upper limit in seconds for the copy of a snapshot that was requested without a deadline."""
RECONNECT_WAIT = 3.0
"""Seconds after SIGTERM within which a daemon that is listening must answer a rank that has no connection."""
POLL_INTERVAL = 0.05
"""Seconds between the heartbeats that ask the daemon whether a step was aborted."""


class _Request(NamedTuple):
    step: int
    """The request is satisfied when this step or a later one is committed in memory."""
    expires_at: float
    last_boundary: int
    """The request does not expire before the run has passed this many boundaries."""


class OnDemandSaver:
    """Takes the unscheduled snapshots of one rank. Unless stated otherwise, methods are thread-safe and never raise."""

    def __init__(
        self,
        settings: Settings,
        state: SessionState,
        link: IoThread,
        snapshots: SnapshotController,
        clock: Callable[[], float],
    ) -> None:
        self.enabled = True
        """Whether this rank may collect its state at a step that the other ranks might not snapshot."""
        self.lost_at = -1
        """This rank's step when another rank was reported dead, or -1."""
        self._settings = settings
        self._state = state
        self._link = link
        self._snapshots = snapshots
        self._clock = clock
        self._daemon_request: _Request | None = None
        self._sigterm_request: _Request | None = None
        self._steps = state.steps
        self._leaving = self._is_node_lost = False
        self._secured_step: int | None = None
        """The step of the last `TerminationRequest` or its reply, if this process has received SIGTERM."""
        self._awaited_step = -1
        self._defers_wait = False
        """Whether to wait for the last snapshot at the next staging barrier, instead of at this step boundary."""
        self._decision = (-1, False)
        self._last_boundary = (-1, -inf)
        """The step of the latest boundary, and its time."""
        self._step_seconds = inf
        self._log = get_logger("client").bind(job=state.identity.job, rank=state.identity.rank)

    def disable(self, why: str) -> None:
        """Take only scheduled and explicit snapshots from now on, and log `why`."""
        if self.enabled:
            self.enabled = False
            self._snapshots.standby.disable()
            note = "signals, exceptions and `baftd save` fall back to the last scheduled snapshot"
            self._log.warning("on_demand_off", why=why, note=note)

    @property
    def _training(self) -> bool:
        return self._state.phase == "training"

    @property
    def _step(self) -> int:
        return max(self._steps.resumed, self._steps.entered)

    def is_committed(self, step: int) -> bool:
        """Return whether `step` or a later one can be restored from memory."""
        return max(self._steps.resumed, self._state.committed.get("memory", 0)) >= step

    # ------------------------------------------------------------ requests

    @property
    def _is_idle(self) -> bool:
        return self._daemon_request is None and self._sigterm_request is None and self.lost_at < 0

    def _make_request(self, step: int) -> _Request:
        last_boundary = self._state.boundaries.count + MIN_REQUEST_STEPS
        return _Request(step, self._clock() + self._settings.exit_wait, last_boundary)

    def _target(self) -> int | None:
        """Return the step that the open requests need, or None if there are none."""
        steps = [
            request.step
            for request in (self._daemon_request, self._sigterm_request)
            if request is not None
            and not self.is_committed(request.step)
            and (self._clock() < request.expires_at or self._state.boundaries.count < request.last_boundary)
        ]
        return max(steps) if steps and self.enabled and self._training and not self._state.fenced else None

    def on_message(self, message: RankLost | SnapshotRequest) -> None:
        """Handle a message from the daemon. Runs in the I/O thread."""
        if isinstance(message, SnapshotRequest):
            self._daemon_request = self._make_request(message.step) if message.active else None
            if self._target() is not None and self._can_seal_early():
                self._seal_in_background(COPY_TIMEOUT)
        else:  # This process is about to be killed, or to hang in a collective.
            if message.rank is not None:
                self.lost_at, self._is_node_lost = self._step, message.node_lost
            self._seal_in_background(self._settings.exit_wait, promote=message.rank is not None)

    def _can_seal_early(self) -> bool:
        """Return whether `seal` would leave the scheduled device copies of a healthy job alone."""
        snapshots = self._snapshots
        if not snapshots.has_device_tensors:
            return True
        return self._steps.standby is not None and not snapshots.has_device_copies

    def is_requested(self, step: int) -> bool:
        """Return whether `step` needs a snapshot whatever the schedule. Call it from the training thread.

        The answer for a step does not change. The first call may wait for the result of the previous snapshot.
        """
        if self._decision[0] != step:
            if self._is_idle:
                self._decision = (step, False)
            else:
                self._await_last_snapshot()
                self._decision = (step, self._follows_rank_loss(step) or self._target() is not None)
        return self._decision[1]

    def _follows_rank_loss(self, step: int) -> bool:
        return self.enabled and self.lost_at >= 0 and self.lost_at >= self._state.boundaries.before(step)

    def _await_last_snapshot(self) -> None:
        """Wait briefly for a snapshot that would satisfy the requests.

        Otherwise only some ranks might snapshot the next step, which would occupy their slots without being committed.
        """
        state, step, target = self._state, self._steps.last_started, self._target()
        if target is None or step < target or step == self._awaited_step:
            return
        self._awaited_step, began = step, self._clock()
        while (target := self._target()) is not None and self._can_commit():
            if self._clock() - began >= COMMIT_WAIT and not self._expects_final_commit(step, target):
                return
            if (state.aborted is not None and state.aborted[0] >= step) or self._steps.last_started != step:
                return
            self._link.send_best_effort(state.make_ping, now=True)
            state.wait_for(lambda: self._target() is None, POLL_INTERVAL)

    def _expects_final_commit(self, step: int, target: int) -> bool:
        """Return whether all ranks should have a snapshot of `step`, with time left for another step if one has not."""
        request, exit_wait = self._sigterm_request, self._settings.exit_wait
        if request is None or not is_terminating() or not self._snapshots.has_device_tensors:
            return False
        is_common = step > target or (step == target and self._state.due(step, ended=True))
        signaled_at = request.expires_at - exit_wait
        return is_common and self._clock() - signaled_at < min(FINAL_COMMIT_WAIT, exit_wait / 2)

    def _can_commit(self) -> bool:
        """Return whether further steps of this rank can be expected to lead to a commit."""
        return self.lost_at < 0 and self._link.state is LinkState.UP

    def after_boundary(self, step: int) -> bool:
        """Seal a requested step now, since its barrier may never come. Call it from the training thread.

        Returns:
            Whether the step was requested.
        """
        if step > self._last_boundary[0]:
            now = self._clock()
            self._step_seconds = now - self._last_boundary[1]
            self._last_boundary = (step, now)
        if self._is_idle and not self._decision[1]:
            return False
        lost = self._follows_rank_loss(step)
        requested = lost or self._decision == (step, True) or self._target() is not None
        if requested and not self._snapshots.has_device_tensors:
            self.seal(COPY_TIMEOUT)
        elif lost and self._snapshots.snapshot is not None:  # the device copy may wait for work not yet launched
            self._seal_in_background(self._settings.exit_wait)
        self._defers_wait = is_terminating() and self._snapshots.has_device_tensors and self._is_trailing(step)
        return requested

    def _is_trailing(self, step: int) -> bool:
        """Return whether another rank had finished `step` before it was requested, and may have no snapshot of it.

        That rank is in its next step. It needs this one in its collectives before it can give up `step`.
        """
        was_requested_early = self._decision == (step, True) and self._target() == step
        return was_requested_early and not self._state.due(step, ended=True)

    # ------------------------------------------------------------ sealing

    def seal(self, timeout: float, *, promote: bool = True) -> None:
        """Promote the standby snapshot, and complete and seal all snapshots within `timeout` seconds."""
        if self._training:
            self._snapshots.guard(self._step, self._snapshots.hurry, timeout, promote=promote)

    def _seal_in_background(self, timeout: float, *, promote: bool = True) -> None:
        thread = threading.Thread(target=lambda: self.seal(timeout, promote=promote), name="baft-hurry", daemon=True)
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting, and `before_leave` seals
            thread.start()

    def before_leave(self) -> None:
        """Save the last step of a rank that takes no further steps."""
        self._leaving = True
        self.seal(self._settings.exit_wait)

    # ------------------------------------------------------------ signals

    def on_save_signal(self) -> None:
        """Ask the daemon to save the job, which it does with a `SnapshotRequest` to every rank."""
        token = self._state.token
        if self._training and token is not None and self._link.state is LinkState.UP:
            self._log.info("save_signal", step=self._step)
            self._link.post(SaveSignalNotice(token=token, rank=self._state.identity.rank, step=self._step))
        else:
            why = "the daemon is unreachable" if self._training else "training is not running"
            self._log.warning("save_signal_ignored", step=self._step, why=why)

    def on_sigterm(self) -> None:
        """Request the last finished step, and notify the daemon, which passes the request on to the other ranks."""
        token, rank = self._state.token, self._state.identity.rank
        if self._training and token is not None:
            # A daemon may have returned since the last try. Without it, all steps of the outage would be lost.
            self._link.reconnect(min(RECONNECT_WAIT, self._settings.exit_wait / 2))
            self._sigterm_request = self._make_request(self._step)
            self._link.send_best_effort(lambda: TerminationNotice(token, rank), now=True)

    def needs_another_step(self) -> bool:
        """Return whether a terminating rank must continue training to reach a step that all ranks can save."""
        if self._sigterm_request is None and self._secured_step is None:  # the signal thread has not run yet
            self._sigterm_request = self._make_request(self._step)
        if self._defers_wait:
            self._defers_wait = False
        else:
            self._await_last_snapshot()
        return self._is_waiting_for_step()

    def _is_waiting_for_step(self) -> bool:
        target = self._target()
        if target is None or self._leaving or self._is_node_lost or self._link.state is not LinkState.UP:
            return False
        return self.lost_at < 0 or self._steps.last_sealed < target

    def wait_until_safe(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until the daemon has secured the step that SIGTERM requested, or given up."""
        began = self._clock()
        # After a rank's death the daemon replies at once, but an update that is already running can still finish.
        while self.lost_at >= 0 and self._is_waiting_for_step():
            if self._clock() - began >= min(timeout, self._wait_after_loss()):
                break
            self._state.wait_for_change(POLL_INTERVAL)
        self._secure(began + timeout - self._clock())
        self._sigterm_request = None

    def _wait_after_loss(self) -> float:
        """Return how long the restart may wait for this rank, which is probably blocked in a collective."""
        is_saving = self._step > self.lost_at or self._snapshots.snapshot is not None
        return COMMIT_WAIT if is_saving else min(COMMIT_WAIT, 2 * self._step_seconds + RUNNING_STEP_SLACK)

    def secure_later_step(self) -> None:
        """Secure a step that was sealed after SIGTERM, because the program's own handler let training continue."""
        if self._secured_step is not None and self._steps.last_sealed > self._secured_step:
            self._secure(self._settings.exit_wait)

    def _secure(self, timeout: float) -> None:
        """Send a `TerminationRequest`. Without a daemon, the slot headers already record what was sealed."""
        token, step = self._state.token, self._steps.last_sealed
        self._secured_step = step
        if not self._training or token is None or self._link.state is not LinkState.UP or self._state.fenced:
            return
        message = TerminationRequest(token, self._state.identity.rank, step)
        if is_terminating():
            message.exits_within = max(0.0, timeout)
        began = self._clock()
        try:
            reply = self._link.request(message, max(0.0, timeout), patient=False)
        except BaftError as error:
            why, note = str(error), "sealed snapshots remain in memory"
            link_state: object = self._link.state  # it may have changed during the request
            if link_state is LinkState.UP and self._clock() - began >= timeout:
                why = f"the save did not finish within exit_wait ({self._settings.exit_wait:g} s)"
                note = "the daemon continues it, so keep this node running until `baftd status` shows it as durable"
            # After a rank's death, the launcher's SIGTERM races with the error that makes this rank leave anyway.
            log = self._log.debug if self.lost_at >= 0 and link_state is LinkState.CLOSED else self._log.warning
            log("not_safe", step=max(step, self._steps.last_sealed), why=why, note=note)
        else:
            self._secured_step = reply.step if isinstance(reply, Saved) else step
            kept = {"tier": reply.tier, "path": reply.path} if isinstance(reply, Saved) else {"tier": "memory"}
            # After another rank's death, the restart reports the step.
            log = self._log.info if self._state.identity.rank == 0 and self.lost_at < 0 else self._log.debug
            log("safe", step=self._secured_step, **kept)
