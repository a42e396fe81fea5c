"""Record and restore the state that Trainer keeps outside the model and optimizer."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import transformers.optimization
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers.trainer_callback import ExportableState

from baft_torch.integrations.transformers import _trl
from baft_torch.integrations.transformers._additions import Additions, named_callbacks
from baft_torch.integrations.transformers._history import HistoryEncoder, decode_history
from baft_torch.integrations.transformers._loop import Loop
from baftd.errors import FormatError, ModelMismatch

__all__ = ["LoopState"]

VERSION = 1

_STATE_FIELDS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step",
    "best_model_checkpoint",
)  # fmt: skip
_CONTROL_FLAGS = ("should_log", "should_evaluate", "should_save", "should_epoch_stop")
"""`should_training_stop` is left out, so that a job stopped by a time limit or a lower step limit can continue."""
_METRIC_SCHEDULERS = (ReduceLROnPlateau, getattr(transformers.optimization, "GreedyLR", ReduceLROnPlateau))
"""Schedulers that step after evaluation."""
_ADDITIONS = "additions"
"""The key of the additions among the callbacks' states. Release 0.2.0 neither writes nor reads it."""


class LoopState:
    """Trainer's state at the end of the last step, before that step's logging, evaluation and saving.

    The dicts are attached as `extra`. They change only in `record()`, so a snapshot that is forced later, for example
    during evaluation, still describes the same point. They are separate because resharding restores only the values
    that are equal on all ranks.
    """

    def __init__(self, trainer: Any, loop: Loop, warn: Callable[[str, str], None]) -> None:
        self.shared: dict[str, Any] = {}
        self.local: dict[str, Any] = {}
        self.additions: Additions | None = None
        """Set once `on_train_begin` has run, since callbacks create their state there."""
        self._callbacks: dict[str, Any] = {}
        self._metrics: dict[str, Any] = {}
        self._trainer = trainer
        self._loop = loop
        self._warn = warn
        self._history = HistoryEncoder()
        self._shared_history = HistoryEncoder(timings=False)

    def extra(self) -> dict[str, Any]:
        """Return the values to attach. The names are part of the checkpoint format."""
        return {
            "trainer.state": self.shared,
            "trainer.rank": self.local,
            "trainer.callbacks": self._callbacks,
            "trainer.metrics": self._metrics,
        }

    def saved_objects(self) -> list[Any]:
        """Return the live objects whose state is recorded."""
        additions = self.additions.objects() if self.additions else []
        return [*(callback for _, callback in self._stateful_callbacks()), *additions]

    def record(self, control: Any, shared: Mapping[str, Any], local: Mapping[str, Any]) -> None:
        """Record the trainer's state, together with the caller's `shared` and rank-`local` values."""
        trainer, state = self._trainer, self._trainer.state
        self.shared.update(
            shared,
            version=VERSION,
            state={name: getattr(state, name) for name in _STATE_FIELDS},
            control={name: getattr(control, name) for name in _CONTROL_FLAGS},
        )
        if isinstance(trainer.lr_scheduler, _METRIC_SCHEDULERS):
            rates = [group["lr"] for group in trainer.optimizer.param_groups]
            self.shared["plateau"] = copy.deepcopy((trainer.lr_scheduler.state_dict(), rates))
        self.local.update(
            local,
            loss=self._loop.running_loss().detach().clone(),
            total_loss=trainer._total_loss_scalar,
            last_logged=trainer._globalstep_last_logged,
            first_step=getattr(trainer, "_initial_global_step", 0),
            flos=trainer.current_flos,
            history=self._history.encode(state.log_history),
            trl=_trl.capture(trainer),
        )
        if trainer.args.world_size > 1:
            self._metrics["history"] = self._shared_history.encode(state.log_history)
        self._callbacks.clear()
        for name, callback in self._stateful_callbacks():
            self._callbacks[name] = copy.deepcopy(callback.state().get("attributes", {}))
        if self.additions is not None:
            self._callbacks[_ADDITIONS] = self.additions.state()

    def _stateful_callbacks(self) -> Iterator[tuple[str, Any]]:
        return ((name, each) for name, each in named_callbacks(self._trainer) if isinstance(each, ExportableState))

    def check_loaded(self) -> None:
        """Raise an error unless the loaded checkpoint has a Trainer state that this version can read."""
        if not self.shared:
            raise ModelMismatch(
                "cannot reshard the Trainer state: it differs between the ranks that saved it.",
                hint="Resume with the original world size.",
            )
        if self.shared["version"] != VERSION:
            raise FormatError(
                f"unsupported Trainer state in the checkpoint: expected version {VERSION}, got "
                f"{self.shared['version']!r}.",
                hint="Resume with the baftd version that wrote the checkpoint.",
            )

    def restore_progress(self) -> bool:
        """Restore `trainer.state`, and return whether that has loaded the scheduler and the rates again.

        Call this before `on_train_begin`, so that callbacks see the resumed step.
        """
        trainer, state = self._trainer, self._trainer.state
        vars(state).update(self.shared["state"])
        trainer._globalstep_last_logged = trainer._initial_global_step = state.global_step
        trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
        if state.best_model_checkpoint is not None and not os.path.isdir(state.best_model_checkpoint):
            self._warn("best_checkpoint_missing", f"{state.best_model_checkpoint} no longer exists and is ignored")
            state.best_model_checkpoint = None
        if history := self.local.get("history") or self._metrics.get("history"):
            state.log_history = decode_history(history)
            if history["dropped"]:
                self._warn("log_history_truncated", f"log_history omits its {history['dropped']} oldest entries")
        # Encode the restored entries now, instead of during the first step.
        self._history.encode(state.log_history)
        if trainer.args.world_size > 1:
            self._shared_history.encode(state.log_history)
        if "plateau" in self.shared:
            scheduler, rates = self.shared["plateau"]
            trainer.lr_scheduler.load_state_dict(copy.deepcopy(scheduler))
            for group, rate in zip(trainer.optimizer.param_groups, rates, strict=True):
                group["lr"] = rate
        return "plateau" in self.shared

    def restore_loop(self, *, same_batches: bool) -> None:
        """Restore the values that Trainer and callbacks reset when training begins.

        `same_batches` is False if the next batches are not those that the saved run would have trained on.
        """
        trainer = self._trainer
        vars(trainer.control).update(self.shared["control"])
        if self.local:
            self._loop.running_loss().copy_(self.local["loss"])
            trainer._total_loss_scalar = self.local["total_loss"]
            trainer._globalstep_last_logged = self.local["last_logged"]
            trainer._initial_global_step = self.local["first_step"]
            trainer.current_flos = self.local["flos"]
        for name, callback in self._stateful_callbacks():
            for attribute, value in copy.deepcopy(self._callbacks.get(name, {})).items():
                setattr(callback, attribute, value)
        if self.additions is not None and (names := self.additions.load(self._callbacks.get(_ADDITIONS, {}))):
            self._warn(
                "state_not_loaded",
                f"not restored, because either the checkpoint or this trainer lacks it: {', '.join(names)}",
            )
        if not _trl.restore(trainer, self.local.get("trl", {}), same_batches=same_batches):
            self._warn("state_not_loaded", "the completions in use at the resumed step are generated again")
