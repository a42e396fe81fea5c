"""Session state received from the daemon: fencing token, slot grants, snapshot schedule and commits.

The I/O thread updates it. The training thread reads it under a lock that is held for microseconds.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct

from baft_client.connection._step_state import StepState
from baft_client.connection.auto_attach_report import record_problem
from baft_client.connection.boundaries import Boundaries
from baft_client.connection.health import PERMANENT, ProblemReporter, StallDetector
from baft_client.connection.io_thread import ConnectionHandler, IoThread
from baft_client.connection.outbox import Outbox
from baft_client.connection.refusal import record_obstacle
from baft_client.connection.shared_memory import SharedMemoryMount
from baft_client.policy import FIRST_STEPS, Obstacle, ResumePolicy, Stop
from baftd import __version__
from baftd.checkpoint.model import cadence as model
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.launch import Launch
from baftd.checkpoint.model.overflows import OverflowTracker
from baftd.errors import BaftError, Fenced
from baftd.memory.processes import RecordLock
from baftd.system.procfs import pid_namespace
from baftd.telemetry import get_logger
from baftd.wire.codec import reply_error
from baftd.wire.messages import (
    Ack,
    Begin,
    Cadence,
    Committed,
    CopyPlan,
    Declared,
    ErrorReply,
    Fence,
    Grant,
    Hello,
    Message,
    NoGrant,
    Ping,
    Pong,
    RankLost,
    Reply,
    ReserveBuffers,
    Restored,
    Resume,
    ResumePlan,
    Saved,
    Seal,
    Skip,
    SnapshotRequest,
    Welcome,
    WireToken,
)
from baftd.wire.messages.equality import Comparison, PerRankState
from baftd.wire.messages.idle import IdleReply, IdleRequest
from baftd.wire.messages.keepalive import Problem, Work
from baftd.wire.messages.stop import StopNotice

__all__ = ["Identity", "SessionState"]

SLOT_WORK_PHASES = 4
"""A slot can wait for a digest, a replication and a durable write in turn, and then for the other nodes."""
SLOT_WORK_TIMEOUT = 3600.0
"""Seconds that `take_grant` waits for one of them. It is a backstop for work that is not seen to stall."""
SAVE_TIMEOUT = 600.0
"""Seconds without progress after which `save` and `finish` time out."""
MIN_STALL_SECONDS = 10.0
"""Work that holds a slot may pause this long, whatever the timeout. It is throttled, and reports once per chunk."""
OBSTACLE_TRIES = 2
"""The step boundaries at which a registration or an encoding must fail to stop a new job."""
READ_TRIES = FIRST_STEPS // 2
"""The same for a `state_dict()` that has never worked. It may need a first update."""


class Identity(Struct, frozen=True):
    """The identity that this process presents to the daemon. `incarnation` is the attempt ID."""

    job: str
    rank: int
    world: int
    incarnation: str
    pid: int
    pid_start: int
    framework: str = ""
    strict: bool = False
    exit_wait: float = 0.0
    framework_limit: FrameworkLimit | None = None


class SessionState(ConnectionHandler):
    """Applies the daemon's messages to the session's state. `changed` guards it and is notified of every change."""

    def __init__(
        self,
        identity: Identity,
        *,
        on_fenced: Callable[[], None],
        on_demand: Callable[[RankLost | SnapshotRequest], None],
        on_grant: Callable[[Grant], None] = lambda _: None,
        shm_dir: Path | None = None,
        accept: Collection[str] = (),
    ) -> None:
        """Initialize the state. The callbacks run in the I/O thread.

        Args:
            identity: Identity of this process.
            on_fenced: Called when this process must stop writing.
            on_demand: Called with each message that asks for a snapshot outside the schedule.
            on_grant: Called with each slot grant.
            shm_dir: Where the daemon's shared memory may be mounted, if not at the daemon's own path.
        """
        self.identity = identity
        self.changed = threading.Condition()
        self.phase: Literal["attached", "restoring", "training", "over", "forked"] = "attached"
        self.steps: StepState[Any, Any] = StepState()
        self.token: WireToken | None = None
        self.fenced: str = ""
        """Why this process was fenced and must not write, or an empty string."""
        self.rejection: BaftError | None = None
        """The error with which the daemon rejected the last handshake, if any."""
        self.comparison: Comparison | None = None
        self.must_register = False
        """Whether the layout must be registered again because the daemon does not have it."""
        self.no_grant_reason = ""
        """The daemon's explanation of why no slot is granted."""
        self.allocating = False
        """Whether the daemon is allocating the memory of a slot, which it will then grant."""
        self.grant_pending = False
        """See `NoGrant.pending`."""
        self.save_timeout: float | None = None
        """The `timeout` of the running `save` or `finish`, which also applies to its snapshot."""
        self.plan: CopyPlan | None = None
        """The newest copy plan for the registered layout. It applies from the next step and survives outages."""
        self.late_plan: ResumePlan | None = None
        """The daemon's reply to a session that has started without it."""
        self.committed: dict[str, int] = {}
        self.data_seconds = 0.0
        self.overflows = OverflowTracker()
        self.policy = ResumePolicy(identity.job, accept, has_other_ranks=identity.world > 1)
        self.needs_slot = False
        """See `Ping.needs_slot`."""
        self.pause_depth = 0
        """The number of open `paused()` blocks."""
        self.is_waiting: Callable[[], bool] = bool
        """Returns `Ping.waiting`."""
        self.work: Callable[[], Work | None] = lambda: None
        """Returns `Ping.work`."""
        self.unpinned_slots: Callable[[], list[int]] = list
        """Returns `Ping.unpinned`."""
        self.buffer_bytes = 0
        """The size of this rank's bounce buffers."""
        self.progress = StallDetector()
        """Guarded by `changed`."""
        self.aborted: tuple[int, str] | None = None
        """The newest step that can no longer be committed, and the reason."""
        self.refusal = (0, "")
        """The newest step whose sealed snapshot the daemon has refused or quarantined, and the reason."""
        self._daemon_problems: list[Problem] = []
        self.refused = 0
        """Number of one-way messages that the daemon rejected."""
        self.outages = 0
        self.connects = 0
        self.fixed_interval = False
        """Whether the daemon has a configured `interval`."""
        self.overhead_budget = 0.0
        """The daemon's setting, or 0 if it is unknown."""
        self.started_without_daemon = False
        """Whether training started without a daemon (`fresh=True`) and should join one when it appears."""
        self.launch = Launch()
        """How this process was started, from `resume()` on."""
        self.link: IoThread | None = None
        self.outbox = Outbox(self._post)
        """The way to send Seal and Skip messages."""
        self.failures = 0
        self._on_fenced = on_fenced
        self._on_demand = on_demand
        self._on_grant = on_grant
        self._grants: OrderedDict[int, Grant] = OrderedDict()
        self.staged_grant: Grant | None = None
        """The grant whose slot was last used for a standby snapshot."""
        self._slot_count = 0
        self._declared: Declared | None = None
        """The reply to the latest layout registration, unless the daemon has invalidated it since."""
        self._used: dict[int, int] = {}
        self._cadence: model.SnapshotCadence | None = None
        self._stale_plan: CopyPlan | None = None
        """The plan that was current when the latest layout registration began."""
        self._plan_generation = 0
        """Generation of the newest plan for this connection and layout. A restarted daemon resets the count."""
        self.boundaries = Boundaries()
        """Changed only by the training thread, under `changed`."""
        self.late_cadences = 0
        """Number of times that a schedule arrived after this rank had passed a step that it includes."""
        self._mount = SharedMemoryMount(shm_dir)
        self._lock: RecordLock | None = None
        self._locked = (0, 0)
        self._log = get_logger("client").bind(job=identity.job, rank=identity.rank)
        self._faults = ProblemReporter(self._log)

    # ------------------------------------------------------------ for the training thread

    @property
    def is_active(self) -> bool:
        """Whether step boundaries take snapshots."""
        return self.phase == "training" and not self.pause_depth and not self.fenced

    def record_unsavable(self, step: int, error: BaftError) -> None:
        """Count state that could not be read or encoded toward a stall, even if no snapshot is due."""
        with self.changed:
            self.progress.record_skip(step, error.code, str(error), time.monotonic())
        self.record_bad_state(error)

    def record_bad_state(self, error: BaftError) -> None:
        """Report state that could not be read or encoded to the policy."""
        is_permanent = error.code in PERMANENT
        obstacle = Obstacle("state_not_savable", str(error))
        can_stop = self.record_obstacle(obstacle, tries=OBSTACLE_TRIES if is_permanent else READ_TRIES)
        if is_permanent and not can_stop:
            record_problem(self.identity.job, str(error))

    def record_obstacle(self, obstacle: Obstacle, *, tries: int = OBSTACLE_TRIES) -> bool:
        """See `ResumePolicy.note_obstacle`."""
        can_stop = self.policy.note_obstacle(obstacle, tries=tries)
        if can_stop and self.identity.strict:  # the session raises the error itself, before the policy does
            record_obstacle(obstacle.message, is_local=obstacle.is_local)
        return can_stop

    def problems(self) -> list[Problem]:
        """Return the reasons why this rank's work is not protected."""
        if self.fenced:
            return [Problem("fenced", f"this process is fenced and saves no checkpoints: {self.fenced}")]
        stall = self.progress.stall
        return self._daemon_problems if stall is None else [Problem("no_commit", stall.message), *self._daemon_problems]

    def due(self, step: int, *, ended: bool = False) -> bool:
        """See `Session.due`. True without a schedule."""
        with self.changed:
            previous = self.boundaries.before(step)
            if not ended:
                previous = max(previous, step - self.boundaries.max_stride)
            return self._cadence is None or self._cadence.is_due(step, previous)

    def interval_at(self, step: int) -> int:
        """Return the scheduled snapshot interval at `step`, in steps."""
        known = self._cadence
        return 1 if known is None else known.at(step).every

    @property
    def cadence(self) -> tuple[int, int, int]:
        """This rank's snapshot schedule as (from_step, every, probe). `every` is 0 if none has been received."""
        known = self._cadence
        return (0, 0, 0) if known is None else (known.from_step, known.every, known.probe)

    def record_boundary(self, step: int) -> None:
        """Record a boundary that `enter_step` does not see."""
        with self.changed:
            self.boundaries.add(step)

    def enter_step(self, step: int, *, force: bool = False) -> bool:
        """Record that the rank reached `step` and return whether to snapshot it.

        Unlike with `due`, the decision is final.
        """
        with self.changed:
            missed = self.steps.enter(step, force=force)
            self.boundaries.add(step)
            due = force or self._cadence is None or self._cadence.is_due(step, self.boundaries.before(step))
        if missed:
            self._report_missed(missed)
        return due

    def abort_retryable_step(self, keep: int | None) -> None:
        """Report what `StepState.close_step` aborts."""
        with self.changed:
            skip, missed = self.steps.close_step(keep)
        if skip is not None:
            self.outbox.post(skip)
        self._report_missed(missed)

    def take_grant(self, timeout: float = 0.0) -> Grant | None:
        """Take the oldest slot grant, waiting up to `timeout` seconds. It is consumed even if the snapshot fails.

        A caller that waits at all also waits while `expects_grant`, unless the work stalls for `save_timeout`.
        """
        for _ in range(SLOT_WORK_PHASES if timeout else 0):
            if self.wait_for(lambda: bool(self._grants or self.fenced), timeout) or not self.expects_grant:
                break
            if not self._wait_for_slot_work():
                break
        with self.changed:
            if not self._grants:
                return None
            slot, grant = self._grants.popitem(last=False)
            self._used[slot] = grant.generation
            return grant

    def _wait_for_slot_work(self) -> bool:
        """Wait while a grant is expected. Return False if the work has stalled, for example on a lost node."""
        limit = SAVE_TIMEOUT if self.save_timeout is None else max(self.save_timeout, MIN_STALL_SECONDS)
        idle, remaining = 0.0, SLOT_WORK_TIMEOUT
        while idle < limit:
            wait = min(limit - idle, remaining)
            remaining -= wait
            has_ended = self.wait_for(lambda: bool(self._grants or self.fenced) or not self.expects_grant, wait)
            if has_ended or not remaining:
                return True
            idle = 0.0 if self.allocating else self._query_idle_seconds(limit)  # The daemon cannot observe pinning.
        self.no_grant_reason = f"no node has moved checkpoint data for {limit:g} s, and {self.no_grant_reason}"
        return False

    def _query_idle_seconds(self, limit: float) -> float:
        assert self.link is not None
        try:
            reply = self.link.request(IdleRequest(limit), limit, patient=False)
        except BaftError as error:  # The daemon is away, which ends the wait.
            self._log.debug("progress_unknown", why=str(error))
            return 0.0
        return reply.seconds if isinstance(reply, IdleReply) else 0.0

    @property
    def expects_grant(self) -> bool:
        """Whether the daemon is working on a slot that it will grant afterward."""
        return self.allocating or self.grant_pending

    @property
    def next_grant(self) -> Grant | None:
        """The grant that `take_grant` would return now, if any."""
        with self.changed:
            return next(iter(self._grants.values()), None)

    def wait_for_grant(self, timeout: float) -> Grant | None:
        """Wait up to `timeout` seconds for `next_grant`, as long as the daemon is connected. Any thread."""
        self.wait_for(lambda: bool(self._grants or self.fenced) or self.outages >= self.connects, timeout)
        return self.next_grant

    def claim_grant(self, slot: int, generation: int) -> bool:
        """Take the grant for a slot that was staged earlier. Return False if it has been revoked. Any thread."""
        with self.changed:
            grant = self._grants.get(slot)
            if grant is None or grant.generation != generation:
                return False
            self._grants.move_to_end(slot, last=False)
            return self.take_grant() is grant

    def wait_for(self, condition: Callable[[], bool], timeout: float) -> bool:
        """Wait up to `timeout` seconds for a condition on this state, and return whether it holds."""
        with self.changed:
            return self.changed.wait_for(condition, timeout)

    def wait_for_change(self, seconds: float) -> None:
        """Wait up to `seconds` for any update from the daemon."""
        with self.changed:
            self.changed.wait(seconds)

    @property
    def granted(self) -> int:
        """Number of slots that may be filled."""
        return len(self._grants)

    @property
    def has_used_all_slots(self) -> bool:
        """Whether every slot of the layout has been filled once, which shows that all of them are allocated."""
        return len(self._used) >= self._slot_count

    def begin_registration(self) -> None:
        """Mark the current copy plan as stale before a layout is registered.

        A plan for the new layout may arrive before the training thread has mapped the new slots, and must be kept.
        """
        with self.changed:
            self._stale_plan, self._plan_generation = self.plan, 0

    def end_registration(self, reply: Declared) -> None:
        """Apply the reply to a layout registration, once its slots are mapped."""
        with self.changed:
            self.must_register = self._declared is not reply
            if self.plan is self._stale_plan:
                self.plan, self._plan_generation = None, 0
            self._stale_plan = None
            missed = self._apply_cadence(reply.cadence)
            self.changed.notify_all()
        self._report_missed(missed)

    def set_token(self, token: WireToken) -> None:
        """Store the fencing token from the rendezvous."""
        with self.changed:
            self.token = token
            self.steps.entered = self.steps.forced = self.steps.missed = 0
            self.changed.notify_all()

    def _post(self, message: Message) -> None:
        assert self.link is not None
        self.link.post(message)

    def release(self) -> None:
        """Release the record lock."""
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def abandon_in_child(self) -> None:
        """Reset the state in a forked child, which does not own the parent's record lock. Takes no lock."""
        self.changed = threading.Condition()
        self._grants = OrderedDict()
        self.fenced = "this is a forked child of the training process"
        if self._lock is not None:
            self._lock.forget()
            self._lock = None

    # ------------------------------------------------------------ in the I/O thread

    def make_hello(self) -> Hello:
        identity = self.identity
        return Hello(
            job=identity.job,
            rank=identity.rank,
            world=identity.world,
            incarnation=identity.incarnation,
            pid=identity.pid,
            pid_start=identity.pid_start,
            framework=identity.framework,
            client_version=__version__,
            token=self.token,
            strict=identity.strict,
            pid_namespace=pid_namespace(),
            exit_wait=identity.exit_wait,
            framework_limit=identity.framework_limit,
        )

    def localize(self, reply: Reply) -> Reply:
        if isinstance(reply, Welcome):
            self._mount.locate(reply)
        return self._mount.translate(reply)

    def make_ping(self) -> Ping:
        paused, waiting = self.pause_depth > 0, self.is_waiting()
        return Ping(
            stall=self.progress.stall,
            paused=paused,
            waiting=waiting,
            cpu_seconds=time.process_time(),
            work=self.work(),
            unpinned=self.unpinned_slots(),
            data_seconds=self.data_seconds,
            overflows=self.overflows.report,
            needs_slot=self.needs_slot,
            accepted=self.policy.accepted,
            unrepaired=self.policy.unrepaired,
        )

    def on_pong(self, pong: Pong) -> None:
        problems = self._faults.report_host_faults(pong.problems, time.monotonic())
        with self.changed:
            # Every rank detects a stall itself, and learns of its end sooner than from a heartbeat.
            self._daemon_problems = [problem for problem in problems if problem.kind != "no_commit"]
        self.record_failed_steps(pong)

    def record_failed_steps(self, reply: Pong | Saved) -> None:
        """Record why steps were not committed. Warn about a refused one, unless the last had the same reason."""
        with self.changed:
            known, self.aborted = self.refusal, reply.aborted
            if reply.aborted is not None:
                self.progress.record_abort(*reply.aborted)
            if reply.refused is not None and reply.refused[0] >= known[0]:
                self.refusal = reply.refused
            step, reason = self.refusal
            if step > max(known[0], self.progress.committed):
                self.progress.record_skip(step, "refused", reason, time.monotonic())
            self.changed.notify_all()
        if re.sub(r"[0-9]+", "#", reason) != re.sub(r"[0-9]+", "#", known[1]):
            self._log.warning("skipped", step=step, kind="refused", why=reason)

    def on_connected(self, welcome: Welcome) -> None:
        self._hold_lock(welcome.lock_path and self._mount.path(welcome.lock_path))
        with self.changed:
            again = self.connects > 0
            self.connects += 1
            self.fixed_interval, self.overhead_budget = welcome.fixed_interval, welcome.overhead_budget
            self.rejection = None
            self._plan_generation = 0
            self._drop_unused_grants()
            self.changed.notify_all()
        if self.buffer_bytes:
            self.report_buffers()
        if again:
            self._log.info("daemon_back", node=welcome.node, daemon=welcome.daemon_version)
        if welcome.fenced:
            self._fence("a newer run of the job has taken over")
        elif self.started_without_daemon and self.token is None:
            self._join_late()

    def report_buffers(self) -> None:
        """Send `buffer_bytes` to the daemon, without waiting. Any thread."""
        if self.link is not None and self.phase == "training":
            self.link.send_best_effort(lambda: ReserveBuffers(self.buffer_bytes), now=True)

    def _drop_unused_grants(self) -> None:
        """Drop the grants that the daemon repeats after a handshake, except the one that holds a standby snapshot."""
        self._grants = OrderedDict(item for item in self._grants.items() if item[1] == self.staged_grant)

    def _hold_lock(self, path: str) -> None:
        """Acquire the record lock whose release tells the daemon that this process has died.

        The file is opened only once, because closing any descriptor for it would release the lock.
        """
        if not path:
            return
        try:
            found = os.stat(path)
            if self._lock is not None and (found.st_dev, found.st_ino) == self._locked:
                return
            self.release()
            lock = RecordLock(path)
            if not lock.acquire():
                why = "another process holds it, such as an earlier run that is still alive"
                self._log.warning("no_record_lock", path=path, why=why)
                return
            self._lock = lock
            self._locked = (found.st_dev, found.st_ino)
        except (OSError, BaftError) as error:
            # The daemon can still detect this process's death through its pidfd or its connection.
            self._log.warning("no_record_lock", path=path, why=str(error))

    def on_rejected(self, error: BaftError) -> None:
        with self.changed:
            first = self.rejection is None or self.rejection.message != error.message
            self.rejection = error
            self.changed.notify_all()
        if isinstance(error, Fenced):
            self._fence(error.message)
        elif first:
            self._log.warning("turned_away", why=str(error))

    def on_disconnected(self, why: str) -> None:
        with self.changed:
            self.outages += 1
            self.allocating = self.grant_pending = False
            self._drop_unused_grants()
            self.changed.notify_all()
        self._log.warning("daemon_away", why=why, note="training continues without snapshots until it is back")

    def on_error(self, error: BaseException) -> None:
        self.failures += 1
        self._log.error("io_thread_failed", why=f"{type(error).__name__}: {error}")

    def on_message(self, reply: Reply) -> None:
        if isinstance(reply, ErrorReply):
            self._handle_error_reply(reply)
            return
        token = getattr(reply, "token", None)
        if token is not None and token != self.token:
            # A Fence carries the newer token. Ignore all other messages for another attempt.
            if isinstance(reply, Fence) and self.token is not None and token.epoch > self.token.epoch:
                self._fence(reply.reason)
            return
        missed = None
        with self.changed:
            if isinstance(reply, Grant):
                self._add_grant(reply)
            elif isinstance(reply, NoGrant):
                self.no_grant_reason = reply.reason
                self.allocating, self.grant_pending = reply.allocating, reply.pending
            elif isinstance(reply, Declared):
                self._on_declared(reply)
            elif isinstance(reply, Cadence):
                missed = self._apply_cadence(reply)
            elif isinstance(reply, Comparison):
                self.comparison = reply
            elif isinstance(reply, CopyPlan):
                if reply.rank == self.identity.rank and reply.generation > self._plan_generation:
                    self.plan, self._plan_generation = reply, reply.generation
            elif isinstance(reply, Committed):
                self.committed[reply.tier] = max(reply.step, self.committed.get(reply.tier, 0))
                self.progress.record_commit(reply.step)
                if reply.tier == "durable":
                    self._daemon_problems = [problem for problem in self._daemon_problems if problem.kind != "durable"]
            self.changed.notify_all()
        self._report_missed(missed)
        if isinstance(reply, Fence):
            self._fence(reply.reason)
        elif isinstance(reply, PerRankState):
            self._log.warning("per_rank_state", why=reply.message, note="it resumes exactly, but cannot be resharded")
        elif isinstance(reply, StopNotice):
            self.policy.note_stop(Stop(reply.boundary, reply.reason, reply.rank))
        elif isinstance(reply, RankLost | SnapshotRequest):
            self._on_demand(reply)
        elif isinstance(reply, Grant):
            self._on_grant(reply)
        elif isinstance(reply, Committed) and reply.tier == "memory" and self.link is not None:
            step = reply.step
            self.link.acknowledge(lambda message: _step_of(message) <= step)

    def _add_grant(self, grant: Grant) -> None:
        if self._declared is not None and all(one.slot != grant.slot for one in self._declared.slots):
            self._invalidate_registration()
        elif grant.generation > self._used.get(grant.slot, -1):
            self._grants[grant.slot] = grant
            self.no_grant_reason, self.allocating, self.grant_pending = "", False, False

    def _on_declared(self, reply: Declared) -> None:
        self._declared = reply
        self._slot_count = len(reply.slots)
        self.progress.shard_bytes = max((slot.bytes for slot in reply.slots), default=0)
        self._grants.clear()  # they are for slots that are being replaced
        self._used.clear()
        for grant in reply.grants:
            self._add_grant(grant)

    def _invalidate_registration(self) -> None:
        """Make the training thread register again, even if it is still mapping the slots of the last reply."""
        self.must_register, self._declared = True, None
        self._grants.clear()

    def _apply_cadence(self, message: Cadence) -> int | None:
        """Install a schedule.

        Return the newest step in it that this rank has already passed without a snapshot, if any.
        """
        cadence = model.SnapshotCadence(
            message.from_step,
            message.every,
            message.probe,
            tuple(model.SnapshotCadence(*earlier) for earlier in message.earlier),
        )
        previous, self._cadence, boundaries = self._cadence, cadence, self.boundaries
        missed = None if previous is None else cadence.missed(previous, self.steps.entered, boundaries.recent)
        if missed is not None and missed == self.steps.entered != self.steps.forced:
            self.steps.missed = missed  # the state is still intact, so `save` or `finish` can take it
            assert previous is not None
            missed = cadence.missed(previous, boundaries.before(missed), boundaries.recent)
        return missed if missed != self.steps.forced else None

    def _report_missed(self, step: int | None) -> None:
        """Report a missed step as skipped, so that the other ranks' snapshots of it do not stay pending."""
        if not step or self.token is None or self.link is None or self.fenced:
            return
        self.late_cadences += 1
        why = f"cadence: the snapshot schedule that includes step {step} arrived too late"
        log = self._log.warning if self.fixed_interval else self._log.debug
        log("cadence_heard_late", step=step, note="this step and earlier ones cannot be committed")
        self.steps.record_skip(step)
        stride = self.boundaries.max_stride
        skip = Skip(token=self.token, rank=self.identity.rank, step=step, reason=why, kind="cadence", max_stride=stride)
        self.outbox.post(skip)

    def _handle_error_reply(self, reply: ErrorReply) -> None:
        error = reply_error(reply)
        if isinstance(error, Fenced):
            self._fence(error.message)
            return
        with self.changed:
            if reply.must_register:
                self._invalidate_registration()
            else:
                self.refused += 1
            self.changed.notify_all()
        if not reply.must_register:
            self._log.warning("refused", field=reply.field, why=str(error))

    def _fence(self, reason: str) -> None:
        with self.changed:
            if self.fenced:
                return
            self.fenced = reason
            self._grants.clear()
            self.changed.notify_all()
        self._log.warning(
            "fenced",
            why=reason,
            note="this process takes no more snapshots; it may continue, but its work is not saved",
        )
        self._on_fenced()

    # ------------------------------------------------------------ joining after training began

    def _join_late(self) -> None:
        assert self.link is not None
        link, identity = self.link, self.identity

        def on_plan(reply: Reply | BaftError) -> None:
            if isinstance(reply, ResumePlan):
                self.late_plan = reply
                token = reply.token
                link.request_async(
                    Restored(token=token, rank=identity.rank, step=0, ok=True, initial_step=self.steps.initial),
                    lambda answer: on_joined(answer, token),
                )
            else:
                self._log.warning("cannot_join", why=str(reply), note="training continues without snapshots")

        def on_joined(reply: Reply | BaftError, token: WireToken) -> None:
            if isinstance(reply, Ack):
                self.set_token(token)
                self._log.info("joined", epoch=token.epoch)
            else:
                self._log.warning("cannot_join", why=str(reply), note="training continues without snapshots")

        link.request_async(Resume(job=identity.job, rank=identity.rank, fresh=True, launch=self.launch), on_plan)


def _step_of(message: Message) -> int:
    return message.step if isinstance(message, Begin | Seal | Skip) else -1
