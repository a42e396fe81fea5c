"""The callback that `enable()` adds to a Trainer."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from baft_torch import Checkpointer
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.transformers._deferred_loads import DeferredLoads
from baft_torch.integrations.transformers._run import BatchSizeFoundError, Options, TrainingRun
from baft_torch.integrations.transformers._support import check_configuration
from baftd.errors import UsageError

__all__ = ["BaftCallback"]


class BaftCallback(TrainerCallback):  # type: ignore[misc]
    """Saves a snapshot at the end of each Trainer step. Create it with `enable()`."""

    def __init__(self, trainer: Any, job: str, options: Options, *, fresh: bool) -> None:
        self._trainer = trainer
        self._job = job
        self._options = options
        self._fresh = fresh
        self._run: TrainingRun | None = None
        self._completed_calls = 0
        self._started_jobs: set[str] = set()
        self._unusable_request = ""
        self._loads = DeferredLoads(trainer)
        self._hooks = MethodHooks()
        self._hooks.wrap(trainer, "train", self._train)
        self._hooks.wrap(trainer, "_inner_training_loop", self._training_loop)
        self._hooks.pause(trainer, "evaluate", "predict", "save_model", "_save_checkpoint")
        self._hooks.pause(trainer.callback_handler, "on_save")

    @property
    def job(self) -> str:
        """Return the job name of the running or next `train()` call."""
        return f"{self._job}-train{self._completed_calls + 1}" if self._completed_calls else self._job

    @property
    def checkpointer(self) -> Checkpointer:
        """Return the running job's `Checkpointer`. The integration calls its `resume()`, `step()` and `finish()`.

        Raises:
            UsageError: Training is not running. It runs from `on_train_begin` through the last `on_epoch_end`.
        """
        if self._run is None or self._run.checkpointer is None:
            raise UsageError(
                "the checkpointer exists only while the trainer is training.",
                hint="Use it from a TrainerCallback. The last step is saved automatically when training ends.",
            )
        return self._run.checkpointer

    def save(self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None) -> str:
        """Save the last completed step now. Call it on all ranks, from `on_step_end` or a later event of the step.

        Args:
            durable: Wait for the durable tier. If False, wait only for the in-memory commit.
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.
            pin: A label, such as "best", that moves to this checkpoint and exempts it from retention.

        Returns:
            The checkpoint's directory, or an empty string if `durable` is False.

        Raises:
            UsageError: Training is not running. See `Checkpointer.save()` for other errors.
        """
        checkpointer = self.checkpointer
        assert self._run is not None
        self._run.end_step(self._trainer.control)  # this callback's own on_step_end runs last
        return checkpointer.save(durable=durable, timeout=timeout, pin=pin)

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Refuse a training loop that bypassed the integration."""
        if self._run is None or (self._run.checkpointer is None and not self._run.is_abandoned):
            raise UsageError(
                f"{type(self._trainer).__name__} replaces Trainer's training loop, so baftd cannot resume it.",
                hint="Call the inherited _inner_training_loop(), or use baft_torch.attach() in the custom loop.",
            )
        self._started_jobs.add(self.job)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Move this callback to the end, so that snapshots include the effects of all others."""
        handler = self._trainer.callback_handler
        handler.callbacks = [*(each for each in handler.callbacks if each is not self), self]

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        """Start the step's snapshot if one is due."""
        assert self._run is not None
        self._run.end_step(control)

    def _set_up(self, action: Callable[[], object], undo: Callable[[], object]) -> bool:
        action()
        return True

    def _train(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if "resume_from_checkpoint" in kwargs:
            kwargs["resume_from_checkpoint"] = self._resolve_checkpoint(kwargs["resume_from_checkpoint"])
        elif args:
            args = (self._resolve_checkpoint(args[0]), *args[1:])
        try:
            with MethodHooks() as hooks:
                if not self._starts_fresh():  # a load that fails must do so before the job's checkpoints are abandoned
                    self._loads.intercept(hooks)
                return original(*args, **kwargs)
        finally:
            self._unusable_request = ""

    def _starts_fresh(self) -> bool:
        return self._fresh and self.job not in self._started_jobs

    def _resolve_checkpoint(self, request: Any) -> Any:
        """Keep Trainer from failing on a checkpoint that a killed run did not write, or wrote only in part."""
        if request is True:
            directory = Path(self._trainer.args.output_dir)
            steps = {path.name.removeprefix("checkpoint-"): path for path in directory.glob("checkpoint-*")}
            for step in sorted(filter(str.isdecimal, steps), key=int, reverse=True):
                if _is_complete(steps[step]):
                    return str(steps[step])
            self._unusable_request = f"{directory} has no complete Trainer checkpoint"
            return None
        if isinstance(request, str | os.PathLike):
            path = Path(request)
            if path.name.startswith("checkpoint-") and not _is_complete(path):
                self._unusable_request = f"the Trainer checkpoint {path} is missing or incomplete"
                return None
        return request

    def _training_loop(self, original: Callable[..., Any], batch_size: int | None = None, **kwargs: Any) -> Any:
        check_configuration(self._trainer, kwargs.get("trial"))
        if self not in self._trainer.callback_handler.callbacks:
            raise UsageError(
                "the callback that enable() added was removed from the trainer, so no snapshot would be taken.",
                hint="Add it again with trainer.add_callback().",
            )
        while True:
            self._run = TrainingRun(
                self._trainer, self.job, self._options, self._set_up, self._loads,
                fresh=self._starts_fresh(), unusable_request=self._unusable_request,
            )  # fmt: skip
            try:
                result = self._run.execute(original, batch_size, **kwargs)
            except BatchSizeFoundError as found:
                batch_size = found.batch_size
                self._started_jobs.add(self.job)  # it has a checkpoint, which the retry must not abandon
            else:
                self._completed_calls += 1
                return result
            finally:
                self._run = None


def _is_complete(checkpoint: Path) -> bool:
    """Return True if the file that Trainer writes last is intact."""
    try:
        json.loads((checkpoint / "trainer_state.json").read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    return True
