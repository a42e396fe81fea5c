"""Connect one execution of Trainer's training loop to a baftd job.

A step's snapshot is taken before Trainer logs, evaluates and saves for that step. A resumed run re-enters the saved
epoch, does that pending work, and then continues with the next batch or with the end of the epoch.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from transformers.trainer_utils import has_length

import baft_torch
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_torch._state.unwrap import unwrap_optimizers
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations import deepspeed
from baft_torch.integrations.transformers._additions import Additions
from baft_torch.integrations.transformers._data import DataPosition
from baft_torch.integrations.transformers._deferred_loads import DeferredLoads, attach_engine
from baft_torch.integrations.transformers._loop import loop_class
from baft_torch.integrations.transformers._models import OtherModels, unwrap_engine
from baft_torch.integrations.transformers._state import LoopState
from baft_torch.integrations.transformers._support import check_loop_attributes
from baftd.checkpoint.model.rollback import Choice
from baftd.errors import BaftError, UsageError
from baftd.telemetry import get_logger

__all__ = ["BatchSizeFoundError", "Options", "TrainingRun"]

Method = Callable[..., Any]
SetUp = Callable[[Callable[[], object], Callable[[], object]], bool]
"""Called as `set_up(action, undo)`. It returns False if `action` failed and training should go on without baftd."""


@dataclass(frozen=True)
class Options:
    """The arguments of `enable()`. `attach` and `resume` are keyword arguments for the calls of those names."""

    extra: dict[str, Any]
    replay_data: bool
    attach: dict[str, Any]
    resume: dict[str, Any]


class BatchSizeFoundError(Exception):
    """Restarts the loop with the batch size that `auto_find_batch_size` chose in an earlier run."""

    def __init__(self, batch_size: int) -> None:
        super().__init__(batch_size)
        self.batch_size = batch_size


class TrainingRun:
    """Attaches, resumes, steps and finishes a job from inside `Trainer._inner_training_loop`."""

    def __init__(
        self,
        trainer: Any,
        job: str,
        options: Options,
        set_up: SetUp,
        loads: DeferredLoads,
        *,
        fresh: bool,
        unusable_request: str = "",
    ) -> None:
        """Prepare a run. `unusable_request` says why a requested Trainer checkpoint cannot be loaded, if so."""
        self.checkpointer: baft_torch.Checkpointer | None = None
        self.is_abandoned = False
        """True if the set-up failed and Trainer continues without baftd."""
        self._trainer = trainer
        self._set_up = set_up
        self._loads = loads
        self._job = job
        self._options = options
        self._fresh = fresh
        self._unusable_request = unusable_request
        self._log = get_logger("transformers").bind(job=job, rank=trainer.args.process_index)
        self._warned: set[str] = set()
        self._hooks = MethodHooks()
        self._loop = loop_class()(trainer, self._hooks, self._prepare)
        self._state = LoopState(trainer, self._loop, self._warn)
        self._session = ExitStack()
        self._overridden_args = ExitStack()
        self._resuming = False
        self._lacks_other_models = False
        self._skips_epoch = False
        """True if the resumed epoch has no steps left."""
        self._epoch: int | None = None
        self._last_step = 0
        self._epoch_first_step = 0
        self._previous_runtime = 0.0
        self._started = time.monotonic()

    def execute(self, original: Method, batch_size: int | None, **kwargs: Any) -> Any:
        """Run the training loop. After an exception, release the session and keep the checkpoints."""
        self._arguments = kwargs
        try:
            with self._hooks as hooks, self._overridden_args, self._session:
                hooks.wrap(self._trainer.callback_handler, "on_train_begin", self._on_train_begin)
                return self._loop.run(original, batch_size, **kwargs)
        finally:
            self.checkpointer = None

    def end_step(self, control: Any) -> None:
        """Record the step that Trainer has just completed and start its snapshot. A second call does nothing."""
        trainer, step = self._trainer, self._trainer.state.global_step
        if self.checkpointer is None or step <= self._last_step:
            return
        self._last_step = step
        for name in self._models.end_step(self.checkpointer):
            if self._lacks_other_models:
                self._warn("state_not_loaded", f"{name} changes during training, but the resumed checkpoint lacked it")
        # Reading the gradient norm synchronizes with the device, so do it only if Trainer may log it.
        logged = control.should_log or trainer.args.logging_strategy == "epoch"
        self._state.record(
            control,
            shared={
                "epoch": self._data.epoch,
                "epoch_steps": step - self._epoch_first_step,
                "batches": self._data.batches,
                "batching": self._batching,
                "models_change_early": self._models.change_early,
            },
            local={
                "data": self._data.state(ends_epoch=step - self._epoch_first_step == self._batching["steps_per_epoch"]),
                "results": {k: float(v) for k, v in self._loop.results().items() if logged and v is not None},
                "runtime": self._previous_runtime + time.monotonic() - self._started,
            },
        )
        self.checkpointer.step(step - self.checkpointer.steps)
        if self._models.change_early:
            with self.checkpointer.paused():  # completes the copy
                pass

    def _warn(self, event: str, note: str) -> None:
        if note not in self._warned:
            self._warned.add(note)
            self._log.warning(event, note=note)

    def _report_unsaved(self, value: Any, name: str, reason: str) -> None:
        if self._trainer.args.process_index == 0:
            self._log.warning(
                "unsaved_state",
                type=type(value).__name__,
                name=name,
                note=f"{name} is part of this trainer's own checkpoints but not of baftd's: {reason}. If it changes "
                'during training, add enable(trainer, extra={"name": obj}), where obj is a module or has state_dict() '
                "and load_state_dict()" + NEW_JOB_NAME,
            )

    # ------------------------------------------------------------ wrappers of Trainer methods

    def _prepare(self, loader: Any) -> None:
        trainer, handler, hooks = self._trainer, self._trainer.callback_handler, self._hooks
        if not self._set_up(partial(self._connect, loader), self._abandon):
            self._loads.run()
            return
        checkpointer = self.checkpointer
        assert checkpointer is not None
        hooks.wrap(handler, "on_epoch_begin", self._on_epoch_begin)
        hooks.wrap(handler, "on_pre_optimizer_step", self._on_pre_optimizer_step)
        hooks.wrap(trainer, "get_batch_samples", self._get_batch_samples)
        # Finish first: `load_best_model_at_end` replaces the weights of the last step.
        hooks.wrap(trainer, "_load_best_model", self._finish_before)
        hooks.wrap(handler, "on_train_end", self._finish_before)
        self._models.offer(checkpointer)
        own = checkpointer._session._own_checkpoint
        checkpoint = self._arguments.get("resume_from_checkpoint")
        if checkpoint is not None:
            own.offer(trainer.state.global_step, str(checkpoint))
        # The daemons refuse ranks whose initial steps lead to different choices. Weights alone never win over baftd's.
        initial_step = 0 if trainer.args.save_only_model else own.step
        checkpointer._loads_superseded = True  # Trainer's checkpoint lacks `extra`
        checkpointer.resume(fresh=self._fresh, initial_step=initial_step, **self._options.resume)
        checkpointer._hyperparameters.note_loader(loader)
        missing = self._models.begin(checkpointer, change_early=self._state.shared.get("models_change_early", False))
        if self._prefer_snapshot(own.saved_step, checkpoint, own.choice):
            self._loads.discard()
            self._resume()
            if missing and checkpoint is None:
                self._warn(
                    "state_not_loaded",
                    f"the resumed checkpoint lacks {', '.join(missing)}, which the trainer restores from its own "
                    "checkpoints. Make sure that the script has built the same weights as before",
                )
        elif checkpoint is not None:
            with checkpointer._loading_own_checkpoint():
                if own.saved_step:
                    self._loads.overwrite(checkpoint)
                else:
                    self._loads.run()
        self._last_step, self._started = trainer.state.global_step, time.monotonic()
        self._epoch_first_step = self._last_step - self._loop.steps

    def _connect(self, loader: Any) -> None:
        trainer, options = self._trainer, self._options
        check_loop_attributes(trainer)
        self._data = DataPosition(trainer, loader, options.extra, self._warn, replay=options.replay_data)
        self._session.callback(self._data.close)
        self._batching = {
            "global_batch_size": trainer.get_total_train_batch_size(trainer.args),
            "steps_per_epoch": self._loop.steps_per_epoch if has_length(loader) else None,
            "batch_size": trainer._train_batch_size,
            "world_size": trainer.args.world_size,
        }
        self.checkpointer = self._session.enter_context(self._attach(trainer.model_wrapped))
        self.checkpointer._positions_data = True
        self._data.join(self.checkpointer._data.job)
        self.checkpointer._saved_elsewhere(lambda: [self._data, *self._state.saved_objects()])
        additions = Additions(trainer, options.extra, lambda *_: None)  # reported after `on_train_begin`
        self._models = OtherModels(trainer, options.extra, additions)

    def _abandon(self) -> None:
        self.is_abandoned, self.checkpointer = True, None
        self._session.close()

    def _on_train_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._start_time = time.time()
        if self.checkpointer is None:
            return original(*args, **kwargs)
        attributes = self.checkpointer._custom.attributes
        restore_attributes = attributes.back_up() if self._resuming else None
        with attributes.configuring():
            control = original(*args, **kwargs)
        if restore_attributes is not None:
            restore_attributes()
        self._state.additions = Additions(self._trainer, self._options.extra, self._report_unsaved)
        for name, module in self._state.additions.models.items():
            if not self._models.covers(module):
                self._report_unsaved(module, name, "a module must exist on all ranks before train() to be restored")
        if self._resuming:
            self._override_arg("eval_on_start", False)  # it ran before step 1
        return control

    def _on_epoch_begin(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        trainer, is_first = self._trainer, self._epoch is None
        self._overridden_args.close()
        self._epoch = self._loop.epoch if self._epoch is None else self._epoch + 1
        if self._skips_epoch and not is_first:
            self._data.skip_epoch()  # before the callbacks, which may reseed the dataset
        assert self.checkpointer is not None
        reenters = is_first and self._resuming and self._loop.steps
        restore_attributes = self.checkpointer._custom.attributes.back_up() if reenters else None
        trainer.control = original(*args, **kwargs)
        if restore_attributes is not None:  # the checkpoint has what the callbacks did at the start of this epoch
            restore_attributes()
        if is_first and self._resuming:
            self._resume_epoch()
        elif is_first:
            self._data.begin_epoch(self._epoch, self._loop.steps * trainer.args.gradient_accumulation_steps)
        else:
            self._epoch_first_step, self._skips_epoch = self._last_step, False
            self._data.begin_epoch(self._epoch)
        return trainer.control

    def _on_pre_optimizer_step(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        control = original(*args, **kwargs)
        self._models.before_update()
        return control

    def _get_batch_samples(self, original: Method, iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        return ([], None) if self._skips_epoch else original(self._data.track(iterator), *args, **kwargs)

    def _override_arg(self, name: str, value: Any) -> None:
        args = self._trainer.args
        self._overridden_args.callback(setattr, args, name, getattr(args, name))
        setattr(args, name, value)

    def _evaluate_paused(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        assert self.checkpointer is not None
        if self._last_step >= self._trainer.state.max_steps:
            try:  # no training step follows that would switch the weights back before finish() saves them
                self.checkpointer.save(durable=False)
            except BaftError as error:
                self._warn("last_step_not_saved", str(error))
        with self.checkpointer.paused():
            return original(*args, **kwargs)

    def _finish_before(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        self.checkpointer = None
        self._session.close()
        return original(*args, **kwargs)

    def _log_whole_job(self, original: Method, logs: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Extend the final timing metrics to the earlier runs of the job."""
        if "train_loss" in logs and (runtime := logs.get("train_runtime")):
            logs["train_runtime"] = total = round(runtime + self._previous_runtime, 4)
            for name in [name for name in logs if name.endswith("_per_second")]:
                logs[name] = round(logs[name] * runtime / total, 3)
        return original(logs, *args, **kwargs)

    def _log_saved_results(self, original: Method, loss: Any, grad_norm: Any, *args: Any, **kwargs: Any) -> Any:
        """Supply the resumed step's results, which the loop lacks, to the log entry at the end of its epoch."""
        if self._trainer.state.global_step == self._resumed_step:
            results = self._state.local.get("results", {})
            grad_norm, kwargs["learning_rate"] = results.get("grad_norm"), results.get("learning_rate")
        return original(loss, grad_norm, *args, **kwargs)

    # ------------------------------------------------------------ attach and resume

    def _attach(self, model: Any) -> baft_torch.Checkpointer:
        trainer, options = self._trainer, self._options
        extra = {name: unwrap_engine(value) for name, value in options.extra.items()} | self._state.extra()
        if not trainer.is_deepspeed_enabled or model.lr_scheduler is None:  # an engine's scheduler is saved with it
            extra["trainer.lr_scheduler"] = trainer.lr_scheduler
        optimizer = model.basic_optimizer if trainer.is_deepspeed_enabled else trainer.optimizer
        if any(hasattr(each, "eval") for each in unwrap_optimizers(optimizer).optimizers):
            # Schedule-free optimizers rewrite the weights for evaluation.
            self._session.enter_context(MethodHooks()).wrap(trainer, "evaluate", self._evaluate_paused)
        if trainer.is_deepspeed_enabled:
            attach = attach_engine if self._loads.has_engine_load else deepspeed.attach
            return attach(model, job=self._job, extra=extra, **options.attach)
        return baft_torch.attach(model, optimizer, job=self._job, extra=extra, **options.attach)

    def _prefer_snapshot(self, step: int, checkpoint: str | None, choice: Choice) -> bool:
        """Report the choice between baftd's loaded `step` and Trainer's `checkpoint`. Return True for baftd's."""
        trainer = self._trainer
        if self._unusable_request:
            if not step:
                raise UsageError(
                    f"cannot resume: {self._unusable_request}, and job {self._job!r} has no checkpoint.",
                    hint="Omit resume_from_checkpoint: baftd resumes the job whenever it has a checkpoint.",
                )
            self._warn("trainer_checkpoint_ignored", f"{self._unusable_request}. Resuming from baftd's step {step}")
        if checkpoint is None or not step:
            return step > 0
        if choice == "rolled_back":
            return True
        requested = f"{checkpoint} (step {trainer.state.global_step})"
        if choice == "saved" or trainer.args.save_only_model:
            reason = "has no optimizer state" if choice == "own" else "is not newer"
            self._warn(
                "trainer_checkpoint_ignored",
                f"resuming from baftd's step {step} because {requested} {reason}. To start from that checkpoint, "
                "use a new job name",
            )
            return True
        note = f"resuming from {requested}, which is newer than baftd's step {step}"
        if self._options.extra:
            note += ". `extra` is restored from baftd"
        self._warn("trainer_checkpoint_newer", note)
        return False

    def _resume(self) -> None:
        """Restore Trainer's progress from the loaded checkpoint and choose the epoch to enter."""
        trainer, args, saved = self._trainer, self._trainer.args, self._state.shared
        self._state.check_loaded()
        before, now = saved["batching"], self._batching
        if args.auto_find_batch_size and before["batch_size"] < now["batch_size"]:
            raise BatchSizeFoundError(before["batch_size"])
        changes = [
            f"{key} was {before[key]} and is now {now[key]}"
            for key in ("global_batch_size", "steps_per_epoch")
            if before[key] != now[key]
        ]
        if changes and not (args.ignore_data_skip or args.auto_find_batch_size):
            raise UsageError(
                f"cannot restore the position in the training data: {'; '.join(changes)}.",
                hint="Keep the dataset and the product of batch size, gradient_accumulation_steps and world size "
                "unchanged, or set ignore_data_skip=True to continue from the start of an epoch.",
            )
        assert self.checkpointer is not None
        if self._state.restore_progress():
            self.checkpointer._hyperparameters.reapply()
        step, epoch, steps = trainer.state.global_step, saved["epoch"], saved["epoch_steps"]
        if changes or (args.ignore_data_skip and steps != now["steps_per_epoch"]):
            epoch, steps = step // now["steps_per_epoch"] if now["steps_per_epoch"] else epoch, 0
            self._warn("data_position_reset", "; ".join([*changes, f"step {step + 1} starts epoch {epoch} again"]))
        if epoch >= trainer.state.num_train_epochs:  # the limit was lowered
            epoch, steps = trainer.state.num_train_epochs - 1, self._loop.steps_per_epoch
        if step >= trainer.state.max_steps:
            self._warn(
                "already_trained",
                f"no steps remain: the job is at step {step}, and the limit is {trainer.state.max_steps}. To train "
                "again, use a new job name",
            )
        self._loop.seek(epoch, steps, self._reopen)
        self._previous_runtime = self._state.local.get("runtime", 0.0)
        self._resuming, self._resumed_step = True, step
        self._lacks_other_models = "models_change_early" not in saved  # as in release 0.2.0
        self._hooks.wrap(trainer, "log", self._log_whole_job)
        self._hooks.wrap(trainer, "_maybe_log_save_evaluate", self._log_saved_results)

    def _resume_epoch(self) -> None:
        """Do the resumed step's pending logging, evaluation and saving. Trainer then runs the rest of its epoch."""
        trainer, saved, loop = self._trainer, self._state.shared, self._loop
        same_batches = saved["batching"] == self._batching
        accumulation = trainer.args.gradient_accumulation_steps
        batches = saved["batches"] if same_batches and loop.steps else loop.steps * accumulation
        self._state.restore_loop(same_batches=same_batches and loop.steps == saved["epoch_steps"])
        self._data.load(self._state.local.get("data"), loop.epoch, batches, same_batches=same_batches)
        trainer.control.should_training_stop |= self._last_step >= trainer.state.max_steps
        trainer.model_wrapped.train()  # as the step left it; TRL chooses the metrics to log by the mode
        ignored_keys = self._arguments.get("ignore_keys_for_eval")
        trainer._maybe_log_save_evaluate(
            loop.running_loss(), None, trainer.model_wrapped, None, loop.epoch, ignored_keys, self._start_time
        )
        control = trainer.control
        if loop.steps:
            self._override_arg("ignore_data_skip", False)
        else:
            control.should_epoch_stop = False
            self._data.begin_epoch(loop.epoch)
        stops = control.should_training_stop or control.should_epoch_stop
        self._skips_epoch = stops or loop.steps >= loop.steps_per_epoch
        assert self.checkpointer is not None
        self.checkpointer._session.run_reporter.empty_loop.has_ended = self._skips_epoch

    def _reopen(self, skip_batches: Method) -> Any:
        self._overridden_args.close()
        return () if self._skips_epoch else self._data.reopen(skip_batches)
