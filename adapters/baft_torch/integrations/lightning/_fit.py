"""Resume Lightning's fit loop and mark its step boundaries.

A step ends after the validation that follows it, and an epoch's last step after the epoch's end. A checkpoint is
therefore either just before a fetch or just before an epoch, and no work of a saved step is left to redo. Lightning's
own restart logic stays off: a resumed loop starts the saved epoch normally, and is then moved to the saved batch.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from baft_torch import Checkpointer, attach
from baft_torch._device.tensors import has_nonzero_gradients
from baft_torch._state import rng as _rng
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.lightning._data import TrainingData
from baft_torch.integrations.lightning._state import RUN_SPECIFIC, TrainerState, limit_reached
from baft_torch.integrations.lightning._support import lightning_of, overrides
from baftd.errors import BaftError, UsageError
from baftd.telemetry import get_logger

__all__ = ["FitHooks", "FitOptions", "pause_other_work"]

SetUp: TypeAlias = Callable[[Callable[[], object], Callable[[], object]], bool]
"""Runs a set-up action. If that fails, it raises, or calls the second function and returns False."""


def _set_up_or_raise(action: Callable[[], object], undo: Callable[[], object]) -> bool:
    action()
    return True


def pause_other_work(trainer: Any, hooks: MethodHooks) -> None:
    """Report as pauses what the Trainer does besides its fit loop."""
    hooks.pause(trainer, "_run_sanity_check", "save_checkpoint")
    for loop in (trainer.validate_loop, trainer.test_loop, trainer.predict_loop):
        hooks.pause(loop, "run")


@dataclass(frozen=True)
class FitOptions:
    """The options of `BaftCallback`. `attach` and `resume` are keyword arguments of those functions."""

    extra: dict[str, Any]
    checkpoint_hooks: bool
    attach: dict[str, Any]
    resume: dict[str, Any]


class FitHooks:
    """Checkpoints one call of `Trainer.fit()`."""

    def __init__(self, trainer: Any, job: str, options: FitOptions, set_up: SetUp = _set_up_or_raise) -> None:
        self.checkpointer: Checkpointer | None = None
        self.save_requests: list[dict[str, Any]] = []
        self._trainer = trainer
        self._job = job
        self._options = options
        self._set_up = set_up
        self._lightning = lightning_of(trainer)
        self._log = get_logger("torch").bind(job=job, rank=trainer.global_rank)
        self._warned: set[str] = set()
        self._hooks = MethodHooks()
        self._run_hooks = MethodHooks()
        """What is installed only while the fit loop runs."""
        self._data = TrainingData(trainer, self._hooks, self._warn)
        self._resumed = False
        self._previous_global_step = 0
        self._step_ends_with_epoch = False
        self._has_epoch_start_hooks = False
        self._sigterm: BaseException | None = None

    def rename(self, job: str) -> None:
        """Change the job name, before `install()`."""
        self._job = job
        self._log = self._log.bind(job=job)

    def install(self) -> None:
        """Attach to the daemon when the fit loop starts, which is after Lightning has loaded `ckpt_path`."""
        self._hooks.wrap(self._trainer.fit_loop, "run", self._run)
        pause_other_work(self._trainer, self._hooks)

    def remove(self) -> None:
        """Remove all hooks."""
        self._hooks.close()

    def _run(self, run: Callable[[], None]) -> None:
        if self.checkpointer is not None:
            raise UsageError(
                "BaftCallback does not support a tuner run in the middle of training.", hint="Tune before fit()."
            )
        trainer, loop = self._trainer, self._trainer.fit_loop
        with self._run_hooks as hooks:
            if not self._set_up(self._attach, self._abandon):
                run()
                return
            self._resumed = self._resume()
            self._previous_global_step = trainer.global_step
            hooks.wrap(loop, "on_run_start", self._configure)
            hooks.wrap(loop, "on_run_start", self._on_train_start)
            hooks.wrap(loop, "on_advance_end", self._on_epoch_end)
            hooks.wrap(loop.epoch_loop, "on_run_start", self._on_epoch_start)
            hooks.wrap(loop.epoch_loop, "on_advance_end", self._on_batch_end)
            hooks.wrap(loop.epoch_loop.val_loop, "run", self._validate)
            if self._resumed and loop.done:
                self._warn(
                    "already_trained",
                    f"no steps remain: the job finished at step {trainer.global_step}. To train again, use a new job "
                    "name or BaftCallback(fresh=True)",
                )
                # Lightning would skip on_train_end, where callbacks such as WeightAveraging set the final weights.
                loop.reset()
                loop.on_run_start()
                loop.on_run_end()
            else:
                run()
            if self.save_requests:
                self._warn("save_not_taken", "request_save() was called after the last step had ended")

    def _attach(self) -> None:
        trainer, hooks = self._trainer, self._run_hooks
        optimizers = [each for each in trainer.optimizers if type(each).__name__ != "_MockOptimizer"]
        self._state = TrainerState(trainer, self._data, hooks, self._warn, self._options.checkpoint_hooks)
        self._accumulation = _ManualAccumulation(optimizers, hooks)
        extra = self._state.extra()
        if reserved := sorted(extra.keys() & self._options.extra.keys()):
            raise UsageError(f"extra uses names that BaftCallback reserves: {reserved}.", hint="Rename them.")
        extra.update(self._options.extra)
        self.checkpointer = attach(self._state.models, optimizers, job=self._job, extra=extra, **self._options.attach)
        hooks.push(self._detach)
        self._state.requires_grad = self.checkpointer._state.requires_grad
        self.checkpointer._session.run_specific += RUN_SPECIFIC
        self.checkpointer._positions_data = True
        self.checkpointer._saved_elsewhere(self._state.saved_objects)
        self._data.join(self.checkpointer._data.job, self.checkpointer._extra.generators())
        hooks.enter_context(self._data.watched(self.checkpointer.waits))

    def _detach(self, *error: Any) -> None:
        checkpointer, self.checkpointer = self.checkpointer, None
        if checkpointer is not None:
            checkpointer.__exit__(*error)

    def _abandon(self) -> None:
        """Let the fit continue without baftd."""
        checkpointer, self.checkpointer = self.checkpointer, None
        self._run_hooks.close()
        self._hooks.close()
        if checkpointer is not None:
            checkpointer.close()

    def _resume(self) -> bool:
        """Continue from baftd's checkpoint or from `ckpt_path`. Return True if that is baftd's."""
        trainer = self._trainer
        path, file_step = trainer.ckpt_path, trainer.global_step
        rng = _rng.capture({})
        assert self.checkpointer is not None
        own = self.checkpointer._session._own_checkpoint
        if path:
            own.offer(file_step, str(path))
        step = self.checkpointer.resume(**self._options.resume)
        if step and own.choice == "own":
            self._warn(
                "ckpt_path_newer",
                f"resuming from {path} (step {file_step}), which is newer than baftd's checkpoint (step {step}). "
                "Lightning does not restore the RNG state or the exact data position. Omit ckpt_path to resume exactly",
            )
            # resume() has overwritten the weights. Lightning has already loaded this file with the caller's options.
            restore = trainer._checkpoint_connector.restore
            restore(
                path, **({"weights_only": False} if "weights_only" in inspect.signature(restore).parameters else {})
            )
            _rng.restore(rng, {})
            self._state.requires_grad.restore({})
        elif step:
            if own.step and own.choice == "saved":
                self._warn(
                    "ckpt_path_superseded",
                    f"resuming from baftd's checkpoint (step {step}) instead of {path} (step {file_step}). To go back "
                    "to the file, use a new job name or BaftCallback(fresh=True)",
                )
            attributes = self.checkpointer._custom.attributes
            self._state.begin_restore(self._options.extra, self.checkpointer._data.nearest_extra, attributes)
            return True
        self._data.ensure_tracked()
        return False

    def _note_data(self) -> None:
        if self.checkpointer is not None:
            self.checkpointer._hyperparameters.note_loader(self._trainer.train_dataloader)

    def _on_train_start(self, on_run_start: Callable[[], None]) -> None:
        on_run_start()
        self._note_data()
        self._state.finish_restore(mid_epoch=False)
        set_up = _set_up_or_raise if self._resumed else self._set_up
        set_up(partial(self._state.check_savable, resumed=self._resumed), self._abandon)
        self._has_epoch_start_hooks = overrides(self._trainer, "on_train_epoch_start")

    def _configure(self, on_run_start: Callable[[], None]) -> None:
        """Let a value that `on_train_start` assigns, such as the number of steps, follow the script."""
        assert self.checkpointer is not None
        with self.checkpointer._custom.attributes.configuring():
            on_run_start()

    def _on_epoch_start(self, on_run_start: Callable[[Any], None], fetcher: Any) -> None:
        with self._state.starting_epoch():
            on_run_start(fetcher)

    def _validate(self, run: Callable[[], Any]) -> Any:
        assert self.checkpointer is not None
        with self.checkpointer.paused():  # callbacks may swap in averaged weights
            return run()

    def _on_batch_end(self, on_advance_end: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        with self._defer_sigterm():
            on_advance_end(fetcher)
        stepped, self._previous_global_step = trainer.global_step > self._previous_global_step, trainer.global_step
        is_accumulating = self._accumulation.in_progress() or not stepped
        if self.checkpointer is not None:
            self.checkpointer._session._shutdown.is_accumulating = is_accumulating
        if is_accumulating:
            if not trainer.global_step and self.checkpointer is not None and self.checkpointer.updates:
                self._warn(
                    "no_global_step",
                    "an optimizer ran but trainer.global_step did not advance, so no checkpoint is taken. Step the "
                    "optimizers that self.optimizers() returns by default",
                )
        elif trainer.fit_loop.epoch_loop._num_ready_batches_reached():
            self._step_ends_with_epoch = True
        elif limit_reached(trainer):
            self._state.record_unfinished_epoch()
            self._step_ends_with_epoch = True
        else:
            self._end_step(mid_epoch=True)
        self._raise_sigterm()

    def _on_epoch_end(self, on_advance_end: Callable[[], None]) -> None:
        assert self.checkpointer is not None
        with self._defer_sigterm(), self._state.metrics.complete_epoch():
            on_advance_end()
        if self._step_ends_with_epoch:
            self._data.end_epoch()
            self._step_ends_with_epoch = False
            self._end_step(mid_epoch=False)
        if self._has_epoch_start_hooks:
            with self.checkpointer.paused():  # completes the snapshot, because those hooks may change weights
                pass
        self._raise_sigterm()

    def _end_step(self, *, mid_epoch: bool) -> None:
        checkpointer = self.checkpointer
        assert checkpointer is not None
        self._data.end_step()
        with self._state.at_boundary(mid_epoch=mid_epoch):
            checkpointer.step(self._trainer.global_step - checkpointer.steps)
            while self.save_requests:
                checkpointer.save(**self.save_requests.pop(0))
            if limit_reached(self._trainer):  # on_train_end may change the weights before finish() takes its snapshot
                try:
                    checkpointer.save(durable=False)
                except BaftError as error:  # in strict mode, finish() raises if the step is still not saved
                    self._warn("last_step_not_saved", str(error))

    @contextmanager
    def _defer_sigterm(self) -> Iterator[None]:
        """Hold back the exception that Lightning raises at the end of a batch or epoch, until the step is marked."""
        try:
            yield
        except self._lightning.utilities.exceptions.SIGTERMException as exception:
            if self._trainer.validating:  # validation was cut short, so the step is not complete
                raise
            self._sigterm = exception

    def _raise_sigterm(self) -> None:
        if self._sigterm is not None:
            raise self._sigterm

    def _warn(self, event: str, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self._log.warning(event, reason=message)


class _ManualAccumulation:
    """Tracks whether one of several manually stepped optimizers holds gradients that a checkpoint would lose.

    Gradients count only for an optimizer that clears them after its step. Other optimizers clear them before the
    backward pass, so what is left between batches is never used.

    With `zero_grad(set_to_none=False)`, the gradients have to be read. On an accelerator, that makes the host wait
    after every batch.
    """

    def __init__(self, optimizers: Sequence[Any], cleanup: ExitStack) -> None:
        self._optimizers = optimizers if len(optimizers) > 1 else ()
        self._stepped: set[Any] = set()
        self._clears_after_step = dict.fromkeys(self._optimizers, True)
        for optimizer in self._optimizers:
            handle = optimizer.register_step_post_hook(lambda each, args, kwargs: self._stepped.add(each))
            cleanup.callback(handle.remove)

    def in_progress(self) -> bool:
        """Return True if an optimizer is accumulating. Call it once after every batch."""
        idle = [each for each in self._optimizers if each not in self._stepped]
        while self._stepped:
            optimizer = self._stepped.pop()
            self._clears_after_step[optimizer] = not has_nonzero_gradients(optimizer)
        return any(self._clears_after_step[each] and has_nonzero_gradients(each) for each in idle)
