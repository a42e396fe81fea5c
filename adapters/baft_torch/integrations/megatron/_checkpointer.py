"""The checkpointer that `baft_torch.integrations.megatron.attach()` returns."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any
from weakref import WeakSet

import torch
from megatron.core import dist_checkpointing, parallel_state
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.tensor_parallel.random import get_cuda_rng_tracker
from torch.utils.data.dataloader import _BaseDataLoaderIter

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import NOT_SAVED
from baft_client.adapter.release_checks import report_if_untested
from baft_client.process._pauses import pause
from baft_client.session import Session
from baft_client.source import Resumed
from baft_torch._checkpointer import Checkpointer
from baft_torch._device.device_reads import DeviceReads
from baft_torch._state.aux_state import from_tree, to_tree
from baft_torch._state.extra import ExtraState
from baft_torch._state.megatron_rng import TrackedGenerator
from baft_torch._state.unwrap import unwrap_optimizers
from baft_torch._util.patching import patch_attribute, patch_with_imports
from baft_torch.integrations.megatron._optimizer import OptimizerParts
from baft_torch.integrations.megatron._pipeline import ScheduleObserver, pause_evaluations
from baft_torch.integrations.megatron._state import FlattenedShard, MegatronState
from baftd.checkpoint.serialization.state_tree import validate
from baftd.errors import BaftError, UsageError

__all__ = ["MegatronCheckpointer"]

_RNG_TRACKER = "megatron_rng_tracker"
_ITERATORS = "megatron_iterators"
_SCHEDULED_OPTIONS = ("lr", "weight_decay")
_SCHEDULE_BOUNDS = ("max_lr", "min_lr", "start_wd", "end_wd")
"""Parameter group options that take precedence over the scheduler's own."""


class MegatronCheckpointer(Checkpointer):
    """A `baft_torch.Checkpointer` for a Megatron-Core training loop. Create it with `attach()`.

    The staging barrier runs before the first inner optimizer's update. Megatron writes to saved tensors only after that
    point: `prepare_grads()` changes gradients and the loss scale, which is copied at the step boundary.
    """

    _positions_data = True
    _watches_backward = False
    _reports_schedule_end = True
    _saves_megatron_tracker = True
    _expects_older_checkpoint = False
    """True if the script loads Megatron's latest checkpoint at every start, so that an older one needs no warning."""

    def __init__(
        self,
        session: Session,
        state: MegatronState,
        parts: OptimizerParts,
        *,
        scheduler: Any,
        dataloader: Any,
        extra: Mapping[str, Any] | None,
    ) -> None:
        if scheduler is not None and not isinstance(scheduler, OptimizerParamScheduler):
            raise UsageError(
                f"invalid attach(scheduler=): expected an OptimizerParamScheduler, got {type(scheduler).__name__}.",
                hint="Pass other schedulers in extra=.",
            )
        report_if_untested("megatron.core")
        values = {**(extra or {}), "megatron.loss_scalers": _LossScalers(parts.scalers)}
        if scheduler is not None:
            values["megatron.scheduler"] = _Scheduler(scheduler)
        validate(state.aux_state())  # fail now, not at every snapshot, if an `_extra_state` is not plain data
        self._parts, self._scheduler = parts, scheduler
        self._iteration = 0
        self._has_unsaved_entries = bool(state.unsaved_entries)
        self._loaded = self._optimizer_called = self._step_is_complete = False
        self._schedule_observer: ScheduleObserver | None = None
        super().__init__(session, state, unwrap_optimizers(parts.optimizers), dataloader, ExtraState(values))
        if state.unsaved_entries:
            self._warn_once(
                NOT_SAVED,
                f"{len(state.unsaved_entries)} entries that the model adds to Megatron's own checkpoints are not saved "
                f"({', '.join(state.unsaved_entries[:5])}). Keep those that change during training in buffers or in "
                "get_extra_state()" + NEW_JOB_NAME,
            )
        self._saved_elsewhere(lambda: [parts.wrapper])
        self._prepare_grads = parts.wrapper.prepare_grads
        self._patches = ExitStack()
        self._patches.callback(patch_attribute(parts.wrapper, "prepare_grads", self._on_optimizer_step))
        try:
            self._patches.callback(patch_with_imports(dist_checkpointing, "save", pause()(dist_checkpointing.save)))
            pause_evaluations(self._patches)
            self._iterators = _OpenIterators(self._patches)
            session.run_specific += [_ITERATORS]  # the count can depend on the garbage collector
            if parallel_state.get_pipeline_model_parallel_world_size() > 1:
                self._schedule_observer = ScheduleObserver(session, self.waits, state.models.stages)
        except BaseException:
            self._detach()
            raise

    def resume(
        self,
        *,
        iteration: int = 0,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: Iterable[str] = (),
        initial_step: int = 0,
        initial_position: tuple[int, int] | None = None,
    ) -> int:
        """Load the newest checkpoint. Call it once on every rank, before the first forward pass.

        Args:
            iteration: Another name for `initial_step`.
            fresh: See `baft_torch.Checkpointer.resume`, as for the remaining arguments.
            takeover: Fence a previous run of the job that is still alive.
            reshard: Accept a checkpoint that was saved with different parallel sizes.
            timeout: Seconds to wait for the daemon.
            keep: Hyperparameters for which an edit applies even at a restart after a failure.
            initial_step: The iteration that the script has already loaded from one of Megatron's own checkpoints. If it
                is newer than baftd's checkpoint and no rollback has abandoned it, the job continues from it.
            initial_position: Where `batches()` continues at that iteration.

        Returns:
            The number of completed iterations.

        Raises:
            UsageError: `iteration` is invalid, the optimizer has a scheduler that is not attached, or `keep` names a
                value that the scheduler sets. See also `baft_torch.Checkpointer.resume`.
        """
        if not isinstance(iteration, int) or iteration < 0:
            raise UsageError(f"invalid resume(iteration=): expected a non-negative integer, got {iteration!r}.")
        keep = [keep] if isinstance(keep, str) else list(keep)
        self._check_scheduler(keep)
        self._iteration = iteration = iteration or initial_step
        super().resume(
            fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, keep=keep,
            initial_step=iteration, initial_position=initial_position,
        )  # fmt: skip
        if self._loaded:  # Each rank has loaded only its own range of the parameters.
            for chunk in self._parts.distributed_chunks:
                chunk.start_param_sync(force_sync=True)
            self._watch_epoch_start()
        step = self._session._state.steps.resumed
        choice = self._session._own_checkpoint.choice
        is_replaced = choice == "saved" and iteration not in (0, step)
        if (step and choice == "own") or (is_replaced and not self._expects_older_checkpoint):
            self._warn_once(
                "newer_checkpoint",
                f"Megatron's checkpoint is at iteration {iteration} and baftd's at {step}: continuing from the newer "
                "one. To go back to an older Megatron checkpoint, call resume(fresh=True)",
            )
        return self._resume_step

    def _check_scheduler(self, keep: Sequence[str]) -> None:
        if self._scheduler is not None:
            if names := [name for name in keep if name in _SCHEDULED_OPTIONS]:
                raise UsageError(
                    f"resume(keep=) cannot keep {names}, because the scheduler sets these values.",
                    hint="Create the OptimizerParamScheduler with override_opt_param_scheduler=True.",
                )
            return
        saved = set(map(id, self._extra.objects.values()))
        for each in gc.get_objects():  # an optimizer does not know its scheduler
            is_scheduler = issubclass(type(each), OptimizerParamScheduler)
            if is_scheduler and vars(each).get("optimizer") is self._parts.wrapper and id(each) not in saved:
                raise UsageError(
                    "the optimizer has an OptimizerParamScheduler that is not attached, so its schedule would start "
                    "over after a restart.",
                    hint="Pass it as attach(scheduler=).",
                )

    def _detach(self) -> None:
        if self._schedule_observer is not None:
            self._schedule_observer.detach()
        super()._detach()  # first, because resume() has wrapped the data iterators again
        self._patches.close()

    # ------------------------------------------------------------ step boundary

    def _on_optimizer_step(self) -> Any:
        """Open the window that covers the overflow check and gradient clipping, then run `prepare_grads()`."""
        self._optimizer_called = True
        if not self._closed:
            self.waits.on_schedule_end()
        overflowed = self._prepare_grads()
        if scalers := self._parts.scalers:
            self._scaler_watch.record(
                overflowed=bool(overflowed), read_scale=lambda: sum(float(scaler.scale) for scaler in scalers)
            )
        return overflowed

    def _end_step(self, step: int) -> None:
        self._step_is_complete, self._optimizer_called = self._optimizer_called, False
        if self._schedule_observer is not None:
            self._schedule_observer.on_step_end()
        super()._end_step(step)

    def _has_nonzero_gradients(self) -> bool:
        """Return True if gradients may be accumulating. Those of a step that overflowed are discarded."""
        return not self._step_is_complete

    def _aux_state(self, reads: DeviceReads | None) -> dict[str, object]:
        states = get_cuda_rng_tracker().get_states()
        return {
            **super()._aux_state(reads),
            _RNG_TRACKER: {"position": _model_parallel_position(), "states": to_tree(states)},
            _ITERATORS: 0 if self._data.attached or self._data.cursor.has_position else self._iterators.count(),
        }

    # ------------------------------------------------------------ restore

    @contextmanager
    def _plan_resume(self, **options: Any) -> Iterator[Resumed]:
        """Get the checkpoint that the next `resume()` loads, so that the block can first load Megatron's if needed.

        An error in the block fails the attempt like any failed load, so the job never counts from an unloaded step.
        """
        session = self._session
        resumed = session._resume_early(**options)
        try:
            yield resumed
        except BaseException as error:
            with suppress(BaftError):  # the local error is more specific than the job-wide one
                session.restored(ok=False, reason=str(error) or type(error).__name__)
            raise

    def _restores_everything(self, resumed: Resumed) -> bool:
        """Return True if `resume()` will replace all that Megatron's checkpoint has for this rank."""
        if self._session._own_checkpoint.choice == "own" or self._has_unsaved_entries:
            return False
        if resumed.shards is None:
            return resumed.image is not None
        if resumed.shards.world != self.world:  # resharding leaves out per-rank state
            return False
        aux_state: Any = resumed.shards.small(self.rank)  # an imported checkpoint has no position
        return bool(aux_state.get(_RNG_TRACKER, {}).get("position") == _model_parallel_position())

    def _load(self, resumed: Resumed) -> None:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        configured = [dict(group) for group in groups]
        override = self._scheduler is not None and self._scheduler.override_opt_param_scheduler
        super()._load(resumed)
        for group, options in zip(groups, configured, strict=True):
            # The checkpoint has no `is_expert_parallel`.
            group.update({k: v for k, v in options.items() if k not in group or (override and k in _SCHEDULE_BOUNDS)})
        if self._scheduler is not None:
            self._scheduler.step(0)  # load_state_dict() computes the weight decay before it loads its bounds
            self._hyperparameters.leave_to(self._scheduler, (*_SCHEDULED_OPTIONS, *_SCHEDULE_BOUNDS))
        self._load_rng_tracker(resumed)
        self._loaded = True

    def _view_shard(self, shard: Any) -> Any:
        return FlattenedShard(shard, self._state)

    def _load_rng_tracker(self, resumed: Resumed) -> None:
        """Load the tracker's states from a rank at the same model-parallel position, preferably this one."""
        aux_states: Iterable[Any] = ()
        if resumed.shards is not None:
            ranks = sorted(range(resumed.shards.world), key=lambda rank: rank != self.rank)
            aux_states = map(resumed.shards.small, ranks)
        elif resumed.image is not None:
            aux_states = [resumed.image.small]
        position = _model_parallel_position()
        saved = next((each for each in aux_states if each.get(_RNG_TRACKER, {}).get("position") == position), None)
        if saved is None:
            self._not_carried = tuple(sorted((*self._not_carried, "rng.tracker")))
            (self._log.info if self.rank else self._log.warning)(
                "not_carried", step=resumed.step, names="rng.tracker", note="the model-parallel sizes have changed"
            )
            return
        self._iterators.to_rebuild = saved.get(_ITERATORS, 0)
        for name, state in from_tree(saved[_RNG_TRACKER]["states"]).items():
            TrackedGenerator(get_cuda_rng_tracker(), name).set_state(state)


def _model_parallel_position() -> list[int]:
    """Return the ranks and sizes that determine the seeds of the RNG tracker."""
    return [
        parallel_state.get_tensor_model_parallel_rank(),
        parallel_state.get_tensor_model_parallel_world_size(),
        parallel_state.get_pipeline_model_parallel_rank(),
        parallel_state.get_pipeline_model_parallel_world_size(),
        parallel_state.get_expert_model_parallel_rank(),
        parallel_state.get_expert_model_parallel_world_size(),
    ]


class _Scheduler:
    """Saves an OptimizerParamScheduler, whose `load_state_dict()` adds the saved position to the current one."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    def state_dict(self) -> Any:
        return self._scheduler.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self._scheduler.num_steps = 0
        self._scheduler.load_state_dict(state)


class _LossScalers:
    """Saves the loss scalers of a chain of optimizers."""

    def __init__(self, scalers: Sequence[Any]) -> None:
        self._scalers = scalers

    def state_dict(self) -> dict[str, Any]:
        return {"scalers": [scaler.state_dict() for scaler in self._scalers]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        saved = state["scalers"]
        for index, scaler in enumerate(self._scalers):
            # Expert parallelism adds an optimizer to the chain. The first one determines the scale of the loss.
            if saved and (each := saved[index if index < len(saved) else 0]):
                scaler.load_state_dict(each)


class _OpenIterators:
    """Counts the DataLoader iterators in use. Each has drawn a seed, which a restored RNG state already includes.

    This keeps the CPU's RNG exact when a script rebuilds its iterators from a sample counter after `resume()`.
    `OtherLoaders` cannot: it follows only persistent workers, and recognizes a loader by the size of its dataset.
    """

    def __init__(self, undo: ExitStack) -> None:
        """Watch new iterators until `undo` is closed."""
        self.to_rebuild = 0
        """How many of the next iterators replace those of the saved run, so that their draws are undone."""
        self._open: WeakSet[object] = WeakSet()
        original = _BaseDataLoaderIter.__init__

        def initialize(iterator: Any, *args: Any, **kwargs: Any) -> None:
            before = torch.get_rng_state()
            original(iterator, *args, **kwargs)
            self._open.add(iterator)
            if self.to_rebuild:
                self.to_rebuild -= 1
                torch.set_rng_state(before)

        undo.callback(patch_attribute(_BaseDataLoaderIter, "__init__", initialize))

    def count(self) -> int:
        """Return `to_rebuild` for a run that resumes from this point."""
        return len(self._open) + self.to_rebuild
