"""The `Checkpointer` that `baft_torch.attach()` returns."""

from __future__ import annotations

import glob
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from threading import RLock
from time import monotonic_ns
from typing import Any
from weakref import WeakSet

from torch import UntypedStorage, nn
from torch.utils.data.dataloader import _BaseDataLoaderIter

from baft_client._body_checkpointer import BodyCheckpointer
from baft_client.adapter._last_step import ROUNDING_ULPS
from baft_client.adapter._omissions import Omissions
from baft_client.adapter._unsaved.search import SavedObjects, UnsavedStateSearch
from baft_client.adapter._unsaved.start_over import OPENING, StartOverCheck
from baft_client.adapter.epoch_work import EPOCH_WORK
from baft_client.adapter.loop_body import Batches, BodyEnd, LoopBody, PlainLoop
from baft_client.adapter.release_checks import check_objects, report_if_untested
from baft_client.device import script_errors
from baft_client.loop import CaptureReason
from baft_client.policy import Finding
from baft_client.process._work_between_steps import count_batches
from baft_client.session import Session
from baft_client.source import DeferredAuxState, Outcome, OutcomeKind, Resumed, Source
from baft_torch._data.batches import check_epochs
from baft_torch._data.data import RUN_SPECIFIC, DataState, parse_position
from baft_torch._data.recorder import tracked_dataset_generators
from baft_torch._data.unpositioned import UnpositionedLoaders
from baft_torch._device.device_reads import DeviceReads, PinnedBuffers
from baft_torch._device.devices import (
    ASYNCHRONOUS_TYPES,
    check_running,
    create_copier,
    raise_launch_error,
    wait_if_blocking,
)
from baft_torch._device.resizes import ResizeHook
from baft_torch._device.tensors import FreedStorage, has_nonzero_gradients
from baft_torch._dist.collective_counts import collective_counts
from baft_torch._dist.collective_errors import CollectiveMonitor
from baft_torch._dist.flag_reducer import FlagReducer
from baft_torch._dist.flight_recorder import read_queue
from baft_torch._loop.epoch_calls import EpochCalls
from baft_torch._loop.epoch_state import EpochState
from baft_torch._observe.backward_updates import BackwardUpdates, find_unsavable_optimizer
from baft_torch._observe.early_writes import EarlyWrites
from baft_torch._observe.hooks import UpdateHooks
from baft_torch._observe.observe import PipelineObserver
from baft_torch._observe.scaler import ScalerWatch
from baft_torch._observe.state_samples import StateSamples
from baft_torch._observe.waits import WaitTracker, count_collectives
from baft_torch._restore.resume import FORMAT, Loaded, ResumeRunner
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import TorchWalker
from baft_torch._state.custom_state import CustomState
from baft_torch._state.extra import ExtraState
from baft_torch._state.pickled_state import find_pickles, refusal_to_load
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unsaved import TorchObjects, host_rates
from baft_torch._state.unwrap import OptimizerSet
from baft_torch._state.watch import PLAIN_READS
from baft_torch._state.weight_samples import WeightSampler, WeightSamples
from baft_torch._util.patching import MethodHooks
from baftd.errors import Degraded, UsageError
from baftd.scheduling.events import EventKind
from baftd.telemetry import get_logger

__all__ = ["Checkpointer"]

MAX_OFFLOADED = 3
"""Number of consecutive step boundaries with offloaded state after which the user is told that nothing is saved."""

_RESUMED: WeakSet[Checkpointer] = WeakSet()
"""The checkpointers of this process that have resumed and are not closed."""


class Checkpointer(BodyCheckpointer):
    """Saves and restores the state of a PyTorch training loop. Create it with `attach()`.

    Call `resume()` once before the loop. Call `step()` at the end of every training step, after the optimizer, the LR
    schedulers and `zero_grad()`. `step()` starts a snapshot when one is due; the copy runs in the background, and the
    next optimizer update waits for it. Snapshot errors are logged and do not interrupt training, unless the job is
    `strict`.

    Use it as a context manager. A normal exit calls `finish()`, which makes the last step durable if a durable tier is
    configured. After an exception the snapshots stay in memory for the restart.

    `save()`, `fence()`, `paused()`, `pipeline()`, `finish()` and `close()` are inherited from
    `baft_client.loop.LoopCheckpointer`.

    Example:
        with baft_torch.attach(model, optimizer, job="gpt") as ckpt:
            for step in range(ckpt.resume(), steps):
                compute_loss(model, step).backward()
                optimizer.step()
                optimizer.zero_grad()
                ckpt.step()
    """

    _uses_shards_after_load = False
    _handles_early_writes = True
    _positions_data = False
    """True if an integration, or the script that it is made for, returns to the data position in its own way."""
    _reports_schedule_end = False
    """True in subclasses that call `waits.on_schedule_end()` themselves, so that no autograd hooks are needed."""
    _watches_backward = True
    """False in subclasses whose framework moves gradients away during the backward pass, but updates after it."""
    _saves_megatron_tracker = False
    """True in subclasses that save Megatron's RNG tracker themselves."""

    def __init__(
        self,
        session: Session,
        state: TrainingState,
        optimizers: OptimizerSet,
        loader: Any,
        extra: ExtraState,
        group: Any = None,
        *,
        schedule: Any = None,
    ) -> None:
        _check_releases(state, optimizers, extra, schedule)
        _describe_rank(session, state)
        for tree in state.optimizers:
            tree.is_wrapper = tree.optimizer in optimizers.wrappers
            given = optimizers.given[tree.index : tree.index + 1]
            tree.attached_as = type(given[0]).__name__ if given else None
        state.set_extra_modules(extra.modules)
        self._optional_modules: dict[str, nn.Module] = {}
        """Modules that `resume()` adds and loads if the checkpoint has them. Integrations set it before `resume()`."""
        self._loads_superseded = False
        """If True, `resume()` also loads a checkpoint that is older than `initial_step`."""
        self._indirectly_saved: list[Callable[[], Iterable[object]]] = []
        self._data = DataState(loader, self._warn_once)
        self._unpositioned: UnpositionedLoaders | None = None
        self._resumed_rng: dict[str, Any] | None = None
        session.run_specific += (*RUN_SPECIFIC, EPOCH_WORK, f"{OPENING}*", "hyperparameters")
        session.fences_updates = True
        self._custom = CustomState(state, optimizers, self._warn_once)
        self._backward_updates = BackwardUpdates(state, self._before_update)
        stepped = [each for each in optimizers.optimizers if each not in optimizers.in_backward]
        self._hooks: UpdateHooks = UpdateHooks(stepped, self._before_update, optimizers.wrappers)
        super().__init__(session, self._hooks, framework="torch")
        self._state = state
        self._pipeline_schedule, self._inference_hooks = schedule, MethodHooks()
        self._extra = extra
        self._register_extra(extra)
        self._generators = {**(self._data.attached.generators() if self._data.attached else {}), **extra.generators()}
        self._data.cursor.extra_generators = extra.generators()
        self._data.cursor.parts.find = extra.parts
        self._optimizer_set = optimizers
        self._optimizers = optimizers.optimizers
        self._barrier_lock = RLock()
        """Held at step boundaries and staging barriers, because an offloader may run a barrier in its own thread."""
        self._checked_layout: object = None
        self._next_check = 0
        self._check_extras = False
        self._watches_attributes = False
        self._has_pickles = False
        self._load_result = Loaded()
        self._resume_step = 0
        self._count = 1
        self._pinned_buffers = PinnedBuffers()
        self._weight_sampler = WeightSampler()
        self._accumulates = False
        """True if the last step without an update ended with nonzero gradients."""
        epoch_state = EpochState(self._optimizers, extra, self._generators, lambda: self._custom.attributes.numbers())
        self._saved_epoch_work: bytes | None = None
        self._omissions = Omissions(
            self._policy,
            list_objects=lambda: [*extra.objects.values(), *extra.nested.values()],
            read_parts=epoch_state.parts,
            sample_tensors=lambda: StateSamples(state).find_change,
            snapshot_step=lambda: self.steps if session.taken(self.steps) else None,
            warn=self._warn_once,
        )
        self._epoch_calls = EpochCalls(
            self._data.cursor,
            epoch_state,
            count_steps=lambda: self.steps,
            has_stepped=lambda: self._since_resume > 0,
            has_snapshot=lambda: self._session.taken(self.steps),
            report=self._omissions.report,
            warn=self._warn_once,
        )
        self._body = LoopBody(self._end_body, self._epoch_calls.end_cut_epoch, self._defer_error)
        self._plain_loop = PlainLoop("baft_torch")
        self._boundary_ends_body = False
        """Whether the latest boundary came at the end of a loop body, so that later changes belong to the next step."""
        self._weights_at_step: WeightSamples | None = None
        self._reducer = FlagReducer(
            group, world=session.world, timeout=session.settings.rendezvous_timeout, device=state.accelerator
        )
        self.waits = WaitTracker(
            session.windows,
            session.recorder,
            modules=state.models.given,
            params=[param for each in self._optimizers for group in each.param_groups for param in group["params"]],
            pipeline=schedule is not None or self._reports_schedule_end,
            device=state.accelerator,
        )
        """Opens copy windows while the training thread waits. The pipeline observer also reports to it."""
        try:
            self._observer = None if schedule is None else PipelineObserver.attach(schedule, session, self.waits)
        except BaseException:
            self.waits.close()
            self._hooks.remove()
            raise
        self._data.watch(self.waits)
        self._resizes = ResizeHook(self._guard_resize)
        self._scaler_watch = ScalerWatch(self._overflows, self._hooks, lambda: (self._step or 0) + 1)
        self._writes = EarlyWrites(state, session, self.waits, self._seal_early, self._warn_once)
        self._offloaded = 0
        for name, nbytes in state.large_buffers():
            self._log.warning(
                "large_buffer", name=name, bytes=nbytes,
                note="training blocks while this buffer is copied at each snapshot. If it does not change between "
"optimizer updates, pass stable=[pattern] to copy it in the background",
            )  # fmt: skip

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: Iterable[str] = (),
        initial_step: int = 0,
        initial_position: tuple[int, int] | None = None,
    ) -> int:
        """Load the newest checkpoint that all ranks can restore. Call it once on every rank, before the loop.

        Args:
            fresh: Start from step 0 even if the job has checkpoints or the daemon is not running yet. A restart of the
                same launch resumes instead.
            takeover: Fence a previous run of the job that is still alive, instead of waiting for it.
            reshard: Accept a checkpoint saved with a different world size or layout, and reshard it. `not_carried` then
                lists the per-rank state that was not restored. It has no effect if the layout is unchanged. Pass the
                same value on all ranks.
            timeout: Seconds to wait for the daemon. None uses the `connect_timeout` setting.
            keep: Hyperparameters, such as `("lr",)`, or keys of numbers in `extra`, for which a value changed in the
                script always replaces the checkpoint's. Edited rates and schedules apply at a new launch without it.
            initial_step: Steps that the state has already completed, because the script loaded a checkpoint of its own.
                If the job has no checkpoint, or only older ones, nothing is loaded and counting continues from here.
                A step that a rollback has abandoned is ignored, with a warning. Pass the same value on all ranks.
            initial_position: Where the data continues at `initial_step`: the epoch, counted from 0, and the number of
                its batches that are trained. By default, `batches()` assumes one batch per step and logs a warning.

        Returns:
            The number of completed steps, which is the index of the next step to run. A new job returns `initial_step`.

        Raises:
            UsageError: `resume()` was already called, or `keep` has a name that no optimizer, scheduler or `extra` dict
                uses.
            NothingRestorable: The job has run before, but none of its checkpoints can be restored.
            ModelMismatch: The checkpoint does not match the attached model, optimizer or data loader.
            VerificationFailed: The checkpoint is corrupt or has an unsupported format.
            RankError: The daemon has a different world size for the job, or another process with this rank.
            Unreachable: The daemon cannot be reached.
            TryAgain: A temporary failure, such as a previous run of the job that is still training.
        """
        if self._step is not None:
            raise UsageError("resume() was called twice.")
        position = parse_position(initial_position)
        self._resume = self._create_resume_runner()
        self._hyperparameters, self._checks = self._resume.record_script(keep)
        self._create_searches()
        step = super().resume(  # calls `_load`
            fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, initial_step=initial_step
        )
        stated_position = position if step == initial_step else None
        self._resume_step = self._resume.complete(step, self._hyperparameters, self._load_result, stated_position)
        del self._resume  # it refers to objects that the load may have replaced
        self._start_watching(step)
        return self._resume_step

    def restore_rng(self) -> None:
        """Undo the random draws since `resume()`, such as those of a trainer that returns to its position in the data.

        Only the first call has an effect, and only between loading a checkpoint and the first step after it. A
        callback can therefore call it at every batch.
        """
        saved, self._resumed_rng = self._resumed_rng, None
        if saved is not None and not (self._since_resume or self._body.count):
            _rng.restore(saved, self._generators)

    def step(self, count: int = 1) -> None:
        """Count a training step, and start its snapshot if one is due.

        In the body of a `for` loop over `batches()`, the step lasts until the end of that body. Elsewhere it ends here.

        Args:
            count: Number of steps to add, the same on all ranks. Pass more than 1 after running several steps at once.

        Raises:
            UsageError: Called before `resume()`, `count` is not a positive integer, or the state can never be saved.
            NotResumable: The job is new, and its script has state that a restart would lose. Or the job has resumed,
                and its schedule has started over.
            RuntimeError: One of the script's operations has failed on the device.
            BaftError: In strict mode, a snapshot failed.
        """
        self._check_step(count)
        self._raise_pending()
        if self._start_over.is_active:
            self._start_over.on_step(self.steps)
        if self._unpositioned is not None:
            self._unpositioned.note_step()
        is_deferred = self._body.defer(count)
        self._epoch_calls.note_step(hides_break=is_deferred and not self._body.sees_exit)
        if is_deferred:
            if not self._since_resume and self._body.count == count:
                self._omissions.check_end_of_epoch(self)
            self._search.on_deferred_step(self._since_resume + 1)
            # Only the first weight is sure to be the model's. The rest of the body may update an average.
            self._weights_at_step = None if self._body.sees_exit else WeightSamples(self._state.sampled_weights[:1])
        else:
            self._body.end_now()
            ends_body = self._plain_loop.note_step()
            if not (ends_body or self._since_resume):
                self._omissions.check_rest_of_loop()
            self._run_boundary(count, ends_body=ends_body)

    def _check_step(self, count: int) -> None:
        """Raise UsageError if `count` is invalid or `resume()` was not called."""
        if not isinstance(count, int) or count < 1:
            raise UsageError(f"invalid step(count=): expected a positive integer, got {count!r}.")
        self._completed_steps()

    def batches(self, loader: Any, epochs: int) -> Iterator[Any]:
        """Iterate over the batches that the job has not trained yet. Call it after `resume()`.

        Each `step()` marks all batches yielded so far as trained, so a step may consume several. Samplers and datasets
        with `set_epoch()` receive the current epoch. After `break`, the next call continues the epoch, unless the first
        call was for that epoch alone and the next one asks for a later epoch.

        Args:
            loader: A DataLoader, a StatefulDataLoader, one prepared by Accelerate, or another re-iterable object.
            epochs: Total number of epochs of the job, including those of earlier calls and runs.

        Returns:
            An iterator over the remaining batches of all epochs.

        Raises:
            UsageError: `resume()` was not called, or an argument is invalid.
        """
        return self._iterate(loader, epochs)

    def iterate(self, loader: Any, *, name: str | None = None) -> Iterator[Any]:
        """Return an endless iterator over a loader, for a loop that counts steps. Call it after `resume()`.

        It begins at the first batch that the job has not trained yet, and starts a new epoch whenever one ends. Each
        `step()` marks all batches taken so far as trained. Samplers and datasets with `set_epoch()` receive the epoch.

        Args:
            loader: Any loader that `batches()` accepts.
            name: Tells the loaders of a job apart. One may go without, and then has the position of `batches()`.

        Returns:
            An iterator to call `next()` on.

        Raises:
            UsageError: `resume()` was not called, an argument is invalid, or another loader has this name.

        Example:
            start = ckpt.resume()
            batches = ckpt.iterate(loader)
            for step in range(start, steps):
                train_step(next(batches))
                ckpt.step()
        """
        if self._step is None:
            raise UsageError("iterate() was called before resume().", hint="Call ckpt.resume() once, before the loop.")
        self._hyperparameters.note_loader(loader, name)
        return self._data.iterate(self._accept_loader(loader), name, self.waits)

    def _accept_loader(self, loader: Any) -> Any:
        """Return the loader to follow in place of the script's. Raise UsageError if an integration cannot resume it."""
        return loader

    def progress(self, pipeline: Any, loader: Any, epochs: int) -> Iterator[Any]:
        """Run a TorchRec train pipeline over `batches(loader, epochs)`, and yield the results of its `progress()`.

        `step()` then marks only the batches that the pipeline has trained, and not those that it has fetched ahead.
        """
        if not callable(getattr(type(pipeline), "progress", None)):
            raise UsageError(f"ckpt.progress() needs a TorchRec train pipeline, got {type(pipeline).__name__}.")
        self._saved_elsewhere(lambda: [pipeline])
        return self._iterate(loader, epochs, pipeline)

    def _iterate(self, loader: Any, epochs: int, pipeline: Any = None) -> Iterator[Any]:
        if self._step is None:
            raise UsageError("batches() was called before resume().", hint="Call ckpt.resume() once, before the loop.")
        check_epochs(epochs)
        self._body.end_now()
        self._epoch_calls.end_epoch_before(epochs)
        batches = self._data.batches(self._accept_loader(loader), epochs, self.waits, pipeline)
        self._hyperparameters.note_loader(loader)
        batches = self._epoch_calls.watch(batches, epochs)
        batches = self._watch_pass(batches, epochs, epoch_was_read=self._epoch_calls.checks.epoch_was_read)
        return Batches(batches, self._body)

    def end_epoch(self) -> None:
        """Make the current batch of `batches()` the last of its epoch. Call it in the loop body, on all ranks.

        Raises:
            UsageError: No batch of `batches()` is being trained.
        """
        self._epoch_calls.cut_epoch()
        if self._body.was_left():
            self._body.end_now()
            self._epoch_calls.end_cut_epoch()

    def fence(self, *, blocking: bool = True) -> None:
        """End the current step, and wait for its snapshot. See `LoopCheckpointer.fence`."""
        super().fence(blocking=blocking)
        if self._versions_at_fence is None:  # it does not look for writes after this fence
            return
        if self._boundary_ends_body or self._plain_loop.has_next_begun():
            self._versions_at_fence = None
        elif self._policy.is_new and self._plain_loop.is_after_step():
            self._writes.watch_after_fence(self._omissions.report)

    @contextmanager
    def window(self, kind: EventKind = EventKind.WAIT_RECV) -> Iterator[None]:
        """Mark a block in which the loop is idle, so that the pending snapshot can be copied during it.

        Use it around every wait for another stage or for data, in every step. From the next step on, snapshots are
        copied inside windows instead of continuously. Collectives and windows inside the block are part of it.

        Args:
            kind: What the loop waits for. It is used in reports.

        Example:
            with ckpt.window(EventKind.WAIT_RECV):
                dist.recv(activations, source)
        """
        if self.waits.is_training_thread():
            self._session.windows.register("loop")
        with self.waits.waiting(kind):
            yield

    @contextmanager
    def operation(self, kind: EventKind, stage: int, micro: int) -> Iterator[None]:
        """Mark a block that runs the forward or backward pass of one micro-batch. This never blocks.

        The timing appears in `baftd show --bubbles` and `baftd trace`. The window that follows the previous backward
        pass closes when the block begins.

        Args:
            kind: The operation, such as `EventKind.FORWARD` or `EventKind.BACKWARD`.
            stage: Index of the pipeline stage.
            micro: Index of the micro-batch.
        """
        if self.waits.is_training_thread():
            self.waits.on_forward_begin()
        with super().operation(kind, stage, micro):
            yield

    @property
    def epoch(self) -> int:
        """Return the current epoch of `batches()`, counted from 0. After the loop, this is the number of epochs."""
        return self._epoch_calls.read_epoch(was_left=self._body.was_left())

    @property
    def epoch_started(self) -> bool:
        """Return True if the job has begun the current epoch of `batches()`, in this run or an earlier one.

        At the top of an epoch loop, it is True only when a resumed run re-enters the interrupted epoch. Put work that
        changes saved state once per epoch under `if not ckpt.epoch_started:`.
        """
        return self._epoch_calls.read_epoch_started(was_left=self._body.was_left())

    @property
    def batch_index(self) -> int:
        """Return the index of the current batch of `batches()` within its epoch, counted from 0.

        Unlike `enumerate()`, it continues after a resume. Outside the loop, this is the index of the next batch.
        """
        return self._data.cursor.batch_index

    @property
    def steps(self) -> int:
        """Return the number of steps completed since the job began, or 0 before `resume()`."""
        if self._since_resume or self._body.count:
            return super().steps + self._body.count
        return self._resume_step or super().steps

    def _add_module(self, name: str, module: nn.Module) -> None:
        """Save `module` from the next step boundary on, as if it were in `extra`. Call this between steps.

        A restart must have it in `_optional_modules`.
        """
        self._state.set_extra_modules({**self._state.models.extra_modules, name: module})

    def _saved_elsewhere(self, objects: Callable[[], Iterable[object]]) -> None:
        """Exempt objects that an integration saves indirectly, and what they hold, from the unsaved-state search."""
        self._indirectly_saved.append(objects)

    def _saved_objects(self) -> SavedObjects:
        """Return what is saved besides the attached modules and optimizers."""
        holders = [self._data, self._extra, *self._custom.self_saving(), *self._optional_modules.values()]
        holders += [*self._extra.objects.values(), *(each for read in self._indirectly_saved for each in read())]
        holders += [*self._generators.values(), *self._extra.nested.values(), *self._extra.ddp.saved_objects()]
        holders += self._data.cursors  # the search looks only a few levels into a holder
        holders += [*self._optimizer_set.containers, *self._state.models.table_holders()]
        for other in _RESUMED - {self}:  # further jobs of this process
            holders += [*other._state.models.given, *other._optimizer_set.given, other._data, other._extra]
        # These refer to every generator of the script, so what they hold must not count as saved.
        direct: list[object] = [each._data.job.generators for each in _RESUMED | {self}]
        data: list[object] = [each for each in self._extra.objects.values() if isinstance(each, dict)]
        return SavedObjects(direct=direct, holders=holders, data=data)

    def _report(self, findings: Iterable[tuple[str, str]]) -> None:
        for event, message in findings:
            self._warn_once(event, message)

    def _judge(self, findings: Iterable[Finding]) -> None:
        self._policy.report(findings, self._warn_once)

    def _after_save(self) -> None:
        self._epoch_calls.record_save()

    def _watch_epoch_start(self) -> None:
        """After a resume inside an epoch, record the state. An integration that loads more calls this again."""
        cursor = self._data.cursor
        self._epoch_calls.begin_set_up()
        if cursor.has_position or not (self._positions_data or self.steps):
            self._epoch_calls.work.begin(self._saved_epoch_work, is_new_job=not self.steps)
        if not cursor.epoch_started:
            return
        weights_differ = self._sample_weights()

        def read_model() -> dict[str, object]:
            state: dict[str, object] = {"requires_grad": self._state.requires_grad.changes()}
            state["the weights"] = weights_differ(ROUNDING_ULPS, None)
            return state | self._hyperparameters.current_options()

        self._epoch_calls.watch_reentry(read_model)

    def _detach(self) -> None:
        _RESUMED.discard(self)
        if self._observer is not None:
            self._observer.detach()
        if self._unpositioned is not None:
            self._unpositioned.close()
        self._inference_hooks.close()
        self._hooks.remove()
        self._scaler_watch.remove()
        self._backward_updates.remove()
        self._writes.remove()
        self._resizes.remove()
        self.waits.close()
        self._data.close()

    # ------------------------------------------------------------ step boundary and staging barrier

    def _run_boundary(self, count: int, *, ends_body: bool, is_withheld: bool = False) -> None:
        self._count = count
        self._boundary_ends_body = ends_body
        self._withholds_step = is_withheld
        super().step()

    def _end_body(self, count: int, reason: BodyEnd) -> None:
        """Run the boundary of the steps that were counted in a loop body."""
        weights, self._weights_at_step = self._weights_at_step, None
        is_late = reason is BodyEnd.LEFT_EARLIER
        is_ambiguous = (is_late or reason is BodyEnd.LEFT) and not self._epoch_calls.note_break()
        if is_late:
            self._epoch_calls.end_cut_epoch(is_late=True)
        self._run_boundary(count, ends_body=reason is not BodyEnd.EARLY, is_withheld=is_late or is_ambiguous)
        if is_late and weights is not None:  # the code after the loop may have loaded other weights
            self._newest_step.weights_differ, self._newest_step.was_paused = weights.differ, True

    def _end_body_before_exit(self, error: BaseException | None) -> None:
        if not self._body.end_before_exit(error):
            return
        if self._withholds_step and not (self._is_doubtful or self._closed):  # it has no standby snapshot
            self._withholds_step = False
            self._force_snapshot(None)

    def _prepare_save(self) -> None:
        self._epoch_calls.work.prepare_save()

    def _prepare_finish(self) -> None:
        self._withholds_step = False

    def _end_step(self, step: int) -> None:
        raise_launch_error(self._state.accelerator)
        self._data.step()
        if not self._since_resume:
            self._data.check_extra(self._extra.objects)
            self._hyperparameters.end_first_step()
        self._count_backward_updates()
        self._scaler_watch.end_step()
        self._writes.end_step(has_scaled=self._scaler_watch.attempted_last_step)
        if self._unpositioned is not None:
            self._unpositioned.end_step(self._warn_once)
        if self._policy.is_new:
            self._judge(self._checks.types(self._extra.nested))
            self._judge(self._custom.attributes.find_unsaved_helpers(self._since_resume + 1, self._policy))
        problem = self._search.on_step(self._since_resume + 1, step + self._count - 1)
        # If no attached optimizer has run, the snapshots are skipped, and that raises its own error.
        if problem is not None and self._session.strict and self._hooks.updates:
            self._pending = problem
        super()._end_step(step + self._count - 1)
        if self._begun:
            self._weight_sampler.release()
        self._writes.begin_gap(ends_body=self._boundary_ends_body)
        if not self._hooks.updates or self._since_resume <= 2:
            self._watch_attributes()

    def _count_backward_updates(self) -> None:
        """Count the step's backward passes as its update, unless an optimizer has run or is still accumulating."""
        updated = self._hooks.hooked or self._fenced_manually
        if self._backward_updates.has_run and not updated and not self._has_nonzero_gradients():
            self._hooks.by_hand()
        self._backward_updates.end_step(updated=updated)
        is_unchecked = self._backward_updates.found and not self._state_was_read
        if is_unchecked and (problem := find_unsavable_optimizer(self._state.models.given)):
            self._refuse(problem)

    def _has_changed(self) -> bool:
        return self._backward_updates.has_run or self._writes.spoils_step() or super()._has_changed()

    def _watch_attributes(self) -> None:
        """Find out before the next update which tensors in the optimizers' attributes other code writes."""
        for tree in self._state.optimizers:
            tree.attributes.record_versions()
        self._watches_attributes = True

    def _end_copy(self) -> Outcome:
        outcome = super()._end_copy()
        if outcome.kind is OutcomeKind.TORN:  # the version counters miss a write through `.data`
            for tree in self._state.optimizers:
                tree.on_torn(outcome.name)
            if self._watches_backward and not self._closed:  # the script may have added a gradient hook
                self._backward_updates.watch()
        return outcome

    def _on_boundary(self) -> None:
        self.waits.boundary(self._state.accelerator)
        self._writes.forget()

    def _before_update(self) -> None:
        # A failure of the forward or backward pass is raised before the barrier, which leaves the last step savable.
        script_errors.raise_deferred()
        if self._begun:
            raise_launch_error(self._state.accelerator)
        self.waits.fence()
        super()._before_update()
        if self._watches_attributes:
            self._watches_attributes = False
            for tree in self._state.optimizers:
                tree.attributes.check_versions()

    def _force_snapshot(self, timeout: float | None) -> None:
        raise_launch_error(self._state.accelerator)
        if self._writes.is_only_evaluated():
            self._fingerprint = self._state_fingerprint()
            self._newest_step.allow_writes()
        if self._save_request == "finish" and not self._since_resume:
            self._hyperparameters.judge_idle_launch(self._policy)
        super()._force_snapshot(timeout)

    def _check_device(self, error: Exception | None) -> None:
        check_running(self._state.accelerator, error)

    def _boundary(self, *, force: bool = False) -> None:
        with self._barrier_lock:
            super()._boundary(force=force)

    def _fence_nothrow(self) -> None:
        with self._barrier_lock:
            self._writes.end_gap()
            super()._fence_nothrow()

    def _seal_early(self) -> None:
        with self._barrier_lock:
            if self._begun:
                super()._fence_nothrow()

    def _guard_resize(self, storage: UntypedStorage) -> AbstractContextManager[None] | None:
        return self._without_copies() if self._state.reads(storage) else None

    @contextmanager
    def _without_copies(self) -> Iterator[None]:
        """Finish the snapshots in progress, and start none while the block reallocates a storage. Any thread."""
        with self._barrier_lock:
            if self.waits.is_training_thread():
                self.waits.fence()
            self._fence_nothrow()
            began = monotonic_ns()
            self._session.wait_for_copies()
            if self.waits.is_training_thread() and self._state.copied_devices:
                self._session.record_stall(began)
            self._state.forget_addresses()
            yield

    def _collect_state(self, *, scheduled: bool) -> tuple[Sequence[Source], object]:
        try:
            found = super()._collect_state(scheduled=scheduled)
        except FreedStorage as error:
            self._offloaded += 1
            self._body.is_enabled = False  # the script may offload between `step()` and the end of its loop body
            if self._offloaded == MAX_OFFLOADED:
                self._warn_once(
                    "always_offloaded",
                    f"the state was offloaded at the last {MAX_OFFLOADED} attempts to save it. If it is offloaded at "
                    "every ckpt.step(), this job will never be saved: call ckpt.step() before offloading",
                )
            raise Degraded(error.message, hint="Call ckpt.step() and ckpt.save() before offloading.") from error
        self._offloaded = 0
        return found

    def _restored_sources(self) -> Sequence[Source]:
        return () if self._state.accelerator is None else self._state.refresh()

    def _collect(self) -> Sequence[Source]:
        wait_if_blocking(self._state.accelerator)
        sources = self._state.refresh()
        # Custom and extra state can also appear while the tensor set stays the same, so check at growing intervals.
        if (
            self._custom.needs_check()
            or self._structure != self._checked_layout
            or self._since_resume >= self._next_check
        ):
            with _rng.preserved(self._generators):
                self._custom.check()
            sources = self._state.refresh()  # the check may have registered tensors
            self._report(self._checks.structure())
            self._report(_rng.find_cudnn_dropout(self._state.models.given))
            self._checked_layout, self._next_check, self._check_extras = self._structure, 16 * self._since_resume, True
        return sources

    @property
    def _structure(self) -> object:
        return self._state.registrations, [len(tree.params) for tree in self._state.optimizers]

    def _count_collectives(self) -> int:
        return count_collectives() if self.world > 1 else 0

    def _identities(self) -> Iterable[tuple[int, ...]]:
        return self._writes.identities()

    def _state_fingerprint(self) -> object:
        return self._state.fingerprint()

    def _can_record(self) -> bool:
        device = self._state.accelerator
        if device is not None and device.type not in ASYNCHRONOUS_TYPES:  # the host would wait for it in every step
            return False
        return self._session.settings.on_demand or not self._extra.has_custom_objects

    def _sample_weights(self) -> Callable[[int, float | None], bool]:
        with self._barrier_lock:
            return self._weight_sampler.take(self._state.sampled_weights).differ

    def _has_fetched(self) -> bool:
        return self._data.has_fetched

    def _is_between_epochs(self) -> bool:
        return self._epoch_calls.checks.is_between_epochs

    def _skip_reason(self) -> str:
        if self._hooks.updates == 0 and self._optimizers:
            return "the optimizer has not run yet, so its state tensors are unknown"
        has_used_gradients = self._updated_last_step or self._scaler_watch.attempted_last_step
        if not has_used_gradients and self._has_nonzero_gradients():
            return (
                "gradient accumulation is in progress (nonzero gradients, no update): call ckpt.step() after "
                "zero_grad()"
            )
        return ""

    def _has_nonzero_gradients(self) -> bool:
        """Return True if any gradient is nonzero.

        After an update this is harmless, because the loop may clear gradients at the start of the next step. Without an
        update, the gradients hold accumulated micro-batches that a resumed run would lose.

        Once the loop is known to accumulate, gradients on a device are not read again, because the host would wait.
        """
        known = self._accumulates
        self._accumulates = any(has_nonzero_gradients(each, assume_on_device=known) for each in self._optimizers)
        return self._accumulates

    def _capture_aux_state(self, reason: CaptureReason) -> dict[str, object] | DeferredAuxState:
        """Return the auxiliary state, if possible without waiting for the device."""
        devices = self._state.copied_devices
        try:
            if reason == "pin" or len(devices) != 1 or self._check_extras:  # the check needs the values now
                return self._aux_state(None)
            reads = self._pinned_buffers.begin_reads(*devices)
            return reads.wrap(self._aux_state(reads))
        finally:
            if reason == "unscheduled":  # only scheduled snapshots warn about draws after step()
                self._data.cursor.saved_rng = None

    def _aux_state(self, reads: DeviceReads | None) -> dict[str, object]:
        """Return the auxiliary state, and undo the random draws of any `state_dict()`. See `to_tree` for `reads`."""
        rng = _rng.capture(self._generators)
        try:
            aux_state = self._state.aux_state(reads)
            aux_state.setdefault("format", FORMAT)
            if "modules" in aux_state and not self._has_pickles:
                self._check_pickles(aux_state["modules"])
            aux_state.update(self._data.state())
            aux_state["extra"] = self._extra.borrow(TorchWalker(reads, self._state.copied_devices))
            if self._check_extras:
                self._check_extras = False
                self._judge(self._checks.extras(aux_state["extra"], self._extra.nested))
            if custom := self._custom.state(reads):
                aux_state["custom"] = custom
            self._custom.add_attributes(aux_state, reads)
        finally:
            _rng.restore(rng, self._generators)
        aux_state["hyperparameters"] = self._hyperparameters.record
        if self._epoch_calls.work.record:
            aux_state[EPOCH_WORK] = self._epoch_calls.work.record
        if self._start_over.record is not None:
            aux_state[OPENING] = self._start_over.record
        with PLAIN_READS():
            aux_state["requires_grad"] = self._state.requires_grad.record(is_final=self._save_request == "finish")
        aux_state["rng"] = self._data.cursor.saved_rng = rng
        return aux_state

    def _check_pickles(self, extra_states: Mapping[str, object]) -> None:
        """Tell the user now, and not after the first crash, if Transformer Engine would not load its FP8 state."""
        pickles = find_pickles(extra_states)
        self._has_pickles = bool(pickles)
        # A pickled tensor includes its address.
        self._session.run_specific += [glob.escape(f"modules.{name}") for name in pickles]
        if (problem := refusal_to_load(pickles)) is None:
            return
        if self._state_was_read and not self._session.strict:  # FP8 was turned on in the middle of the run
            self._report_unprotected(problem)
        else:
            self._refuse(problem)

    # ------------------------------------------------------------ restore

    def _create_resume_runner(self) -> ResumeRunner:
        return ResumeRunner(
            self._session,
            self._state,
            self._optimizer_set,
            extra=self._extra,
            optional_modules=self._optional_modules,
            custom=self._custom,
            data=self._data,
            generators=self._generators,
            schedule=self._pipeline_schedule,
            inference_hooks=self._inference_hooks,
            saves_megatron_tracker=self._saves_megatron_tracker,
            reducer=self._reducer,
            view_shard=self._view_shard,
            log=self._log,
            warn=self._warn_once,
        )

    def _create_searches(self) -> None:
        """Create the searches for state that a restart would lose. They look at nothing until `_start_watching`."""
        _RESUMED.add(self)
        objects = TorchObjects(self._state, self._saved_objects, tracked_dataset_generators)
        self._search = UnsavedStateSearch(objects, self._log, self._session._check, self._policy)
        self._start_over = StartOverCheck(
            self._policy, self._warn_once, lambda: host_rates(self._optimizers), self._search.find_saved
        )

    def _load(self, resumed: Resumed) -> None:
        self._load_result = self._resume.load(resumed)
        self._saved_epoch_work = self._saved_aux_state(resumed).get(EPOCH_WORK)
        self._not_carried = self._load_result.not_carried

    def _after_load(self, aux_state: Mapping[str, Any]) -> None:
        self._start_over.load(aux_state)
        self._resumed_rng = _rng.capture(self._generators)

    def _load_superseded(self, resumed: Resumed) -> None:
        if self._loads_superseded:
            self._load(resumed)

    def _start_watching(self, step: int) -> None:
        """Take the state at the end of `resume()` as the baseline from which changes are found."""
        self._watch_attributes()
        self._watch_epoch_start()
        if self._watches_backward:
            self._backward_updates.watch()
        self._writes.start(watches_aliases=self._watches_backward)  # the other frameworks move `.data` all the time
        self._search.on_resume(step)
        if not self._positions_data:
            self._start_over.start(step)
            self._unpositioned = UnpositionedLoaders(
                self._policy,
                self._search,
                has_updated=lambda: self._hooks.updates != self._updates_at_boundary,
                is_tracked=lambda: self._data.is_fetching,
            )

    @contextmanager
    def _loading_own_checkpoint(self) -> Iterator[None]:
        """Let a framework load its own checkpoint between `resume()` and the first step."""
        with self._session.run_reporter.waiting():  # `baftd run` has learned its limit from starts without a load
            yield
        # A distributed load steps an empty optimizer to create its state.
        self._hooks.resumed(self._updates_at_boundary)
        self._hooks.forget()
        self._hyperparameters.reapply()
        self._watch_attributes()

    def _view_shard(self, shard: Any) -> Any:
        """Return this rank's saved shard with the tensor shapes that the live state has."""
        return shard


def _check_releases(state: TrainingState, optimizers: OptimizerSet, extra: ExtraState, schedule: Any) -> None:
    """Raise UsageError if the release of PyTorch lacks a private name that the attached objects need."""
    modules = [module for root in (*state.models.given, *extra.modules.values()) for module in root.modules()]
    params = [named.tensor for named in state.models.parameters()]
    check_objects(*modules, *params, *optimizers.optimizers, *optimizers.wrappers, schedule)
    report_if_untested("torch_npu")
    if state.models.tables:
        report_if_untested("torchrec")


def _describe_rank(session: Session, state: TrainingState) -> None:
    """Give the session this rank's position and device copier, and warn about shards that are saved as rank-local."""
    session.stages, session.coordinates = state.models.stages, state.models.coordinates()
    for name, remark, count in state.rank_local_warnings():
        get_logger("torch").bind(job=session.job, rank=session.rank).warning(
            "own_tensors", name=name, tensors=count, note=f"saved as rank-local: {remark}"
        )
    session.device = create_copier()
    session.run_reporter.collective_counts = collective_counts
    session.run_reporter.device.read_queue = read_queue
    count_batches(_BaseDataLoaderIter)
    monitor = CollectiveMonitor()
    session.collectives_ok = monitor.is_ok if monitor.is_ok() else None
