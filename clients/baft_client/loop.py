"""Framework-independent base class for the checkpointer that a training loop calls.

An adapter subclasses `LoopCheckpointer`. It collects the state (`_collect`, `_capture_aux_state`), loads it (`_load`),
and reports optimizer updates through an `Updates` object and by calling `_before_update` from its hooks. Snapshot
errors never reach the training loop, except in strict mode, where the next call raises them. Two kinds of error always
do: state that can never be saved (`_refuse`), and the script's failed operations (`baft_client.device.script_errors`).
"""

# ruff: noqa: B027 - the optional hooks are empty

from __future__ import annotations

import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from time import monotonic_ns, perf_counter
from types import TracebackType
from typing import Any, Literal, Protocol, TypeVar

from baft_client._counts import to_count
from baft_client.adapter._large_tensors import LargeTensors, LiveState, with_items
from baft_client.adapter._last_step import LastStep, SaveRequest, StateChanged
from baft_client.adapter._saved_tensors import SavedTensors
from baft_client.adapter._unsaved.live import ArrayObjects, LiveObjects
from baft_client.adapter.accumulation import AccumulationTracker
from baft_client.adapter.extra import ExtraState
from baft_client.connection.auto_attach_report import is_auto_attached, record_problem
from baft_client.device import script_errors
from baft_client.policy import MARK
from baft_client.process.exit_reason import describe_error
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.session import Session, check_pin
from baft_client.snapshot import device_shard
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.controller import ScheduleInfo
from baft_client.snapshot.standby_budget import Stopwatch
from baft_client.source import (
    Counters,
    DeferredAuxState,
    DeviceCounters,
    Outcome,
    OutcomeKind,
    Resumed,
    Source,
    freeze_identities,
)
from baftd.errors import BaftError, Degraded, StateTreeError, UnsupportedTensor, UsageError
from baftd.scheduling.events import EventKind
from baftd.telemetry import get_logger
from baftd.wire.messages import Saved

__all__ = ["CaptureReason", "LoopCheckpointer", "StepUpdates", "Updates"]

FENCE_CHECK_STEPS = 100
"""Number of steps at the start of a run that are checked for writes after a manual `fence()`."""

_OVERFLOWS = "overflows"
"""The item of the auxiliary state that continues a run of overflows. Other checkpoints do not have it."""

CaptureReason = Literal["scheduled", "unscheduled", "pin"]
_CHANGED = (
    "{} has changed since the step boundary. Call ckpt.save() or ckpt.finish() before loading averaged or other "
    "weights, or swap them in and back inside ckpt.paused()"
)
Self = TypeVar("Self", bound="LoopCheckpointer")


class Updates(Protocol):
    """Optimizer updates as observed by an adapter's hooks."""

    @property
    def updates(self) -> int:
        """Number of updates started since the beginning of the job, summed over all attached optimizers."""

    @property
    def hooked(self) -> bool:
        """Whether a hook has fired since the last `forget()`."""

    @property
    def inside(self) -> bool:
        """Whether an update has started but not finished, because the optimizer is still running or raised."""

    def forget(self) -> None:
        """Reset `hooked` at a step boundary."""

    def by_hand(self) -> None:
        """Count an update that was announced only by a manual `fence()`."""

    def resumed(self, updates: int) -> None:
        """Set the update count after a checkpoint was loaded."""


class StepUpdates:
    """Implements `Updates` for a framework whose state is replaced instead of updated in place, which needs no hooks.

    The adapter calls `by_hand` once per step, after the staging barrier.
    """

    updates = 0
    hooked = True
    inside = False

    def forget(self) -> None:
        """Do nothing, since there are no hooks."""

    def by_hand(self) -> None:
        """Count one update."""
        self.updates += 1

    def resumed(self, updates: int) -> None:
        """Set the update count after a checkpoint was loaded."""
        self.updates = updates


class LoopCheckpointer(ABC):
    """Base class of the PyTorch, MindSpore, JAX and NumPy checkpointers.

    Call `resume()` once, then `step()` at the end of every training step. Snapshot errors are logged and never reach
    the training loop, except in strict mode, where the next call raises them.

    Use it as a context manager. A normal exit finishes the job. After an exception, the in-memory checkpoints are kept
    for the next run.
    """

    _uses_shards_after_load = True
    """If False, `resume()` does not read the headers of the other ranks' shards unless `_load` needs them."""
    _handles_early_writes = False
    """Whether the adapter itself repairs or reports writes between a step boundary and the next update."""
    _extra_key: str | None = "extra"
    """The item of the auxiliary state that holds the script's own values, or None if they are all of it."""

    def __init__(self, session: Session, updates: Updates, *, framework: str) -> None:
        """Initialize the checkpointer.

        Args:
            session: An attached session that has not resumed yet.
            updates: The adapter's view of optimizer updates.
            framework: Name of the adapter's logger.
        """
        self._session = session
        self._hooks = updates
        session.updates = lambda: updates.updates
        self._overflows = session._state.overflows
        """An adapter that sees a loss scaler tells it the outcome of each attempted update."""
        session.run_specific.append(f"{_OVERFLOWS}*")  # a device reports outcomes with a varying delay
        self._policy = session._state.policy
        self._is_doubtful = False
        """Whether the policy allows the last step a snapshot only if the script asks for one."""
        self._withholds_step = False
        """Whether the adapter does the same."""
        session.run_specific.append(MARK)
        self._step: int | None = None
        self._since_resume = 0
        self._begun = False
        self._outcome: Outcome | None = None
        """The result of the last step boundary, if it has passed the state to the session."""
        self._updates_at_boundary = 0
        self._updated_last_step = False
        """Whether an optimizer ran between the last two step boundaries."""
        self._accumulation = AccumulationTracker()
        self._fingerprint: object = None
        """Fingerprint of the tensors at the last step boundary. While it is unchanged, that step can still be saved."""
        self._large_tensors, self._saved_tensors = LargeTensors(), SavedTensors()
        self._newest_step = LastStep(
            session._state, session.settings.overhead_budget, self._warn_once, self._large_tensors,
            extra_key=self._extra_key,
        )  # fmt: skip
        self._save_request: SaveRequest = "save"
        """The call that is forcing a snapshot."""
        self._iterator_names: Sequence[str] = ()
        """The items of the auxiliary state's "extra" that hold a data position."""
        self._fenced_manually = False
        self._versions_at_fence: Sequence[tuple[int, ...]] | None = None
        self._pending: Exception | None = None
        self._state_was_read = False
        self._is_unsavable = False
        self._warned: set[str] = set()
        self._log = get_logger(framework).bind(job=session.job, rank=session.rank)
        self._live_objects: LiveObjects | None = None
        self._closed = False
        self._fenced = False
        self._not_carried: tuple[str, ...] = ()

    def _register_extra(self, extra: ExtraState) -> None:
        """Track the iterators of `extra`, and let it load its large tensors.

        `_capture_aux_state` may then return `extra.borrow()` as the item "extra", beside an integer "format".
        """
        self._iterator_names, extra.saved_tensors = extra.iterators, self._saved_tensors
        self._newest_step.counters = extra._counters

    # ------------------------------------------------------------ implemented by adapters

    @abstractmethod
    def _collect(self) -> Sequence[Source]:
        """Return all tensors with their current addresses."""

    @abstractmethod
    def _identities(self) -> Iterable[tuple[int, ...]]:
        """Re-read the identities of all stable sources, in order."""

    @abstractmethod
    def _state_fingerprint(self) -> object:
        """Return a cheap, best-effort fingerprint that changes whenever the state changes."""

    @abstractmethod
    def _capture_aux_state(self, reason: CaptureReason) -> dict[str, object] | DeferredAuxState:
        """Return the auxiliary (non-tensor) state as a state tree.

        Args:
            reason: "scheduled" for a scheduled or forced snapshot, "unscheduled" at any other step boundary, and "pin"
                for `save(pin=...)`. The last two must not affect training, since other runs of the job may omit them.
        """

    @abstractmethod
    def _load(self, resumed: Resumed) -> None:
        """Load the checkpoint in `resumed` into the training state."""

    @abstractmethod
    def _detach(self) -> None:
        """Remove the hooks and anything else that was installed on the user's objects."""

    def _after_load(self, aux_state: Mapping[str, Any]) -> None:
        """Run adapter-specific work after `_load`, given this rank's auxiliary state or that of a nearby rank."""

    def _load_superseded(self, resumed: Resumed) -> None:
        """Take what still applies from a checkpoint that is older than the state that the script has loaded."""

    def _count_collectives(self) -> int:
        """Return a number that changes when this process communicates with other ranks, if the adapter can tell."""
        return 0

    def _skip_reason(self) -> str:
        """Return an adapter-specific reason why the state cannot be saved now, or an empty string."""
        return ""

    def _check_device(self, error: Exception | None) -> None:
        """Raise Degraded if the device has stopped computing. Called after reading the state, with its `error`."""

    def _on_boundary(self) -> None:
        """Run adapter-specific work at every step boundary."""

    def _can_record(self) -> bool:
        """Return whether `_read_for_record` may run at a step that has neither a snapshot nor a standby snapshot."""
        return False

    def _read_for_record(self) -> tuple[Sequence[Source], object]:
        """Return the tensors and the top-level items of the auxiliary state that code after `step()` can change."""
        if reason := self._skip_reason():
            raise Degraded(reason)
        return self._collect_state(scheduled=False)

    def _sample_weights(self) -> Callable[[int, float | None], bool] | None:
        """Sample a few weights. The result takes a tolerance in ULPs and a timeout, and tells if they have changed."""
        return None

    def _has_fetched(self) -> bool:
        """Return whether a loader that the adapter tracks has yielded a batch since the last step boundary."""
        return False

    def _is_between_epochs(self) -> bool:
        """Return whether the loop has left an epoch that a resumed run would enter again to repeat its closing work."""
        return False

    def _restored_sources(self) -> Sequence[Source]:
        """Return the tensors right after a restore, if their devices are known by then. Must not run user code."""
        return ()

    def _after_save(self) -> None:
        """Run adapter-specific work after a successful `save()`."""

    def _end_copy(self) -> Outcome:
        """Complete the snapshot in progress and close this step's windows."""
        return self._session.fence(self._hooks.updates)

    # ------------------------------------------------------------ training loop API

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        initial_step: int = 0,
    ) -> int:
        """Rendezvous with all ranks and load the newest checkpoint that every rank can restore.

        Args:
            fresh: Start at step 0 and ignore existing checkpoints.
            takeover: Fence a previous run of the job that is still alive instead of waiting for it.
            reshard: Allow a world size or layout that differs from the checkpoint's. Tensors are resharded, and
                `not_carried` lists the per-rank state that could not be restored. It has no effect if the layout is
                unchanged, so it is always safe to pass. Pass it on all ranks.
            timeout: Seconds to wait for the daemon. Defaults to the `connect_timeout` setting.
            initial_step: Steps that the state has already completed, because the script loaded a checkpoint of its own.
                If the job has no checkpoint, or only older ones, nothing is loaded and counting continues from here.
                A step that a rollback has abandoned is ignored, with a warning. Pass the same value on all ranks.

        Returns:
            The first step to run. A new job returns `initial_step`.

        Raises:
            NothingRestorable: The job had made progress, but none of its checkpoints can be restored.
            Unreachable: The daemon did not respond in time.
            TryAgain: A previous run of the job is still training.
            RankError: The world size or rank conflicts with the daemon's, or the ranks' initial steps differ.
            ModelMismatch: The state does not match the checkpoint.
            VerificationFailed: The checkpoint is corrupt.
            UsageError: `resume()` was already called.
        """
        if self._step is not None:
            raise UsageError("resume() was called twice.")
        resumed = self._session.resume(
            fresh=fresh,
            takeover=takeover,
            reshard=reshard,
            timeout=timeout,
            initial_step=initial_step,
            follows_rollback=True,
        )
        step = self._session._state.steps.current
        self._overflows.resume(step)
        aux_state = None
        if resumed.image is not None or resumed.shards is not None:
            try:
                with self._open_checkpoint(resumed) as checkpoint:
                    aux_state = self._saved_aux_state(resumed)
                    if resumed.step == step:
                        self._load(checkpoint)
                        self._after_load(aux_state)
                        self._overflows.resume(step, aux_state.get(_OVERFLOWS))
                    else:
                        self._load_superseded(checkpoint)
            except Exception as error:
                with suppress(BaftError):  # the local error is more specific than the job-wide one
                    self._session.restored(ok=False, reason=f"{type(error).__name__}: {error}")
                raise
        if resumed.shards is not None and not self._uses_shards_after_load:
            resumed.shards.close()
        self._session.restored(ok=True)
        if self._session._check is None:  # a check shows the effect instead
            self._policy.begin(aux_state)
        self._step = self._session.run_reporter.empty_loop.resumed_step = step
        self._hooks.resumed(resumed.updates)
        self._updates_at_boundary = self._hooks.updates
        if resumed.image is not None:
            self._prepare_slots(resumed.image)
        return self._step

    def _open_checkpoint(self, resumed: Resumed) -> AbstractContextManager[Resumed]:
        """Provide the checkpoint as `_load` sees it, which is without the large tensors of `extra`."""
        return self._saved_tensors.open(resumed, self.rank)

    def _saved_aux_state(self, resumed: Resumed) -> dict[str, Any]:
        if resumed.image is not None:
            aux_state = resumed.image.small
        else:
            assert resumed.shards is not None
            aux_state = resumed.shards.small(self.rank % resumed.shards.world)
        return aux_state if isinstance(aux_state, dict) else {}

    def _prepare_slots(self, image: ShardReader | DedupShardReader) -> None:
        """Start on the slots now if the tensors match the checkpoint's, so that the first step will add none."""
        saved = {entry.name: entry.nbytes for entry in image.entries.values()}
        if sum(saved.values()) <= device_shard.SMALL_BYTES:
            return
        try:
            sources = self._restored_sources()
        except BaftError as error:  # such as offloaded state. The first step reports it if it lasts
            self._log.debug("not_prepared", why=str(error))
            return
        if {source.entry.name: source.entry.nbytes for source in sources} == saved:
            self._session.prepare(sources, image.small)

    def step(self) -> None:
        """Mark the end of a training step and start its snapshot if one is due.

        Call this when the state of step k is complete and before any part of step k + 1 has begun.

        Raises:
            UsageError: Called before `resume()`, or the state can never be saved.
            NotResumable: The job is new, and its script has state that a restart would lose.
            NotSavable: The job is new, and cannot be saved.
            RuntimeError: One of the script's operations has failed on the device.
            BaftError: In strict mode, a snapshot failed.
        """
        self._raise_pending()
        self._end_step(self._completed_steps() + 1)
        self._raise_pending()

    def _completed_steps(self) -> int:
        """Return the step that `step()` continues from. Raise UsageError before `resume()`."""
        if self._step is None:
            raise UsageError("step() was called before resume().", hint="Call ckpt.resume() once, before the loop.")
        return self._step

    def _step_after(self, count: int) -> int:
        """Return the step at which `count` more steps end. Raise UsageError unless it is a positive integer."""
        return self._completed_steps() + to_count(count, "step(count=)", minimum=1)

    def _check_arrays(
        self, shapes: Callable[[], Collection[tuple[int, ...]]], array_type: type, sample: Callable[[Any], object]
    ) -> None:
        """Let `baftd check` look for unsaved arrays in the script's variables. Otherwise this has no effect.

        Args:
            shapes: Returns the shapes of the saved arrays. An array of another shape is no copy of a weight.
            array_type: The framework's array class, which has a `shape`.
            sample: Returns some elements of such an array as a NumPy array, or None if it cannot be read.
        """
        self._live_objects = LiveObjects(ArrayObjects(shapes, array_type, sample), self._log, self._session._check)

    def _watch_pass(self, batches: Iterator[Any], epochs: int, *, epoch_was_read: bool) -> Generator[Any]:
        """Yield the batches of one call of `batches()`, and note when they end. `baftd check` may withhold them."""
        loop, check = self._session.run_reporter.empty_loop, self._session._check
        loop.has_ended = False
        is_first = epochs == 1 and (epoch_was_read or self._newest_step.counters.has_epoch)
        if check is None or not check.probe.enter_epoch(is_first_of_loop=is_first):
            yield from batches
        loop.has_ended = True

    def _end_step(self, step: int) -> None:
        """Process the boundary of `step`, deferring errors to `_raise_pending`. A stop is raised instead."""
        self._is_doubtful = self._policy.end_step()
        self._step = step
        self._since_resume += 1
        if self._live_objects is not None:
            self._live_objects.report(step)
        self._newest_step.begin()
        try:
            self._boundary()
            if not self._begun:
                self._newest_step.weights_differ = self._sample_weights()
        except BaftError as problem:
            self._handle_error(problem)
        self._large_tensors.sources = ()  # they may be temporary results of a state_dict()
        self._fingerprint = self._state_fingerprint()
        self._session._timings.record_boundary_end(step)

    def fence(self, *, blocking: bool = True) -> None:
        """Wait for the snapshot in progress, so that the next statement may change parameters or optimizer state.

        Attached optimizers do this automatically. Call it before any other kind of update, such as a captured graph or
        an optimizer without hooks.

        The change must still come before `step()` in the loop body. A change after `step()`, such as a late EMA update,
        is not in that step's checkpoint, and a resumed run does not repeat it.

        Args:
            blocking: If False, tensors on an accelerator are protected only from later work on the current stream, and
                the host does not wait. Use it in every step, for example before replaying a captured update.

        Raises:
            BaftError: In strict mode, a snapshot failed.
        """
        self._versions_at_fence = None
        self._before_update()
        if blocking:
            self._session.wait_for_copies()
        if 0 < self._since_resume <= FENCE_CHECK_STEPS and not self._hooks.hooked:
            self._versions_at_fence = freeze_identities(self._identities())
        self._fenced_manually = True
        self._raise_pending()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend snapshots while weights are temporarily swapped, for example to evaluate with averaged weights.

        The snapshot in progress is completed first. The block must restore the original weights.

        Raises:
            BaftError: In strict mode, a snapshot failed.
        """
        with self._session.paused(self._before_update):
            same = self._state_fingerprint() == self._fingerprint
            yield
        if same:  # the block has restored the swapped weights
            self._fingerprint, self._newest_step.was_paused = self._state_fingerprint(), True
        self._raise_pending()

    def save(self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None) -> str:
        """Save the last completed step now. Call this on all ranks, right after `step()`.

        Args:
            durable: Wait for the durable tier. If False, wait only for the in-memory commit.
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.
            pin: A label, such as "best", that moves to this checkpoint and exempts it from retention. With `pin`,
                `extra` and the RNG state are saved as they are at this call, so that the checkpoint includes the metric
                that earned it the label. If an earlier `save()`, `paused()` or `fence()` has already completed this
                step's snapshot, a `stale_state` warning is logged, and a second pin protects the checkpoint.

        Returns:
            The checkpoint's directory, or an empty string if `durable` is False. Without `pin`, retention keeps the
            newest 100 such checkpoints while there is space, unless `durable_keep` is set.

        Raises:
            UsageError: No durable tier is configured, or `pin` is invalid.
            Degraded: The step's snapshot was skipped.
            Fenced: A newer run of the job has taken over.
            Unreachable: The daemon did not respond in time.
        """
        return self._save(durable=durable, timeout=timeout, pin=pin).path

    def _save(self, *, durable: bool, timeout: float | None, pin: str | None) -> Saved:
        check_pin(pin, durable=durable)
        if pin is not None and self._session.taken(self.steps):
            self._update_snapshot()
        self._save_request = "save" if pin is None else "pin"
        self._force_snapshot(timeout)
        saved = self._session.save(durable=durable, timeout=timeout, pin=pin)
        self._after_save()
        return saved

    def finish(self, timeout: float | None = None) -> None:
        """Finish the job: write the last step to the durable tier, if there is one, and free the slots.

        The step is saved as it was at `step()`. If its weights have been replaced since and it has no snapshot, the job
        ends with its newest checkpoint instead.

        Args:
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.

        Raises:
            BaftError: In strict mode, the last step could not be saved.
        """
        if self._step is not None:
            self._save_request = "finish"
            self._force_snapshot(timeout)
            uncounted = None
            if not self._since_resume and self._hooks.updates != self._updates_at_boundary:
                hint = "Call ckpt.step() at the end of every training step."
                uncounted = Degraded("the optimizer ran, but no checkpoint was taken.", hint=hint)
                self._session._shutdown.uncounted = str(uncounted)
            self._session.finish(timeout)
            if uncounted is not None:
                self._handle_error(uncounted)
                self._raise_pending()

    def close(self) -> None:
        """Remove the hooks and disconnect from the daemon, keeping in-memory checkpoints. Safe to call twice."""
        if self._closed:
            return
        self._closed = True
        self._detach()
        self._session.close()
        script_errors.raise_deferred()

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self.finish()
            else:
                self._session.leave(describe_error(value) or kind.__name__)
        finally:
            self.close()

    # ------------------------------------------------------------ custom pipelines

    @contextmanager
    def window(self, kind: EventKind = EventKind.WAIT_RECV) -> Iterator[None]:
        """Mark a block in which the loop is idle, so that the pending snapshot can be copied during it.

        Use it around every wait for another stage or for data, in every step.

        Args:
            kind: What the loop waits for. It is used in reports.

        Example:
            with ckpt.window(EventKind.WAIT_RECV):
                activations = receive_from_previous_stage()
        """
        windows = self._session.windows
        windows.register("loop")
        began = windows.enter(kind)
        try:
            yield
        finally:
            windows.waited(kind, began)

    @contextmanager
    def operation(self, kind: EventKind, stage: int, micro: int) -> Iterator[None]:
        """Mark a block that runs the forward or backward pass of one micro-batch. This never blocks.

        The timing appears in `baftd show --bubbles` and `baftd trace`, and the daemon uses it to estimate the cost of
        copying.

        Args:
            kind: The operation, such as `EventKind.FORWARD` or `EventKind.BACKWARD`.
            stage: Index of the pipeline stage.
            micro: Index of the micro-batch.
        """
        began = monotonic_ns()
        try:
            yield
        finally:
            self._session.recorder.add(kind, stage, micro, began, monotonic_ns())

    def pipeline(self, stage: int, stages: int, micro: int, schedule: str = "1F1B") -> None:
        """Register this rank as one stage of a pipeline that the loop implements itself. Call before the first step.

        Args:
            stage: This rank's stage, counted from 0.
            stages: Total number of stages.
            micro: Number of micro-batches per step.
            schedule: "1F1B", "GPipe", or another schedule name that `baftd plan` accepts.

        Raises:
            UsageError: The arguments do not describe a valid pipeline.
        """
        from baftd.scheduling.schedules import build  # few scripts need the schedules

        build(schedule, stages, micro, 1)
        if not 0 <= stage < stages:
            raise UsageError(f"invalid pipeline stage: expected 0 <= stage < {stages}, got {stage}.")
        self._session._state.must_register |= self._session._snapshots.is_registered and not self._since_resume
        self._session.stages = (stage,)
        self._session.schedule = ScheduleInfo(
            name=schedule, ranks=stages, place=stage, stages=stages, own=[stage], micro=micro
        )

    # ------------------------------------------------------------ properties

    @property
    def job(self) -> str:
        """Name of the job."""
        return self._session.job

    @property
    def rank(self) -> int:
        """Rank of this process."""
        return self._session.rank

    @property
    def world(self) -> int:
        """Number of ranks."""
        return self._session.world

    @property
    def incarnation(self) -> str:
        """Attempt ID: 128 bits in hexadecimal that identify this run of the job."""
        return self._session.incarnation

    @property
    def steps(self) -> int:
        """Number of steps completed since the beginning of the job, or 0 before `resume()`."""
        return self._step or 0

    @property
    def updates(self) -> int:
        """Number of updates started since the beginning of the job, summed over all attached optimizers."""
        return self._hooks.updates

    @property
    def not_carried(self) -> tuple[str, ...]:
        """Auxiliary state that `resume(reshard=True)` could not restore, such as "rng" or "extra.<name>".

        These items differed between the ranks that saved them, so they keep their initial values in the new layout.
        Empty if the layout did not change.
        """
        return self._not_carried

    @property
    def counters(self) -> Counters:
        """Statistics on copied, sealed, skipped and torn snapshots."""
        return self._session.counters

    @property
    def device_counters(self) -> DeviceCounters:
        """Statistics on copies from accelerator memory, as measured on the device."""
        return self._session.device_counters

    # ------------------------------------------------------------ step boundary and staging barrier

    def _boundary(self, *, force: bool = False) -> None:
        assert self._step is not None
        session = self._session
        hooks = self._hooks
        # The previous step stays savable through steps that only accumulate gradients.
        standby = session.standby
        if not force:  # the barrier would abort the step that a forced snapshot is about to retry
            self._fence_nothrow()
        began = perf_counter()
        if self._fenced_manually and not hooks.hooked:
            hooks.by_hand()
        interrupted = hooks.inside
        if not force:
            self._updated_last_step = hooks.updates != self._updates_at_boundary
            self._accumulation.record_step(updated=self._updated_last_step)
        self._updates_at_boundary = hooks.updates
        self._fenced_manually = self._begun = self._fenced = False
        self._versions_at_fence = self._outcome = None
        hooks.forget()
        self._on_boundary()

        due = force or session.due(self._step, ended=True)
        if not due and not self._needs_state(self._step):
            session.pass_by(self._step)
            is_readable = self._state_was_read and not self._is_unsavable and session._on_demand.enabled
            if is_readable and session._state.is_active and self._can_record():
                self._newest_step.record(self._read_unscheduled)
            return

        reason = "an optimizer update started but did not finish" if interrupted else self._skip_reason()
        if reason:
            if due:
                self._skip_due_step(reason, began, force=force, interrupted=interrupted)
            else:
                session.pass_by(self._step, standby=None if self._updated_last_step else standby)
            return

        if due:
            self._accumulation.record_snapshot()
        stopwatch = None if due else Stopwatch()  # a due step collects its state even if it is only staged
        try:
            sources, small = self._collect_state(scheduled=due)
        except Exception as error:  # noqa: BLE001  raised by a user's state_dict()
            self._skip_unreadable_step(self._step, error, due=due, force=force)
            return
        if force:
            try:
                sources, small = self._newest_step.select(
                    self._save_request, sources, small, iterators=self._iterator_names,
                    has_fetched=self._has_fetched(), is_between_epochs=self._is_between_epochs(),
                )  # fmt: skip
            except (StateChanged, Degraded, StateTreeError) as error:
                self._save_standby_or_skip(error)
                return
        else:
            self._newest_step.observe(small)

        all_sources = self._large_tensors.append_to(sources)
        described = self._large_tensors.describe_in(small)
        # The state has been collected anyway, because other ranks may need this one in a collective for that.
        if (self._is_doubtful or self._withholds_step) and not force:
            self._outcome = session._withhold(self._step, all_sources, described)
            self._newest_step.record(lambda: (sources, small))
            return
        if self._is_doubtful:
            self._policy.note_doubtful_save(self._step)

        self._outcome = session.boundary(
            self._step, hooks.updates, all_sources, described,
            recheck=self._identities, force=force, gathered=perf_counter() - began, stopwatch=stopwatch,
        )  # fmt: skip
        self._begun = self._outcome.kind is OutcomeKind.BEGAN
        if not (self._begun or force):
            self._newest_step.record(lambda: (sources, small))

    def _needs_state(self, step: int) -> bool:
        """Return whether to collect the state of a step whose snapshot is not due."""
        if self._is_unsavable and not self._policy.is_new:  # reading such state again may be slow
            return self._session.requested(step)
        return self._session.needs_state(step)

    def _skip_due_step(self, reason: str, began: float, *, force: bool, interrupted: bool) -> None:
        """Report that a step cannot be saved for `reason`, and whether the loop's structure explains that."""
        is_accumulating = not interrupted and self._accumulation.explains_skip(self._identities, began)
        if not is_accumulating and not self._hooks.updates:
            reason += ". Check that the optimizer passed to attach() is the one that the loop steps"
        expected = is_accumulating or (force and not interrupted)
        self._skip(reason, force=force, expected=expected)

    def _skip_unreadable_step(self, step: int, error: Exception, *, due: bool, force: bool) -> None:
        """End a step whose state could not be collected."""
        problem = error if isinstance(error, BaftError) else UsageError(_describe_failure(error))
        self._on_unreadable(problem)
        if due or self._session.requested(step) or self._session.undeclared:
            self._skip(str(problem), problem, force=force)
        else:
            self._session.pass_by(step, error=str(problem))

    def _read_unscheduled(self) -> tuple[Sequence[Source], object]:
        sources, small = self._read_for_record()
        if isinstance(small, dict) and isinstance(small.get("extra"), LiveState):  # not from `_collect_state`
            small = self._large_tensors.extract(small)
        self._newest_step.observe(small)
        return sources, small

    def _update_snapshot(self) -> None:
        """Put the current auxiliary state and tensors of `extra` into this step's snapshot: both or neither."""
        large = self._large_tensors
        small = large.describe_in(large.extract(self._read_aux_state("pin")))
        self._session._update_snapshot(small, large.sources if large.can_update_snapshot() else None)

    def _read_aux_state(self, reason: CaptureReason) -> object:
        aux_state = self._capture_aux_state(reason)
        items = self._policy.aux_state()
        if self._overflows.is_overflowing:
            items[_OVERFLOWS] = self._overflows.state_dict()
        return with_items(aux_state, items) if items else aux_state

    def _collect_state(self, *, scheduled: bool) -> tuple[Sequence[Source], object]:
        """Return the tensors and the auxiliary state, and tell the session if reading them ran a collective."""
        collectives = self._count_collectives()
        try:
            sources, small = self._collect(), self._read_aux_state("scheduled" if scheduled else "unscheduled")
            state = sources, self._large_tensors.extract(small, sources)
        except Exception as error:
            self._check_device(error)
            raise
        finally:
            if self._count_collectives() != collectives:
                self._session.record_collective()
        self._check_device(None)
        script_errors.check_none_deferred()
        if not self._state_was_read:
            AuxState(state[1])  # the session would only skip the snapshot if this cannot be encoded
        self._state_was_read, self._is_unsavable = True, False
        return state

    def _on_unreadable(self, problem: BaftError) -> None:
        """Stop a run whose state can never be saved before it has made progress. Otherwise, report that."""
        self._is_unsavable = isinstance(problem, UnsupportedTensor | StateTreeError)
        if self._is_unsavable or not self._state_was_read:
            self._session.record_unsavable(self._completed_steps(), problem)
        if self._is_unsavable and not self._state_was_read:
            kind = StateTreeError if isinstance(problem, StateTreeError) else UnsupportedTensor
            self._refuse(kind(f"no checkpoint of this job can be saved: {problem.message}", hint=problem.hint))

    def _before_update(self) -> None:
        """Run the staging barrier before an update. Called from hooks in the user's loop, so it never raises."""
        self._fence_nothrow()
        before, self._versions_at_fence = self._versions_at_fence, None
        if before is not None and before != freeze_identities(self._identities()):
            self._warn_once(
                "write_after_fence",
                "weights changed between ckpt.fence() and the optimizer update. If that code follows ckpt.step() in "
                "the loop body (an EMA update, for example), a resumed run omits it once: move it before ckpt.step()",
            )

    def _fence_nothrow(self) -> None:
        """Complete the snapshot in progress and close this step's windows. Never raises."""
        if self._fenced and not self._begun:
            return
        self._begun, self._fenced = False, True
        try:
            outcome = self._end_copy()
        except BaftError as problem:  # a deferred strict-mode error: the barrier itself has not run yet
            self._handle_error(problem)
            with suppress(BaftError):
                self._end_copy()
            return
        late = outcome.code == "late"  # nothing changed: the copy took too long
        if outcome.kind is OutcomeKind.TORN and not (late or self._hooks.hooked or self._handles_early_writes):
            self._warn_once(
                "no_hook",
                f"{outcome.name or 'the state'} changed after ckpt.step(), outside an attached optimizer. Move an EMA "
                "update or any other change that completes a step before ckpt.step(). If the change already comes "
                "before ckpt.step() in the loop body, or only moves the tensor, call ckpt.fence() before it. Put a "
                "temporary change inside `with ckpt.paused():`",
            )

    def _force_snapshot(self, timeout: float | None) -> None:
        """Seal a snapshot of the last step, even if none was scheduled, provided that the state is unchanged."""
        script_errors.raise_deferred()
        self._policy.stop_if_wrong()
        session, step = self._session, self.steps
        if self._since_resume and not session.taken(step) and not session.gone(step):
            session.reach(timeout)
            try:
                if self._has_changed():
                    raise StateChanged("the state")
                self._newest_step.check_weights(timeout)
            except (StateChanged, Degraded) as error:
                self._save_standby_or_skip(error)
            else:
                self._boundary(force=True)
        self._large_tensors.sources = ()
        self._fence_nothrow()
        self._raise_pending()

    def _save_standby_or_skip(self, error: StateChanged | BaftError) -> None:
        if self._session.save_standby():  # an interrupted forward pass changes only what that has already copied
            return
        if isinstance(error, StateChanged):
            self._skip(_CHANGED.format(error), force=True, expected=True)
        else:
            self._skip(error.message, force=True)

    def _has_changed(self) -> bool:
        """Return whether parameters, optimizer state or buffers may have changed since the last step boundary."""
        hooks = self._hooks
        updated = hooks.inside or hooks.updates != self._updates_at_boundary or self._fenced_manually
        return updated or self._state_fingerprint() != self._fingerprint

    # ------------------------------------------------------------ error reporting

    def _skip(
        self, reason: str, problem: BaftError | None = None, *, force: bool = False, expected: bool = False
    ) -> None:
        assert self._step is not None
        self._session.skip(self._step, reason, force=force, expected=expected)
        self._warn_once("skipped", reason)
        if problem is not None and self._session.strict:
            self._pending = problem

    def _handle_error(self, problem: BaftError) -> None:
        self._warn_once(problem.code, str(problem))
        if self._session.strict:
            self._pending = problem

    def _refuse(self, problem: BaftError) -> None:
        """Make the current or next `step()` raise `problem` even without strict mode, because it is permanent.

        Auto-attach only reports it for a job that is under way, because the script would have run without baftd.
        """
        if self._session.strict or not is_auto_attached() or self._policy.can_stop("not_attached"):
            self._pending = problem
        else:
            self._report_unprotected(problem)

    def _report_unprotected(self, problem: BaftError) -> None:
        self._warn_once("cannot_resume", str(problem))
        record_problem(self.job, str(problem))

    def _warn_once(self, event: str, reason: str) -> None:
        """Log one warning per distinct reason, ignoring any digits in it."""
        kind = "".join(c for c in f"{event} {reason}" if not c.isdigit())
        if kind not in self._warned:
            self._warned.add(kind)
            self._policy.note_warning(event)
            self._log.warning(event, step=self._step, reason=reason)

    def _raise_pending(self) -> None:
        problem, self._pending = self._pending, None
        script_errors.raise_deferred()
        if problem is not None:
            raise problem


def _describe_failure(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"reading the state failed at {frame.filename}:{frame.lineno}: {type(error).__name__}: {error}"
