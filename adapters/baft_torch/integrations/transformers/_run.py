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
from baft_torch._state.unwrap import unwrap_optimizers
from baft_torch.integrations import deepspeed
from baft_torch.integrations.transformers._data import DataPosition
from baft_torch.integrations.transformers._state import LoopState
from baft_torch.integrations.transformers._support import check_loop_attributes, override
from baftd.errors import BaftError, UsageError
from baftd.telemetry import get_logger

__all__ = ["BatchSizeFoundError", "Options", "TrainingRun"]

Method = Callable[..., Any]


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


@dataclass
class _StartEpoch:
    """The start of Trainer's `range()` of epochs. Trainer asks for it before it creates the optimizer to load into."""

    value: int = 0

    def __index__(self) -> int:
        return self.value

    def __str__(self) -> str:
        return str(self.value)


class TrainingRun:
    """Attaches, resumes, steps and finishes a job from inside `Trainer._inner_training_loop`."""

    def __init__(self, trainer: Any, job: str, options: Options, *, fresh: bool, unusable_request: str = "") -> None:
        """Prepare a run. `unusable_request` says why a requested Trainer checkpoint cannot be loaded, if so."""
        self.checkpointer: baft_torch.Checkpointer | None = None
        self._trainer = trainer
        self._job = job
        self._options = options
        self._fresh = fresh
        self._unusable_request = unusable_request
        self._log = get_logger("transformers").bind(job=job, rank=trainer.args.process_index)
        self._warned: set[str] = set()
        self._state = LoopState(trainer, self._warn)
        self._session = ExitStack()
        self._start_epoch = _StartEpoch()
        self._resuming = False
        self._eval_on_start = trainer.args.eval_on_start
        self._results: dict[str, Any] = {}
        """The latest gradient norm and learning rate, which Trainer keeps only in local variables."""
        self._last_step = 0
        self._epoch_first_step = 0
        self._previous_runtime = 0.0
        self._started = time.monotonic()

    def execute(self, loop: Callable[[], Any]) -> Any:
        """Run the training loop. After an exception, release the session and keep the checkpoints."""
        hooks = override(
            self._trainer,
            _init_training_state=self._init_training_state,
            _prepare_for_training=self._prepare_for_training,
            _run_epoch=self._run_epoch,
            _finalize_training=self._finalize_training,
            _get_grad_norm=partial(self._keep_result, "grad_norm"),
            _get_learning_rate=partial(self._keep_result, "learning_rate"),
        )
        try:
            with hooks, self._session:
                return loop()
        finally:
            self.checkpointer = None
            self._trainer.args.eval_on_start = self._eval_on_start

    def end_step(self, control: Any) -> None:
        """Record the step that Trainer has just completed and start its snapshot. A second call does nothing."""
        trainer, step = self._trainer, self._trainer.state.global_step
        if self.checkpointer is None or step <= self._last_step:
            return
        self._last_step = step
        # Reading the gradient norm synchronizes with the device, so do it only if Trainer may log it.
        logged = control.should_log or trainer.args.logging_strategy == "epoch"
        self._state.record(
            control,
            shared={
                "epoch": self._data.epoch,
                "epoch_steps": step - self._epoch_first_step,
                "batches": self._data.batches,
                "batching": self._batching,
            },
            local={
                "data": self._data.state(),
                "results": {k: float(v) for k, v in self._results.items() if logged and v is not None},
                "runtime": self._previous_runtime + time.monotonic() - self._started,
            },
        )
        self.checkpointer.step(step - self.checkpointer.steps)

    def _warn(self, event: str, note: str) -> None:
        if note not in self._warned:
            self._warned.add(note)
            self._log.warning(event, note=note)

    # ------------------------------------------------------------ wrappers of Trainer methods

    def _keep_result(self, name: str, original: Method, *args: Any, **kwargs: Any) -> Any:
        self._results[name] = original(*args, **kwargs)
        return self._results[name]

    def _init_training_state(
        self, original: Method, max_steps: int, steps_per_epoch: int, *args: Any
    ) -> tuple[_StartEpoch, int]:
        self._steps_per_epoch = steps_per_epoch
        self._start_epoch.value, batches = original(max_steps, steps_per_epoch, *args)
        return self._start_epoch, batches

    def _prepare_for_training(self, original: Method, max_steps: int, loader: Any, checkpoint: str | None) -> Any:
        trainer, options = self._trainer, self._options
        model, loader = original(max_steps, loader, checkpoint)
        self._data = DataPosition(trainer, loader, options.extra, self._warn, replay=options.replay_data)
        self._batching = {
            "global_batch_size": trainer.get_total_train_batch_size(trainer.args),
            "steps_per_epoch": self._steps_per_epoch if has_length(loader) else None,
            "batch_size": trainer._train_batch_size,
            "world_size": trainer.args.world_size,
        }
        self.checkpointer = self._session.enter_context(self._attach(model))
        step = self.checkpointer.resume(fresh=self._fresh, **options.resume)
        if self._prefer_snapshot(step, checkpoint):
            self._resume()
        self._last_step, self._started = trainer.state.global_step, time.monotonic()
        return model, loader

    def _run_epoch(self, original: Method, **loop: Any) -> None:
        trainer, epoch = self._trainer, loop["epoch"]
        check_loop_attributes(trainer)
        loop["epochs_trained"] = self._start_epoch.value
        with override(trainer, get_batch_samples=self._get_batch_samples):
            if self._resuming:
                self._resuming = False
                self._resume_epoch(original, loop)
                return
            skipped = loop["steps_trained_in_current_epoch"] if epoch == self._start_epoch.value else 0
            self._begin_epoch(epoch, skipped)
            original(**loop)

    def _begin_epoch(self, epoch: int, skipped: int) -> None:
        self._epoch_first_step = self._last_step - skipped // self._trainer.args.gradient_accumulation_steps
        self._data.begin_epoch(epoch, skipped)

    def _get_batch_samples(self, original: Method, iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        return original(self._data.track(iterator), *args, **kwargs)

    def _evaluate_paused(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        assert self.checkpointer is not None
        if self._last_step >= self._trainer.state.max_steps:
            try:  # after the pause, finish() could no longer retry a snapshot that found no free slot
                self.checkpointer.save(durable=False)
            except BaftError as error:
                self._warn("last_step_not_saved", str(error))
        with self.checkpointer.paused():
            return original(*args, **kwargs)

    def _finalize_training(self, original: Method, trial: Any, num_train_samples: int, start_time: float) -> Any:
        # Finish first: `load_best_model_at_end` replaces the weights of the last step.
        self.checkpointer = None
        self._session.close()
        return original(trial, num_train_samples, start_time - self._previous_runtime)

    # ------------------------------------------------------------ attach and resume

    def _attach(self, model: Any) -> baft_torch.Checkpointer:
        trainer, options = self._trainer, self._options
        extra = {**options.extra, **self._state.extra()}
        if not trainer.is_deepspeed_enabled or model.lr_scheduler is None:  # an engine's scheduler is saved with it
            extra["trainer.lr_scheduler"] = trainer.lr_scheduler
        optimizer = model.basic_optimizer if trainer.is_deepspeed_enabled else trainer.optimizer
        if any(hasattr(each, "eval") for each in unwrap_optimizers(optimizer).optimizers):
            # Schedule-free optimizers rewrite the weights for evaluation.
            self._session.enter_context(override(trainer, evaluate=self._evaluate_paused))
        if trainer.is_deepspeed_enabled:
            return deepspeed.attach(model, job=self._job, extra=extra, **options.attach)
        return baft_torch.attach(model, optimizer, job=self._job, extra=extra, **options.attach)

    def _prefer_snapshot(self, step: int, checkpoint: str | None) -> bool:
        """Choose between baftd's loaded `step` and Trainer's `checkpoint`. Return True to continue from baftd's."""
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
        requested = f"{checkpoint} (step {trainer.state.global_step})"
        if step >= trainer.state.global_step or trainer.args.save_only_model:
            reason = "has no optimizer state" if step < trainer.state.global_step else "is not newer"
            self._warn(
                "trainer_checkpoint_ignored",
                f"resuming from baftd's step {step} because {requested} {reason}. To start from that checkpoint, "
                "use a new job name or pass fresh=True to enable()",
            )
            return True
        self._warn(
            "trainer_checkpoint_newer",
            f"resuming from {requested}, which is newer than baftd's step {step}. `extra` is restored from baftd",
        )
        trainer._load_from_checkpoint(checkpoint)
        trainer._load_optimizer_and_scheduler(checkpoint)
        trainer._load_scaler(checkpoint)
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
        self._state.restore_progress(keep_lr="lr" in self._options.resume["keep"])
        step, epoch, steps = trainer.state.global_step, saved["epoch"], saved["epoch_steps"]
        if changes or (args.ignore_data_skip and steps != now["steps_per_epoch"]):
            epoch, steps = step // now["steps_per_epoch"] if now["steps_per_epoch"] else epoch, 0
            self._warn("data_position_reset", "; ".join([*changes, f"step {step + 1} starts epoch {epoch} again"]))
        if epoch >= trainer.state.num_train_epochs:  # the limit was lowered
            epoch, steps = trainer.state.num_train_epochs - 1, self._steps_per_epoch
        if step >= trainer.state.max_steps:
            self._warn(
                "already_trained",
                f"no steps remain: the job is at step {step}, and the limit is {trainer.state.max_steps}. To train "
                "again, use a new job name or pass fresh=True to enable() once",
            )
        self._start_epoch.value, self._epoch_first_step = epoch, step - steps
        self._previous_runtime = self._state.local.get("runtime", 0.0)
        self._resuming = True
        args.eval_on_start = False  # it ran before step 1

    def _resume_epoch(self, run_epoch: Method, loop: dict[str, Any]) -> None:
        """Do the resumed step's pending logging, evaluation and saving, then run the rest of its epoch."""
        trainer, saved, local = self._trainer, self._state.shared, self._state.local
        trainer.args.eval_on_start = self._eval_on_start
        steps = self._last_step - self._epoch_first_step
        same_batches = saved["batching"] == self._batching
        batches = saved["batches"] if same_batches and steps else steps * trainer.args.gradient_accumulation_steps
        self._state.restore_loop()
        self._data.load(local.get("data"), loop["epoch"], batches, same_batches=same_batches)
        trainer.control.should_training_stop |= self._last_step >= trainer.state.max_steps
        self._log_save_evaluate(loop)
        if trainer.control.should_training_stop or trainer.control.should_epoch_stop or steps >= self._steps_per_epoch:
            trainer.control = trainer.callback_handler.on_epoch_end(trainer.args, trainer.state, trainer.control)
            self._log_save_evaluate(loop)
            if not trainer.control.should_training_stop:
                self._data.skip_epoch()
        elif not steps:
            self._begin_epoch(loop["epoch"], 0)
            run_epoch(**loop | {"resume_from_checkpoint": None})
        else:
            # Trainer skips batches only if it has a checkpoint, from which it reads nothing but the RNG state.
            with override(
                trainer,
                get_resumed_dataloader=lambda original, *_: self._data.reopen(original),
                _load_rng_state=lambda *_: None,
            ):
                run_epoch(**loop | {"resume_from_checkpoint": self._job, "steps_trained_in_current_epoch": batches})

    def _log_save_evaluate(self, loop: dict[str, Any]) -> None:
        results = self._state.local.get("results", {})
        self._trainer._maybe_log_save_evaluate(
            self._trainer._tr_loss,
            results.get("grad_norm"),
            *(loop[name] for name in ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")),
            learning_rate=results.get("learning_rate"),
        )
