"""A rank's session with its node's daemon: the framework-independent API that all adapters build on.

    session = Session.attach("gpt")
    resumed = session.resume()              # rendezvous of all ranks
    ...load resumed.image...
    session.restored()
    for step in range(resumed.step, n):
        ...forward and backward...
        session.fence()                     # staging barrier: finish copying the previous step
        ...update...
        session.boundary(step + 1, updates, sources, small)
    session.finish()

By default, `boundary` and `fence` never raise because of the daemon, a full disk or a torn snapshot. They skip the
snapshot, count it, and warn once per kind of reason. With `strict=True`, the next call raises the error. A job that
stays unprotected is reported repeatedly (see `baft_client.connection.health`).

`Session` is a facade. `baft_client._step` has a whole step in order, and `baft_client._shutdown` the end of a session.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic, Literal, TypeVar, cast

from baft_client._check import CheckedRunner
from baft_client._counts import to_count
from baft_client._shutdown import Shutdown
from baft_client._step import StepRunner
from baft_client.connection._step_state import StepPhase
from baft_client.connection.auto_attach_report import record_no_checkpoint, record_stop
from baft_client.connection.boundaries import Boundaries
from baft_client.connection.handshake import Handshake
from baft_client.connection.health import ProblemReporter
from baft_client.connection.io_thread import IoThread
from baft_client.connection.pins import check_pin
from baft_client.connection.refusal import record_obstacle
from baft_client.connection.session_state import Identity, SessionState
from baft_client.device.copier import StreamCopier
from baft_client.engine.base import EngineHooks
from baft_client.on_demand import COPY_TIMEOUT, OnDemandSaver
from baft_client.policy import Obstacle, Stop
from baft_client.process import exit_status, fork_hooks, sigterm
from baft_client.process._nodes import next_attempt_id
from baft_client.process.check_probe import CheckProbe
from baft_client.process.exit_reason import current_error, describe_error, is_interrupted
from baft_client.process.launcher import find_attempt_id, find_launch, find_rank
from baft_client.process.run_reporter import RunReporter
from baft_client.saving import SAVE_TIMEOUT, StepSaver
from baft_client.snapshot.clock_windows import ClockWindows
from baft_client.snapshot.controller import SnapshotController
from baft_client.snapshot.device_shard import is_large
from baft_client.snapshot.records import Capture
from baft_client.snapshot.registrar import RankDescription
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.shard_writer import ALL_MUTATION_CHECKS
from baft_client.snapshot.skips import SkipReporter
from baft_client.snapshot.standby import Standby
from baft_client.snapshot.standby_budget import Stopwatch
from baft_client.source import Counters, DeviceCounters, Outcome, OutcomeKind, Resumed, Source
from baft_client.windows.recorder import Recorder
from baft_client.windows.step_timings import StepTimings
from baft_client.windows.tracker import Windows
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import check_job_name
from baftd.errors import BaftError, NotResumable, UsageError
from baftd.settings import Settings, load_settings
from baftd.settings.isolation import isolate
from baftd.supervision.rank_file import RankIdentity, Reporting
from baftd.supervision.rank_state import Phase
from baftd.system.procfs import start_time
from baftd.telemetry import get_logger
from baftd.wire.messages import Saved, ScheduleInfo
from baftd.wire.messages.stop import StopNotice

__all__ = ["SAVE_TIMEOUT", "Session", "check_pin"]

_SessionT = TypeVar("_SessionT", bound="Session")
_T = TypeVar("_T")

_OUTAGE_RETRIES = 3
"""The most outages that one forced snapshot waits out. A daemon that keeps crashing must not block it forever."""
_stages: Counter[str] = Counter()
"""How often this process has begun to train each job."""


class _RankField(Generic[_T]):
    """An attribute of a session that is stored in its `RankDescription`."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, session: Session | None, owner: type | None = None) -> _T:
        return cast(_T, self if session is None else getattr(session._rank_info, self._name))

    def __set__(self, session: Session, value: _T) -> None:
        setattr(session._rank_info, self._name, value)


_STOP_NOTICE_TIMEOUT = 15.0


class Session:
    """One rank's session with the daemon. Create it with `attach`.

    Call methods from the training thread only, unless their docstring says otherwise.

    Before the first step boundary, an adapter may set `device`, `stages`, `coordinates`, `schedule`, `updates` and
    `collectives_ok`. During training it opens copy windows through `windows` or `clock_windows` and records events
    with `recorder`.
    """

    device = _RankField[StreamCopier | None]()
    """Copier for tensors in accelerator memory, or None if all tensors are in host memory."""
    stages = _RankField[tuple[int, ...]]()
    """Pipeline stages that this rank holds."""
    coordinates = _RankField[dict[str, int]]()
    """Coordinate of this rank on each named mesh axis."""
    schedule = _RankField[ScheduleInfo | None]()
    """Pipeline schedule that this rank runs, if known."""
    updates = _RankField[Callable[[], int] | None]()
    """Function that returns the number of optimizer updates so far. It may be called from any thread."""
    collectives_ok = _RankField[Callable[[], bool] | None]()
    """Function that returns False if a collective on the device may have been aborted. Any thread may call it.

    A device continues with wrong values after an abort, so device tensors have no standby snapshots without it.
    """
    fetch = _RankField[Callable[[Sequence[Source]], None] | None]()
    """Function that sets the addresses of sources that were collected without one. It requires `disable_standby`.

    It is called when a snapshot begins, with the sources that this rank saves at least in part, or must compare with
    another rank's.
    """
    run_specific = _RankField[list[str]]()
    """Glob patterns for auxiliary state that differs even after an exact resume. `baftd check` skips it."""
    fences_updates = _RankField[bool]()
    """Whether the adapter relies on `fence` alone to protect a snapshot. `baftd check` then verifies that."""
    _reporting = Reporting.STEPS

    def __init__(
        self,
        identity: Identity,
        settings: Settings,
        *,
        strict: bool,
        audit: int,
        engine: str,
        witnesses: frozenset[str] = ALL_MUTATION_CHECKS,
        engine_hooks: EngineHooks | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Initialize the session. Use `attach` instead. `witnesses` and `engine_hooks` exist only for tests."""
        self._rank_info = RankDescription()
        self.job, self.rank, self.world = identity.job, identity.rank, identity.world
        self.incarnation = identity.incarnation
        self.settings = settings
        self.strict = strict
        self._counters = Counters()
        self._prefer = cast(Literal["auto", "native", "python"], engine)
        self._clock = clock
        self._identity = identity
        self._log = get_logger("client").bind(job=self.job, rank=self.rank)
        self._layout = RegisteredLayout(identity, prefer=self._prefer, witnesses=witnesses, hooks=engine_hooks)
        # A fenced attempt must not write, so the I/O thread cancels the copy immediately.
        self._state = SessionState(
            identity,
            on_fenced=self._layout.cancel,
            on_demand=lambda message: self._on_demand.on_message(message),
            on_grant=self._layout.prefault,
            shm_dir=settings.shm_dir,
            accept=settings.accept,
        )
        signals = sigterm.listen(fork_hooks.active_sessions, settings.save_signal)
        self._link = IoThread(
            settings.socket, self._state, clock=clock, signals=signals, signalled=sigterm.handle_wakeup
        )
        self._state.link = self._link
        self._early_resume: Resumed | None = None
        self._handshake = Handshake(settings, self._state, self._link, prefer=self._prefer, clock=clock)
        self._own_checkpoint = self._handshake.own_checkpoint
        self._skips = SkipReporter(self._state, self._counters, strict=strict)
        self.recorder = Recorder()
        """Records the events of each step."""
        self.windows = Windows(self.recorder)
        """Copy windows: periods in which the training thread is blocked anyway."""
        self._timings = StepTimings(self.rank, self.recorder, self.windows, send=self._link.send_best_effort)
        self._snapshots = SnapshotController(
            identity, settings, self._rank_info, layout=self._layout, state=self._state, link=self._link,
            skips=self._skips, counters=self._counters, windows=self.windows, timings=self._timings, audit=audit,
            clock=clock,
            is_terminating=sigterm.is_terminating,
        )  # fmt: skip
        self.clock_windows = ClockWindows(self._snapshots, self._layout, self.windows, self._timings, log=self._log)
        """Timed copy windows, for steps that run as one opaque launch."""
        self._on_demand: OnDemandSaver = OnDemandSaver(settings, self._state, self._link, self._snapshots, clock)
        self._saver = StepSaver(
            settings, self._state, self._link, self._snapshots, self._skips, self._on_demand.is_committed, clock
        )
        self.run_reporter = RunReporter(
            RankIdentity(self.job, self.incarnation, self.rank, self.world, identity.pid, identity.pid_start),
            self._reporting,
        )
        """Reports this rank's progress to `baftd run`."""
        self._state.policy.on_stop = self._report_stop
        self._state.policy.on_obstacle = self._announce_stop
        self._handshake.waiting = self.run_reporter.waiting
        self._state.is_waiting = self.run_reporter.is_waiting
        self._state.work = self.run_reporter.work
        self._snapshots.audit_policy.on_verdict = self.run_reporter.audited
        if self.run_reporter.was_audited:
            self._snapshots.audit_policy.postpone()
        probe = CheckProbe.create(self.job, self.rank, self.world)
        parts = (
            self, self._state, self._link, self._layout, self._snapshots, self._skips, self._on_demand,
            self.clock_windows, self._timings, self._counters, self.run_reporter, ProblemReporter(self._log), clock,
        )  # fmt: skip
        self._check = CheckedRunner(*parts, probe, self._rank_info, self._saver, self._log) if probe else None
        self._runner = self._check or StepRunner(*parts)
        self._shutdown = Shutdown(
            self, self._runner, self._saver, self._handshake, self.windows, self._rank_info, settings, self._log
        )

    def _report_stop(self, error: NotResumable) -> None:
        self.run_reporter.stopped(error)
        record_stop(self.job)

    def _announce_stop(self, obstacle: Obstacle, stop: Stop) -> None:
        record_obstacle(obstacle.message, is_local=obstacle.is_local)
        record_no_checkpoint(self.job)
        if self.world == 1:
            return
        notice = StopNotice(rank=self.rank, boundary=stop.boundary, reason=stop.reason)
        try:
            with self.run_reporter.waiting():
                self._link.request(notice, _STOP_NOTICE_TIMEOUT, patient=False)
        except BaftError as error:
            self._log.warning("stop_not_announced", why=str(error))

    # ------------------------------------------------------------------------------------ set by adapters

    @property
    def gate(self) -> str:
        """The adapter's name for the mechanism that holds back the update, for `baftd status`."""
        return self._timings.gate

    @gate.setter
    def gate(self, value: str) -> None:
        self._timings.gate = value

    # ------------------------------------------------------------------------------------ startup

    @classmethod
    def attach(
        cls: type[_SessionT],
        job: str,
        *,
        rank: int | None = None,
        world: int | None = None,
        incarnation: str | None = None,
        settings: Settings | None = None,
        strict: bool | None = None,
        framework: str = "",
        framework_limit: FrameworkLimit | None = None,
        audit: int | None = None,
        engine: str | None = None,
        witnesses: frozenset[str] = ALL_MUTATION_CHECKS,
        engine_hooks: EngineHooks | None = None,
    ) -> _SessionT:
        """Create a session and start connecting to the daemon in the background.

        Args:
            job: Name of the training job.
            rank: Rank of this process. Together with `world`, overrides the launcher's environment variables.
            world: Number of ranks.
            incarnation: Attempt ID: 32 hex digits shared by all ranks of this run. Adapters broadcast it over their
                process group.
            settings: Settings to use. By default they are loaded the same way as for the CLI.
            strict: Whether a skipped snapshot makes the next call raise. Defaults to the `strict` setting.
            framework: Framework name to show in `baftd status`.
            framework_limit: How many checkpoints the framework would keep, if this session replaces its saves.
            audit: Compare every N-th snapshot with the state byte by byte; 0 disables audits. Defaults to the `audit`
                setting (automatic).
            engine: Copy engine: "auto", "native" or "python". Defaults to the `engine` setting.
            witnesses: Mutation checks to run. For tests only.
            engine_hooks: Fault injection for the copy engine. For tests only.

        Returns:
            The session. Call `resume` next.

        Raises:
            RankError: The rank or world size is missing, inconsistent or out of range, or the ranks share no attempt
                ID.
            JobNameError: The job name is not a valid directory name.
            SettingsError: A setting is invalid.
        """
        check_job_name(job)
        settings = settings if settings is not None else load_settings()
        if isinstance(settings, Mapping | str | os.PathLike):
            raise UsageError(
                f"invalid settings=: expected a Settings object, got {type(settings).__name__}.",
                hint="Create one with baftd.settings.load_settings(), or set BAFTD_* variables or baftd.toml instead.",
            )
        settings = isolate(settings)
        rank_info = find_rank(os.environ, rank=rank, world=world, incarnation=incarnation)
        # These frameworks must have a process group. Without one, each node would train a model of its own.
        if incarnation is None and rank_info.world > 1 and not framework.startswith(("torch", "mindspore", "jax")):
            incarnation = next_attempt_id(os.environ, job)
        attempt_id = find_attempt_id(os.environ, rank_info.world, given=incarnation, random_bytes=secrets.token_bytes)
        strict = settings.strict if strict is None else strict
        identity = Identity(
            job=job,
            rank=rank_info.rank,
            world=rank_info.world,
            incarnation=attempt_id,
            pid=os.getpid(),
            pid_start=start_time(os.getpid()) or 0,
            framework=framework,
            strict=strict,
            exit_wait=settings.exit_wait,
            framework_limit=framework_limit,
        )
        session = cls(
            identity,
            settings,
            strict=strict,
            audit=settings.audit if audit is None else audit,
            engine=settings.engine if engine is None else engine,
            witnesses=witnesses,
            engine_hooks=engine_hooks,
        )
        session._log.debug("attached", world=rank_info.world, source=rank_info.source, socket=str(settings.socket))
        session._link.start()
        fork_hooks.register(session)
        exit_status.on_attach(attempt_id, rank_info.world)
        return session

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        initial_step: int = 0,
        follows_rollback: bool = False,
    ) -> Resumed:
        """Rendezvous with all ranks and get the checkpoint to resume from. Load it, then call `restored`.

        Args:
            fresh: Start at step 0 and ignore existing checkpoints. If no daemon is running, start without one and join
                it when it appears. A restart of this launch resumes instead.
            takeover: Fence a previous run of the job that is still alive instead of waiting for it.
            reshard: Allow a world size or layout that differs from the checkpoint's. `Resumed.shards` then provides the
                shards of all ranks. If one rank passes it, it applies to all.
            timeout: Seconds to wait for the daemon. Defaults to the `connect_timeout` setting.
            initial_step: Steps that the caller's state has already completed. If `Resumed.initial_step` is set, the
                caller must keep that state and count from here. `restored` fails unless all ranks begin at one step.
            follows_rollback: The caller loads the checkpoint whenever `Resumed.initial_step` is 0, even if its own
                state is newer. Without this, `restored` fails if a rollback has abandoned `initial_step`.

        Returns:
            The step to resume from and a reader for its state.

        Raises:
            Unreachable: No daemon was found in time (unless `fresh`), or it stopped responding.
            TryAgain: A previous run of the job is still training.
            NothingRestorable: The job had made progress, but none of its checkpoints can be restored.
            VerificationFailed: The selected shard is corrupt.
            RankError: The daemon has registered another world size, or another process with this rank.
            UsageError: A rollback has abandoned `initial_step`, and the job has no checkpoint.
        """
        self._check_usable()
        if (early := self._early_resume) is not None:
            self._early_resume = None
            return early
        if self._state.phase != "attached":
            raise UsageError("resume() was called twice; a session resumes once.")
        initial_step = to_count(initial_step, "resume(initial_step=)")
        if self._reporting is Reporting.STEPS:  # a script may still open an explicit session to save its state
            sigterm._refuse_next_training(self.job)
        self._state.launch = find_launch(os.environ, _stages[self.job])
        resumed = self._handshake.resume(
            fresh=fresh,
            takeover=takeover,
            reshard=reshard,
            timeout=timeout,
            initial_step=initial_step,
            follows_rollback=follows_rollback,
        )
        step = resumed.initial_step or resumed.step
        self._state.steps.current, self._state.steps.resumed = step, resumed.step
        self.run_reporter.resumed(step, resumed.epoch)
        if self._check is not None:
            self._check.probe.resumed(step)
        with self._state.changed:
            self._state.boundaries = Boundaries(step)
            self._state.progress.record_commit(step)
        self._state.phase = "restoring"
        if self._handshake.plan is None:
            self._start_training()
        return resumed

    @property
    def _is_restart(self) -> bool:
        """See `ResumePlan.is_restart`."""
        plan = self._handshake.plan
        return plan is not None and plan.is_restart

    def _resume_early(self, **options: Any) -> Resumed:
        """Learn which checkpoint wins before a framework loads its own. The next `resume` returns the same result."""
        self._early_resume = self.resume(follows_rollback=True, **options)
        return self._early_resume

    def _start_training(self) -> None:
        _stages[self.job] += 1
        self._state.phase = "training"
        self.run_reporter.set_phase(Phase.TRAINING)

    def restored(self, ok: bool = True, reason: str = "") -> None:
        """Report the result of loading the checkpoint. On success, wait until all ranks have loaded it.

        This closes `Resumed.image` and `Resumed.shards`. Unless the caller has closed the latter, it first reads the
        headers of all ranks' shards, which takes long in a large job.

        Args:
            ok: Whether this rank loaded its state.
            reason: Why loading failed, if `ok` is False.

        Raises:
            UsageError: Called before `resume`.
            Unreachable: The daemon did not respond in time.
            BaftError: Another rank failed to load. The message names the rank.
        """
        if self._state.phase == "training" and self._state.started_without_daemon:
            return
        if self._state.phase != "restoring":
            raise UsageError("restored() must be called after resume().")
        self._handshake.restored(ok, reason)
        if ok:
            self._start_training()

    def _record_data_restore(self, seconds: float) -> None:
        if self._state.phase == "training":  # earlier work belongs to a restart's start or load
            self._state.data_seconds += seconds
            self._link.send_best_effort(self._state.make_ping, now=True)  # ahead of the first step

    def prepare(self, sources: Sequence[Source], small: object) -> None:
        """Have the slots of a large state on a device allocated and pinned while the first step runs. Optional.

        Call this after `restored`, if the first `boundary` is expected to get the same tensors and a `small` of about
        the same size. Set `stages`, `coordinates` and `schedule` first.
        """
        if self.undeclared and is_large(sources):
            with self.run_reporter.waiting():
                self._snapshots.registrar.register_early(self._state.steps.current, sources, small)

    # ------------------------------------------------------------------------------------ every step

    def due(self, step: int, *, ended: bool = False) -> bool:
        """Return whether the snapshot schedule includes the boundary of `step`. See also `needs_state`.

        A boundary is due if it reaches or passes a multiple of the interval.

        Args:
            step: A past or future step. For a future one, boundaries are assumed to be as far apart as they have been.
            ended: `step` has just ended, so it is the next boundary, however far it is from the last.
        """
        return self._state.is_active and self._state.due(step, ended=ended)

    def requested(self, step: int) -> bool:
        """Return whether a signal or the daemon has asked for a snapshot of `step`, which has just ended."""
        return self._state.is_active and self._on_demand.is_requested(step)

    @property
    def undeclared(self) -> bool:
        """Whether the layout is still unregistered, so that `boundary` needs the sources even if no snapshot is due."""
        return self._state.is_active and self._snapshots.registrar.needs_registration

    def needs_state(self, step: int) -> bool:
        """Return whether to end `step` with `boundary`. If not, `pass_by` spares the adapter collecting its state."""
        if not self._state.is_active:
            return False
        if self._on_demand.is_requested(step) or self._snapshots.standby.enabled or self._state.due(step, ended=True):
            return True
        # Registration is retried on only some ranks, so a retry must not run collectives.
        return self._snapshots.registrar.needs_registration and self._on_demand.enabled

    def record_collective(self) -> None:
        """Record that collecting the state ran a collective, so that no rank may collect it at a step of its own."""
        self._on_demand.disable("a state_dict() or checkpoint hook communicates with other ranks")

    def disable_standby(self) -> None:
        """Stage no standby snapshots, because collecting the state slows training. A signal saves the next step."""
        self._snapshots.standby.disable()

    @property
    def standby(self) -> Standby | None:
        """The standby snapshot that the next `fence` will withdraw, if any. See `pass_by`."""
        return self._state.steps.standby

    def taken(self, step: int) -> bool:
        """Return whether a snapshot of `step` was started and has not been dropped.

        If not, `boundary(force=True)` can still take it, as long as the state has not changed.
        """
        return self._state.steps.phase(step) in (StepPhase.COPYING, StepPhase.PENDING, StepPhase.SEALED)

    def gone(self, step: int) -> bool:
        """Return whether this rank has reported `step` as skipped, after which it can no longer be saved."""
        return self._state.steps.last_skipped >= step

    @property
    def fenced(self) -> bool:
        """Whether a newer run of the job has taken over. A fenced process saves no more snapshots."""
        return bool(self._state.fenced)

    @property
    def counters(self) -> Counters:
        """Snapshot statistics of this session."""
        counters, state = self._counters, self._state
        counters.reconnects = max(0, state.connects - 1)
        counters.refused = state.refused
        counters.committed_memory = state.committed.get("memory", 0)
        counters.committed_durable = state.committed.get("durable", 0)
        return counters

    @property
    def device_counters(self) -> DeviceCounters:
        """Statistics of this session's copies from accelerator memory."""
        return self._snapshots.device_counters

    def boundary(
        self,
        step: int,
        updates: int,
        sources: Sequence[Source],
        small: object,
        *,
        recheck: Callable[[], Iterable[tuple[int, ...]]] | None = None,
        force: bool = False,
        gathered: float = 0.0,
        stopwatch: Stopwatch | None = None,
    ) -> Outcome:
        """Mark the end of a step and start its snapshot if one is due.

        The first call after `resume` registers the layout with the daemon even if no snapshot is due. Volatile sources
        and `small` are copied before this returns. The engine copies stable sources in the background until `fence`.
        A step without a snapshot is staged as a standby snapshot (`baft_client.snapshot.standby`).

        Args:
            step: Number of steps completed since the beginning of the job, including this one. It may advance by any
                number of steps, the same on all ranks.
            updates: Number of optimizer updates since the beginning of the job.
            sources: All tensors of this rank, in a fixed order. If the set changes, the call blocks to register it.
            small: Auxiliary (non-tensor) state as a state tree, or a `DeferredAuxState`.
            recheck: Re-reads the identities of all stable sources, in order. Defaults to each source's `witness`.
            force: Ignore the snapshot schedule and wait a few seconds for a slot. This also retries a step that had no
                slot or no daemon, if its state is unchanged. All ranks must force the same step, as `save` and `finish`
                do.
            gathered: Seconds that the caller spent collecting the arguments. They count as stall time.
            stopwatch: Started before the arguments were collected. It measures the cost of a standby snapshot.

        Returns:
            An outcome of kind BEGAN, NOT_DUE or SKIPPED.

        Raises:
            UsageError: Called before `restored` or after the session ended.
            BaftError: In strict mode, an earlier snapshot failed.
        """
        if self._state.phase == "training":
            capture = Capture(step, updates, sources, small, recheck, stopwatch)
            return self._force_boundary(capture, gathered) if force else self._runner.boundary(capture, False, gathered)
        if self._state.phase == "forked":
            return Outcome(OutcomeKind.SKIPPED, step, "forked: this is a child of the training process", code="forked")
        self._check_usable()
        raise UsageError("a step ended before resume() and restored() were called, or after finish().")

    def _force_boundary(self, capture: Capture, gathered: float) -> Outcome:
        """Force a snapshot, and try again if an outage of the daemon has ended the wait for a slot."""
        outages = self._state.outages
        outcome = self._runner.boundary(capture, True, gathered)
        for _ in range(_OUTAGE_RETRIES):
            if self._state.outages == outages or self._state.steps.phase(capture.step) is not StepPhase.RETRYABLE:
                break
            self.reach(self._state.save_timeout)
            outages = self._state.outages
            outcome = self._runner.boundary(capture, True, 0.0)
        return outcome

    def pass_by(self, step: int, *, standby: Standby | None = None, error: str = "") -> None:
        """Mark the end of a step that is not `due`, without collecting its state.

        Args:
            step: Number of steps completed, including this one.
            standby: The value of `standby` before this step's `fence`, if the step had no update. It stays savable.
            error: Why the state could not be collected for a standby snapshot, if that was tried.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        self._runner.pass_by(step, standby, error)

    def reach(self, timeout: float | None = None) -> None:
        """Wait for an unreachable daemon to come back before a forced snapshot.

        `save` and `finish` would wait for it anyway, but could then only keep an older snapshot.

        Args:
            timeout: Maximum wait in seconds, which `connect_timeout` also limits. It applies again if the daemon
                becomes unreachable, or its work stalls, while the snapshot waits for a slot.
        """
        self._state.save_timeout = timeout
        if self._state.phase == "training":
            with self.run_reporter.waiting():
                self._saver.reach(self._state.steps.current, timeout)

    def fence(self, updates: int | None = None) -> Outcome:
        """Run the staging barrier: finish copying the snapshot in progress, check it for mutations and seal it.

        Call this before the state changes. It is cheap and idempotent when no snapshot is in progress.

        For device tensors the host does not wait: later work on the current stream waits for the copy, and the snapshot
        is sealed in the background. Call `wait_for_copies` before changing the state on any other stream.

        Args:
            updates: Current optimizer update count. A snapshot that began at another count is torn.

        Returns:
            An outcome of kind SEALED, PENDING, TORN, SKIPPED or NOTHING.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        return self._runner.fence(updates)

    def save_standby(self) -> bool:
        """Seal the standby snapshot, if it is intact, and return whether the last step now has a snapshot."""
        self._runner.check_gate()
        if self.standby is not None:
            self._on_demand.seal(COPY_TIMEOUT)
        return self.taken(self._state.steps.current)

    def wait_for_copies(self, timeout: float | None = None) -> bool:
        """Wait until the snapshots that `fence` left pending on a device are sealed or dropped.

        Args:
            timeout: Maximum wait in seconds. Defaults to a minute plus one second per 200 MB.

        Returns:
            False if the wait timed out.
        """
        return self._state.phase != "training" or self._snapshots.wait_for_copies(timeout)

    def record_stall(self, began_ns: int) -> None:
        """Charge the snapshot for a wait of the adapter that began at `time.monotonic_ns()` = `began_ns`."""
        waited = time.monotonic_ns() - began_ns
        self._timings.record_stall(waited)
        self._counters.held_seconds += waited * 1e-9

    def skip(self, step: int, reason: str, *, force: bool = False, expected: bool = False) -> None:
        """Skip the snapshot of `step`, or drop it if it is in progress. This aborts the step for the whole job.

        Args:
            step: The step to skip.
            reason: Explanation for the log and the daemon.
            force: Report the skip even if no snapshot is due. At `save` and `finish`, other ranks may take the step
                regardless and would wait for this rank.
            expected: The skip is normal, for example during gradient accumulation, and does not count toward a stall.
        """
        if self._state.phase == "training":
            self._runner.skip(step, reason, force, expected)

    def _withhold(self, step: int, sources: Sequence[Source], small: object) -> Outcome:
        """End a step without a snapshot, quietly. `boundary(force=True)` can still take it."""
        if self._state.phase == "training":
            return self._runner.withhold(step, sources, small)
        return Outcome(OutcomeKind.NOT_DUE, step)

    def record_unsavable(self, step: int, error: BaftError) -> None:
        """Report that the state of `step` could not be collected. Call it before `skip` or `pass_by`.

        `UnsupportedTensor` and `StateTreeError` mark the job as unprotected at once, and other errors if they last.
        """
        self._state.record_unsavable(step, error)

    def cancel(self, reason: str) -> None:
        """Drop the snapshot in progress, if any, and report it as skipped with `reason`."""
        self._runner.cancel(reason)

    @contextmanager
    def paused(self, barrier: Callable[[], None] | None = None) -> Iterator[None]:
        """Suspend snapshots while weights are temporarily changed, for example for EMA evaluation.

        The snapshot in progress is completed first. Steps that end inside the block are skipped. A step that could
        be forced before the block can still be forced after it.

        Args:
            barrier: The adapter's own staging barrier, which runs before `fence`.
        """
        self._state.steps.pausing = True
        try:
            if barrier is not None:
                barrier()
            self.fence()
        finally:
            self._state.steps.pausing = False
        self.wait_for_copies()
        self._timings.atypical = True
        self._state.pause_depth += 1
        try:
            with self.run_reporter.waiting():
                yield
        finally:
            self._state.pause_depth -= 1
            self._timings.atypical = True

    def _check_usable(self) -> None:
        if self._state.phase in ("over", "forked"):
            why = "has ended" if self._state.phase == "over" else "belongs to the parent of this forked process"
            raise UsageError(f"the session of job {self.job}, rank {self.rank}, {why}.")

    # ------------------------------------------------------------------------------------ saving and shutdown

    def settle(self, timeout: float) -> bool:
        """Wait until the newest sealed snapshot is committed in memory and a slot is granted for the next one.

        Intended for tests and short programs. A training loop does not need it.

        Args:
            timeout: Maximum wait in seconds.

        Returns:
            False if the wait timed out.
        """
        with self.run_reporter.waiting():
            return self._saver.settle(timeout)

    def save(self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None) -> Saved:
        """Save the last completed step now. Call this on all ranks at the same step.

        Args:
            durable: Wait for the durable tier. If False, wait only for the in-memory commit.
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.
            pin: Label to move to this checkpoint, which exempts it from retention.

        Returns:
            The step, tier and path of the checkpoint.

        Raises:
            Unreachable: The daemon is not running or did not respond in time.
            Degraded: The step was not saved.
            Fenced: A newer run of the job has taken over.
            UsageError: No durable tier is configured, or `pin` is invalid.
            BaftError: The step was saved but could not be pinned.
        """
        check_pin(pin, durable=durable)
        self._check_usable()
        self.fence()
        self._timings.atypical = True
        with self.run_reporter.waiting():
            if self._check is not None:
                self._check.await_commit()
            return self._saver.save(self._state.steps.current, durable=durable, timeout=timeout, pin=pin)

    def update_small(self, small: object) -> None:
        """Replace the auxiliary state in this step's snapshot, for values that were set between the step and `save`.

        If the snapshot can no longer be updated, a pinned `save` of this step warns and adds a backup pin.
        """
        self._update_snapshot(small, ())

    def _update_snapshot(self, small: object, tensors: Sequence[Source] | None) -> None:
        """Like `update_small`, but also copy some volatile tensors again. None means that they no longer fit."""
        is_current = tensors is not None and self._snapshots.update_aux_state(small, tensors)
        self._saver.pins.stale_step = -1 if is_current else self._state.steps.current

    def finish(self, timeout: float | None = None) -> Saved | None:
        """Finish the job: write the last step to the durable tier, if there is one, and free the slots.

        Waits for all ranks. If the step does not become durable, the process exits with 5 when its work is done.

        Args:
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.

        Returns:
            The final checkpoint. None if the session had already ended, or if finishing failed, which is logged as an
            error.

        Raises:
            BaftError: In strict mode, finishing failed.
        """
        if self._state.phase in ("over", "forked"):
            return None
        return self._shutdown.finish(timeout, strict=self.strict)

    def leave(self, reason: str = "", *, orderly: bool = False) -> None:
        """End the session without finishing the job. In-memory checkpoints are kept.

        Saves the last step within `exit_wait`, unless an update has begun since, then waits at most two seconds for the
        daemon. Snapshot and daemon errors are suppressed.

        Args:
            reason: Explanation to send to the daemon.
            orderly: The job is meant to stop, so monitoring should not report a failure. Implied by Ctrl-C and by
                `sys.exit(0)` in a `with` block.
        """
        if self._state.phase not in ("over", "forked"):
            self._shutdown.leave(reason[:4096], orderly=orderly or is_interrupted())

    def close(self) -> None:
        """Call `leave` unless the session has already ended. Safe to call twice."""
        error = current_error()
        self.leave(describe_error(error) or "closed", orderly=error is None)
        fork_hooks.unregister(self)  # if another thread ended the session, the signal handlers are still installed

    # ------------------------------------------------------------------------------------ termination

    @property
    def exit_wait(self) -> float:
        """Maximum number of seconds by which an early exit may be delayed to save the newest step."""
        return self.settings.exit_wait

    def tell(self) -> None:
        """Handle SIGTERM: request the last finished step from all ranks. Safe from any thread, and never raises."""
        self._on_demand.on_sigterm()
        self.run_reporter.signaled()

    def hurry(self) -> None:
        """Seal the last finished step within `exit_wait`, if it is intact. Safe from any thread, and never raises."""
        self._on_demand.seal(self.exit_wait)

    def wait_safe(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the daemon to secure that step. Safe from any thread, and never raises."""
        self._on_demand.wait_until_safe(timeout)

    def needs_another_step(self) -> bool:
        """Return whether training must continue after SIGTERM, because no step is savable on all ranks yet."""
        return self._on_demand.needs_another_step()

    def on_save_signal(self) -> None:
        """Handle `save_signal`: ask the daemon to save the job. Safe from any thread, and never raises."""
        self._on_demand.on_save_signal()

    # ------------------------------------------------------------------------------------ forks

    def abandon_in_child(self) -> None:
        """Release inherited resources in a forked child, without contacting the daemon or taking any lock."""
        self._shutdown.abandon_in_child()
