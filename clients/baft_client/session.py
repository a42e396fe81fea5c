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
"""

from __future__ import annotations

import contextlib
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Literal, TypeVar, cast

from baft_client.connection.auto_attach_report import record_no_checkpoint
from baft_client.connection.boundaries import Boundaries
from baft_client.connection.handshake import Handshake
from baft_client.connection.health import ProblemReporter
from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.pins import check_pin
from baft_client.connection.state import Identity, SessionState
from baft_client.device.blocking import DeviceCopier
from baft_client.device.copier import StreamCopier
from baft_client.engine.base import EngineHooks
from baft_client.on_demand import COPY_TIMEOUT, OnDemandSaver
from baft_client.process import fork_hooks, sigterm
from baft_client.process.check_probe import CheckProbe
from baft_client.process.exit_reason import current_error, describe_error, is_interrupted
from baft_client.process.launcher import find_attempt_id, find_rank
from baft_client.process.run_reporter import RunReporter
from baft_client.saving import SAVE_TIMEOUT, StepSaver
from baft_client.snapshot.clock_windows import ClockWindows
from baft_client.snapshot.controller import SnapshotController
from baft_client.snapshot.records import Snapshot
from baft_client.snapshot.registrar import RankDescription
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.save_log import log_finished
from baft_client.snapshot.shard_writer import ALL_MUTATION_CHECKS
from baft_client.snapshot.skips import SkipReporter
from baft_client.snapshot.standby import Standby
from baft_client.snapshot.standby_budget import Stopwatch
from baft_client.source import Counters, DeviceCounters, Outcome, OutcomeKind, Resumed, Source
from baft_client.windows.recorder import Recorder
from baft_client.windows.step_timings import StepTimings
from baft_client.windows.tracker import Windows
from baftd.checkpoint.model.ids import check_job_name
from baftd.errors import BaftError, Degraded, Fenced, UsageError
from baftd.settings import Settings, load_settings
from baftd.settings.isolation import isolate
from baftd.supervision.rank_file import RankIdentity
from baftd.supervision.rank_state import Phase
from baftd.system.procfs import start_time
from baftd.telemetry import get_logger
from baftd.wire.messages import Leave, Saved, ScheduleInfo

__all__ = ["SAVE_TIMEOUT", "Session", "check_pin"]

LEAVE_TIMEOUT = 2.0

_retained: list[object] = []
"""Objects that outlive their session, because freeing them would call a stuck device, or the parent's device."""

_SessionT = TypeVar("_SessionT", bound="Session")


class Session:
    """One rank's session with the daemon. Create it with `attach`.

    Call methods from the training thread only, unless their docstring says otherwise.

    Before the first step boundary, an adapter may set `device`, `stages`, `coordinates`, `schedule`, `updates` and
    `collectives_ok`. During training it opens copy windows through `windows` or `clock_windows` and records events
    with `recorder`.
    """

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
        )
        signals = sigterm.listen(fork_hooks.active_sessions, settings.save_signal)
        self._link = IoThread(
            settings.socket, self._state, clock=clock, signals=signals, signalled=sigterm.handle_wakeup
        )
        self._state.link = self._link
        self._handshake = Handshake(settings, self._state, self._link, prefer=self._prefer, clock=clock)
        self._skips = SkipReporter(self._state, self._counters, strict=strict, post=self._state.outbox.post)
        self._phase: Literal["attached", "restoring", "training", "over", "forked"] = "attached"
        self.recorder = Recorder()
        """Records the events of each step."""
        self.windows = Windows(self.recorder)
        """Copy windows: periods in which the training thread is blocked anyway."""
        self._timings = StepTimings(self.rank, self.recorder, self.windows, send=self._link.send_best_effort)
        self._snapshots = SnapshotController(
            identity, settings, self._rank_info, layout=self._layout, state=self._state, link=self._link,
            skips=self._skips, counters=self._counters, windows=self.windows, timings=self._timings, audit=audit,
            clock=clock,
        )  # fmt: skip
        self.clock_windows = ClockWindows(self._snapshots, self._layout, self.windows, self._timings, log=self._log)
        """Timed copy windows, for steps that run as one opaque launch."""
        self._on_demand: OnDemandSaver = OnDemandSaver(settings, self._state, self._link, self._snapshots, clock)
        self._saver = StepSaver(
            settings, self._state, self._link, self._snapshots, self._skips, self._on_demand.is_committed, clock
        )
        self._reporter = ProblemReporter(self._log)
        self._step = self._resumed_step = 0
        self.run_reporter = RunReporter(
            RankIdentity(self.job, self.incarnation, self.rank, self.world, identity.pid, identity.pid_start)
        )
        """Reports this rank's progress to `baftd run`."""
        self._state.is_waiting = self.run_reporter.is_waiting
        self.run_specific = ["extra.baftd.training.record"]  # auto-attach's record has the ID of the run
        """Glob patterns for auxiliary state that differs even after an exact resume. `baftd check` skips it."""
        self.fences_updates = False
        """Whether the adapter relies on `fence` alone to protect a snapshot. `baftd check` then verifies that."""
        self._probe = CheckProbe.create(self.job, self.rank, self.world)
        """Reports every snapshot to `baftd check`, if that started this process."""
        self._sealed_early: Snapshot | None = None
        """The check's last snapshot, until the point at which a run without the check would have sealed it."""
        self._torn_in_a_row = 0

    # ------------------------------------------------------------------------------------ set by adapters

    @property
    def device(self) -> StreamCopier | DeviceCopier | None:
        """Copier for tensors in accelerator memory, or None if all tensors are in host memory."""
        return self._rank_info.device

    @device.setter
    def device(self, value: StreamCopier | DeviceCopier | None) -> None:
        self._rank_info.device = value

    @property
    def gate(self) -> str:
        """The adapter's name for the mechanism that holds back the update, for `baftd status`."""
        return self._timings.gate

    @gate.setter
    def gate(self, value: str) -> None:
        self._timings.gate = value

    @property
    def stages(self) -> tuple[int, ...]:
        """Pipeline stages that this rank holds."""
        return self._rank_info.stages

    @stages.setter
    def stages(self, value: tuple[int, ...]) -> None:
        self._rank_info.stages = value

    @property
    def coordinates(self) -> dict[str, int]:
        """Coordinate of this rank on each named mesh axis."""
        return self._rank_info.coordinates

    @coordinates.setter
    def coordinates(self, value: dict[str, int]) -> None:
        self._rank_info.coordinates = value

    @property
    def schedule(self) -> ScheduleInfo | None:
        """Pipeline schedule that this rank runs, if known."""
        return self._rank_info.schedule

    @schedule.setter
    def schedule(self, value: ScheduleInfo | None) -> None:
        self._rank_info.schedule = value

    @property
    def updates(self) -> Callable[[], int] | None:
        """Function that returns the number of optimizer updates so far. It may be called from any thread."""
        return self._rank_info.updates

    @updates.setter
    def updates(self, value: Callable[[], int] | None) -> None:
        self._rank_info.updates = value

    @property
    def collectives_ok(self) -> Callable[[], bool] | None:
        """Function that returns False if a collective on the device may have been aborted. Any thread may call it.

        A device continues with wrong values after an abort, so device tensors have no standby snapshots without it.
        """
        return self._rank_info.collectives_ok

    @collectives_ok.setter
    def collectives_ok(self, value: Callable[[], bool] | None) -> None:
        self._rank_info.collectives_ok = value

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
        session._log.info("attached", world=rank_info.world, source=rank_info.source, socket=str(settings.socket))
        session._link.start()
        fork_hooks.register(session)
        return session

    def resume(
        self, *, fresh: bool = False, takeover: bool = False, reshard: bool = False, timeout: float | None = None
    ) -> Resumed:
        """Rendezvous with all ranks and get the checkpoint to resume from. Load it, then call `restored`.

        Args:
            fresh: Start at step 0 and ignore existing checkpoints. If no daemon is running, start without one and join
                it when it appears.
            takeover: Fence a previous run of the job that is still alive instead of waiting for it.
            reshard: Allow a world size or layout that differs from the checkpoint's. `Resumed.shards` then provides the
                shards of all ranks. If one rank passes it, it applies to all.
            timeout: Seconds to wait for the daemon. Defaults to the `connect_timeout` setting.

        Returns:
            The step to resume from and a reader for its state.

        Raises:
            Unreachable: No daemon was found in time (unless `fresh`), or it stopped responding.
            TryAgain: A previous run of the job is still training.
            NothingRestorable: The job had made progress, but none of its checkpoints can be restored.
            VerificationFailed: The selected shard is corrupt.
            RankError: The daemon has registered another world size, or another process with this rank.
        """
        self._check_usable()
        if self._phase != "attached":
            raise UsageError("resume() was called twice; a session resumes once.")
        resumed = self._handshake.resume(fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout)
        self._step = self._resumed_step = resumed.step
        self.run_reporter.resumed(resumed.step, resumed.epoch)
        if self._probe is not None:
            self._probe.resumed(resumed.step)
        with self._state.changed:
            self._state.boundaries = Boundaries(resumed.step)
            self._state.progress.record_commit(resumed.step)
        self._phase = "restoring"
        if self._handshake.plan is None:
            self._start_training()
        return resumed

    def _start_training(self) -> None:
        self._phase = "training"
        self.run_reporter.set_phase(Phase.TRAINING)
        self._on_demand.start(self._resumed_step)

    def restored(self, ok: bool = True, reason: str = "") -> None:
        """Report the result of loading the checkpoint. On success, wait until all ranks have loaded it.

        This closes `Resumed.image` and `Resumed.shards`.

        Args:
            ok: Whether this rank loaded its state.
            reason: Why loading failed, if `ok` is False.

        Raises:
            UsageError: Called before `resume`.
            Unreachable: The daemon did not respond in time.
            BaftError: Another rank failed to load. The message names the rank.
        """
        if self._phase == "training" and self._state.started_without_daemon:
            return
        if self._phase != "restoring":
            raise UsageError("restored() must be called after resume().")
        self._handshake.restored(ok, reason)
        if ok:
            self._start_training()

    # ------------------------------------------------------------------------------------ every step

    @property
    def _is_active(self) -> bool:
        return self._phase == "training" and not self._state.pause_depth and not self.fenced

    def due(self, step: int, *, ended: bool = False) -> bool:
        """Return whether the snapshot schedule includes the boundary of `step`. See also `needs_state`.

        A boundary is due if it reaches or passes a multiple of the interval.

        Args:
            step: A past or future step. For a future one, boundaries are assumed to be as far apart as they have been.
            ended: `step` has just ended, so it is the next boundary, however far it is from the last.
        """
        return self._is_active and self._state.due(step, ended=ended)

    def requested(self, step: int) -> bool:
        """Return whether a signal or the daemon has asked for a snapshot of `step`, which has just ended."""
        return self._is_active and self._on_demand.is_requested(step)

    @property
    def undeclared(self) -> bool:
        """Whether the layout is still unregistered, so that `boundary` needs the sources even if no snapshot is due."""
        return self._is_active and self._snapshots.registrar.needs_registration

    def needs_state(self, step: int) -> bool:
        """Return whether to end `step` with `boundary`. If not, `pass_by` spares the adapter collecting its state."""
        staged = self._is_active and self._snapshots.standby.enabled
        # Registration is retried on only some ranks, so a retry must not run collectives.
        registers = self.undeclared and self._on_demand.enabled
        return self.requested(step) or staged or self.due(step, ended=True) or registers

    def record_collective(self) -> None:
        """Record that collecting the state ran a collective, so that no rank may collect it at a step of its own."""
        self._on_demand.disable("a state_dict() or checkpoint hook communicates with other ranks")

    @property
    def standby(self) -> Standby | None:
        """The standby snapshot that the next `fence` will withdraw, if any. See `pass_by`."""
        return self._snapshots.standby.current

    def taken(self, step: int) -> bool:
        """Return whether a snapshot of `step` was started and has not been dropped.

        If not, `boundary(force=True)` can still take it, as long as the state has not changed.
        """
        return self._snapshots.results.last_started == step

    def gone(self, step: int) -> bool:
        """Return whether this rank has reported `step` as skipped, after which it can no longer be saved."""
        return self._state.last_skipped_step >= step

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
        if self._phase == "forked":
            return Outcome(OutcomeKind.SKIPPED, step, "forked: this is a child of the training process", code="forked")
        self._check_usable()
        if self._phase != "training":
            raise UsageError("a step ended before resume() and restored() were called, or after finish().")
        standby, timer = self._snapshots.standby, stopwatch or Stopwatch()
        self._check_barrier()
        self._withdraw_standby()
        if force:
            if step == self._step and self.taken(step):  # promoted since the caller checked
                return Outcome(OutcomeKind.BEGAN, step)
            self._skips.withdraw_retryable_skip(step)
        self._skips.abort_retryable_step()
        self._raise_pending_at(step)

        def begin(began: float) -> Outcome:
            if self.fenced:
                return self._skips.skip(step, "fenced", self._state.fenced, Fenced)
            if self._state.pause_depth:
                return self._skips.skip(step, "paused", "training is paused", expected=True)
            outcome = self._snapshots.begin(step, updates, sources, small, recheck, began=began, force=forced)
            if outcome.code == "no_slot" and not forced:
                stage(began)
            return outcome

        def stage(began: float) -> None:
            if self.undeclared:
                self._snapshots.registrar.register_early(step, sources, small)
                began = self._clock()
            if self._is_active and standby.enabled:
                standby.stage(step, updates, sources, small, recheck, began)
                standby.budget.record_staging(timer.elapsed())

        probe = self._probe if self._probe is not None and self._is_active and self._probe.claim() else None
        forced = force or self.requested(step) or probe is not None
        with self.run_reporter.waiting():  # registration and forced snapshots wait for the daemon
            outcome = self._advance(step, begin, stage, force=forced, gathered=gathered)
            if probe is None:
                return outcome
            deadline = self._clock() + probe.timeout / 2
            while outcome.code in ("no_slot", "not_divided") and self._clock() < deadline:
                self._state.wait_for_change(0.05)
                self._skips.withdraw_retryable_skip(step)
                outcome = self._advance(step, begin, stage, force=True)
            self._report_to_check(probe, updates)
            return outcome

    def _report_to_check(self, probe: CheckProbe, updates: int) -> None:
        """Seal the snapshot that has just begun, if any, and report its contents and its commit."""
        snapshot, writer = self._snapshots.snapshot, self._layout.writer
        self.fence(updates)
        self.wait_for_copies()
        if snapshot is not None and writer is not None and self._snapshots.last_sealed == snapshot.step:
            probe.sealed(
                snapshot.step, *writer.contents(snapshot.slot, snapshot.header.small_length), self.run_specific
            )
            self._sealed_early = replace(snapshot, audited=None) if self.fences_updates else None
        self._await_checked_commit()

    def _check_barrier(self) -> None:
        """Under `baftd check`, test whether the snapshot that it sealed at once would have survived until here."""
        if self._sealed_early is None or (writer := self._layout.writer) is None:
            return
        snapshot, self._sealed_early = self._sealed_early, None
        torn = writer.find_mutation(snapshot, None)
        self._torn_in_a_row = 0 if torn is None else self._torn_in_a_row + 1
        if torn is not None and self._torn_in_a_row == 2:
            note = (
                f"{torn.name or 'The state'} changes after `ckpt.step()` and before an attached optimizer's step. "
                "Outside this check, snapshots are copied during that time, so they are dropped and a restart loses "
                "those steps. Call `ckpt.fence()` before the change, and `ckpt.step()` after it."
            )
            self._log.warning("unfenced_update", step=snapshot.step, note=note)

    def _await_checked_commit(self) -> None:
        """Under `baftd check`, wait until the last snapshot is committed or aborted. The run may end here."""
        probe = self._probe
        if probe is None or probe.pending_step is None:
            return
        step, probe.pending_step = probe.pending_step, None
        try:
            self._saver.save(step, durable=False, timeout=probe.timeout, pin=None)
        except Degraded as error:  # another rank has skipped the step, and has logged why
            self._log.info("not_checked", step=step, why=str(error))
        else:
            probe.committed(step)

    def pass_by(self, step: int, *, standby: Standby | None = None, error: str = "") -> None:
        """Mark the end of a step that is not `due`, without collecting its state.

        Args:
            step: Number of steps completed, including this one.
            standby: The value of `standby` before this step's `fence`, if the step had no update. It stays savable.
            error: Why the state could not be collected for a standby snapshot, if that was tried.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        self._check_barrier()
        if self._phase == "training":
            self._withdraw_standby()
            self._skips.abort_retryable_step()
            self._raise_pending_at(step)
            if error:
                self._snapshots.standby.report("error", error)
            why = "the snapshot schedule that includes this step arrived too late"
            self._advance(step, lambda began: self._skips.skip(step, "cadence", why), keep=standby)

    def _raise_pending_at(self, step: int) -> None:
        """Raise a deferred error. The boundary of `step` still counts, or only this rank would save the next one."""
        try:
            self._skips.raise_pending()
        except BaftError:
            self._state.record_boundary(step)
            raise

    def _withdraw_standby(self) -> None:
        """End the time in which the last step can be promoted. This must precede reporting that step as skipped."""
        self._snapshots.standby.withdraw()

    def _advance(
        self,
        step: int,
        begin: Callable[[float], Outcome],
        stage: Callable[[float], None] | None = None,
        *,
        force: bool = False,
        gathered: float = 0.0,
        expected_skip: bool = False,
        keep: Standby | None = None,
    ) -> Outcome:
        """Process a step boundary: close the current timing period and open the next.

        Calls `begin` if a snapshot is due. Otherwise calls `stage`, or keeps the earlier standby snapshot `keep`.
        """
        began, began_ns = self._clock() - gathered, time.monotonic_ns() - int(gathered * 1e9)
        snapshots = self._snapshots
        if keep is None:
            snapshots.standby.discard()
        self._check_gate()
        if snapshots.snapshot is not None:
            snapshots.guard(self._step, lambda: snapshots.seal(None))  # no barrier ran in this step
        if waited := snapshots.wait_for_audit():  # belongs to the audited period, which is atypical
            self._counters.held_seconds += waited
            began, began_ns = began + waited, began_ns + int(waited * 1e9)
        granted = snapshots.close_period(step)
        self._step = step
        self._counters.boundaries += 1
        self._layout.publish(step=step)
        self.run_reporter.stepped(step)
        snapshots.open_period()
        outcome = Outcome(OutcomeKind.NOT_DUE, step)
        if self._state.enter_step(step, force=force):
            outcome = snapshots.guard(step, lambda: begin(began))
            if not (expected_skip or self._state.pause_depth):
                with self._state.changed:
                    self._state.progress.record_due(step, began)
            self._counters.held_seconds += self._clock() - began
        elif stage is not None and self._is_active and (self.undeclared or snapshots.standby.enabled):
            stage(began)
            self._counters.held_seconds += self._clock() - began
        elif keep is not None:
            snapshots.standby.reinstate(keep)
        if self._state.pause_depth:
            self._timings.atypical = True
        connected = self._link.state is LinkState.UP and not self.fenced
        token = self._state.token if connected else None
        self._timings.advance(step, began_ns, granted, snapshots.plan, token, self._state.cadence)
        snapshots.post_begin_message()
        if self._on_demand.after_boundary(step):
            self._timings.atypical = True
        if not force:  # save() and finish() report their own result
            self._report_problems()
        sigterm.pause_if_terminating(self)
        return outcome

    def _report_problems(self) -> None:
        """Warn if the job is not protected. A strict session raises at its next call."""
        problems = self._state.problems()
        if not problems:
            return
        for problem in self._reporter.report(problems, self._step, self._clock()):
            self._link.send_best_effort(self._state.make_ping, now=True)  # keep `baftd status` in step with the log
            if problem.fatal:
                error = Fenced if problem.kind == "fenced" else Degraded
                self._skips.defer_error(error(f"job {self.job}, rank {self.rank}: {problem.message}"))

    def reach(self, timeout: float | None = None) -> None:
        """Wait for an unreachable daemon to come back before a forced snapshot.

        `save` and `finish` would wait for it anyway, but could then only keep an older snapshot.

        Args:
            timeout: Maximum wait in seconds. The `connect_timeout` setting always applies.
        """
        if self._phase == "training":
            with self.run_reporter.waiting():
                self._saver.reach(self._step, timeout)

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
        sigterm.pause_if_terminating(self)
        self._check_barrier()
        self._withdraw_standby()
        self._skips.abort_retryable_step()
        self._state.abort_retryable_step()
        self._skips.raise_pending()
        self._check_gate()
        return self._snapshots.guard(self._step, lambda: self._snapshots.fence(updates))

    def save_standby(self) -> bool:
        """Seal the standby snapshot, if it is intact, and return whether the last step now has a snapshot."""
        self._check_gate()
        if self.standby is not None:
            self._on_demand.seal(COPY_TIMEOUT)
        return self.taken(self._step)

    def wait_for_copies(self, timeout: float | None = None) -> bool:
        """Wait until the snapshots that `fence` left pending on a device are sealed or dropped.

        Args:
            timeout: Maximum wait in seconds. Defaults to a minute plus one second per 200 MB.

        Returns:
            False if the wait timed out.
        """
        return self._phase != "training" or self._snapshots.wait_for_copies(timeout)

    def record_stall(self, began_ns: int) -> None:
        """Charge the snapshot for a wait of the adapter that began at `time.monotonic_ns()` = `began_ns`."""
        waited = time.monotonic_ns() - began_ns
        self._timings.record_stall(waited)
        self._counters.held_seconds += waited * 1e-9

    def _check_gate(self) -> None:
        """Drop a snapshot that overlapped a launch whose update gate did not fire: the update may have changed it."""
        if self.clock_windows.missed():
            self.cancel("the gate before the optimizer update did not fire")

    def skip(self, step: int, reason: str, *, force: bool = False, expected: bool = False) -> None:
        """Skip the snapshot of `step`, or drop it if it is in progress. This aborts the step for the whole job.

        Args:
            step: The step to skip.
            reason: Explanation for the log and the daemon.
            force: Report the skip even if no snapshot is due. At `save` and `finish`, other ranks may take the step
                regardless and would wait for this rank.
            expected: The skip is normal, for example during gradient accumulation, and does not count toward a stall.
        """
        if self._phase != "training":
            return
        if self._snapshots.snapshot is not None and self._snapshots.snapshot.step == step:
            self.cancel(reason)
        else:
            self._advance(
                max(self._step, step),
                lambda began: self._skips.skip(step, "asked", reason, expected=expected),
                force=force,
                expected_skip=expected,
            )

    def record_unsavable(self, step: int, error: BaftError) -> None:
        """Report that the state of `step` could not be collected. Call it before `skip` or `pass_by`.

        `UnsupportedTensor` and `StateTreeError` mark the job as unprotected at once, and other errors if they last.
        """
        self._state.record_unsavable(step, error)

    def cancel(self, reason: str) -> None:
        """Drop the snapshot in progress, if any, and report it as skipped with `reason`."""
        self._withdraw_standby()
        if self._snapshots.snapshot is not None and (snapshot := self._snapshots.drop()) is not None:
            self._skips.skip(snapshot.step, "cancelled", reason, slot_owner=snapshot)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend snapshots while weights are temporarily changed, for example for EMA evaluation.

        The snapshot in progress is completed first. Steps that end inside the block are skipped.
        """
        self.fence()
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
        if self._phase in ("over", "forked"):
            why = "has ended" if self._phase == "over" else "belongs to the parent of this forked process"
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
            self._await_checked_commit()
            return self._saver.save(self._step, durable=durable, timeout=timeout, pin=pin)

    def update_small(self, small: object) -> None:
        """Replace the auxiliary state in this step's snapshot, for values that were set between the step and `save`.

        If the snapshot can no longer be updated, a pinned `save` of this step warns and adds a backup pin.
        """
        self._saver.pins.stale_step = -1 if self._snapshots.update_aux_state(small) else self._step

    def finish(self, timeout: float | None = None) -> Saved | None:
        """Finish the job: write the last step to the durable tier, if there is one, and free the slots.

        Waits for all ranks.

        Args:
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.

        Returns:
            The final checkpoint. None if the session had already ended, or if finishing failed, which is logged as an
            error.

        Raises:
            BaftError: In strict mode, finishing failed.
        """
        if self._phase in ("over", "forked"):
            return None
        self.run_reporter.set_phase(Phase.WAITING)
        try:
            if self._probe is not None:
                self._await_checked_commit()
                self._probe.finishing()
            self._withdraw_standby()
            self._skips.abort_retryable_step()
            self._state.abort_retryable_step()
            if self._phase == "training":
                self._check_gate()
                self._snapshots.guard(self._step, lambda: self._snapshots.fence(None))
            saved = self._saver.finish(self._step, timeout)
        except BaftError as error:
            self._log.error("finish_failed", step=self._step, why=str(error))
            self._end()
            if self.strict:
                raise
            return None
        self.run_reporter.close(Phase.FINISHED)
        log_finished(self._log, saved, self._step)
        self._check_finished(saved)
        self._end()
        self._skips.raise_pending()
        return saved

    def _check_finished(self, saved: Saved) -> None:
        """Report a run that ends unprotected, which a short run can do before any problem is detected."""
        progress, plan = self._state.progress, self._handshake.plan
        if saved.step <= self._resumed_step < self._step and progress.failures:
            note = "the job has finished without a checkpoint" + (f" after step {saved.step}" if saved.step > 0 else "")
            self._log.error("nothing_saved", step=self._step, why=progress.reason, note=note)
            if saved.step <= 0:
                record_no_checkpoint(self.job)
            with self._state.changed:
                progress.mark_stalled(self._step)
            self._report_problems()
        elif saved.step > self._resumed_step and saved.tier != "durable" and plan is not None and plan.durable:
            self._skips.defer_error(
                Degraded(f"job {self.job}: final step {saved.step} is only in memory: {saved.note}")
            )

    def leave(self, reason: str = "", *, orderly: bool = False) -> None:
        """End the session without finishing the job. In-memory checkpoints are kept.

        Saves the last step within `exit_wait`, unless an update has begun since, then waits at most two seconds for the
        daemon. Snapshot and daemon errors are suppressed.

        Args:
            reason: Explanation to send to the daemon.
            orderly: The job is meant to stop, so monitoring should not report a failure. Implied by Ctrl-C and by
                `sys.exit(0)` in a `with` block.
        """
        if self._phase in ("over", "forked"):
            return
        orderly = orderly or is_interrupted()
        try:
            with contextlib.suppress(BaftError):
                if self.clock_windows.update_skipped():
                    self.clock_windows.called_off()
                self._check_gate()
                self._on_demand.before_leave()
                self._withdraw_standby()
                self._skips.abort_retryable_step()
                try:
                    sigterm.wait_if_signaled(self)
                    self._on_demand.secure_later_step()
                finally:  # a signal handler may have raised
                    # Leave would let the daemon reuse slots that a stuck device copy may still write to.
                    if self._snapshots.close() and self._link.state is LinkState.UP:
                        message = Leave(token=self._state.token, rank=self.rank, reason=reason[:4096], orderly=orderly)
                        self._link.request(message, LEAVE_TIMEOUT)
        finally:
            self._end()

    def close(self) -> None:
        """Call `leave` unless the session has already ended. Safe to call twice."""
        error = current_error()
        self.leave(describe_error(error) or "closed", orderly=error is None)
        fork_hooks.unregister(self)  # if another thread ended the session, the signal handlers are still installed

    def _end(self) -> None:
        self._phase, self._on_demand.training = "over", False
        self.run_reporter.close(Phase.LEFT)
        self.windows.end()
        idle = self._snapshots.close()
        self._handshake.close()
        if idle:
            self._release_layout()
        else:
            note = "its slots stay reserved until this process exits"
            self._log.warning("device_stuck", why="the device has not finished its copies", note=note)
            self._layout.cancel()
            _retained.append(self)
        self._link.close()
        if idle:
            self._state.release()
        fork_hooks.unregister(self)

    def _release_layout(self) -> None:
        """Unmap the slots and free the copier's resources, waiting at most `exit_wait` for the device."""
        copier = self.device
        if not (isinstance(copier, StreamCopier) and copier.in_use):
            self._layout.close()
            return

        def release() -> None:
            self._layout.close()
            copier.close()

        # CUDA waits for all streams before it unpins or frees memory, even for one that is behind a dead peer.
        thread = threading.Thread(target=release, name="baft-release", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the interpreter is exiting, which releases everything
            _retained.append(self)
            return
        thread.join(self.exit_wait)
        if thread.is_alive():
            note = "the slots stay mapped until it has finished, or until this process exits"
            self._log.warning("device_stuck", why="the device is still busy", note=note)

    # ------------------------------------------------------------------------------------ termination

    @property
    def exit_wait(self) -> float:
        """Maximum number of seconds by which an early exit may be delayed to save the newest step."""
        return self.settings.exit_wait

    def tell(self) -> None:
        """Handle SIGTERM: request the last finished step from all ranks. Safe from any thread, and never raises."""
        self._on_demand.on_sigterm()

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
        self._phase, self._on_demand.training = "forked", False
        writer = self._layout.writer
        if writer is not None and writer.device is not None:
            _retained.append((self, writer.device, self._snapshots.snapshot, self.standby))
        self._snapshots.abandon_in_child()
        self._link.abandon_in_child()
        self.run_reporter.abandon_in_child()
        self._state.abandon_in_child()
        self._handshake.abandon_in_child()
        self._layout.abandon_in_child()
