"""Save and restore the callbacks, the DataModule, the precision plugin and the entries of checkpoint hooks."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from baft_torch._device.device_reads import state_dict_of
from baft_torch.integrations.lightning._checkpoint_hooks import CheckpointHooks
from baft_torch.integrations.lightning._support import Warn, callbacks_of_type, lightning_of

__all__ = ["ComponentState"]

_MODEL_CHECKPOINT_FIELDS = (
    "current_score", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation",
)  # fmt: skip
"""State that decides when a ModelCheckpoint saves, but that its `load_state_dict()` does not restore."""


class ComponentState:
    """The state that user-provided components add to a Lightning checkpoint."""

    def __init__(self, trainer: Any, warn: Warn, checkpoint_hooks: bool) -> None:
        self._trainer = trainer
        self._warn = warn
        self._lightning = lightning_of(trainer)
        self.averaging = callbacks_of_type(trainer, "WeightAveraging")
        """Callbacks with an averaged model. That model is attached directly instead of being saved by their hooks."""
        self._hooks = CheckpointHooks(trainer, self.averaging, warn, enabled=checkpoint_hooks)

    def state(self) -> dict[str, Any]:
        """Return the state of all components."""
        trainer = self._trainer
        components = {
            "callbacks": {each.state_key: state for each in trainer.callbacks if (state := each.state_dict())},
            "model_checkpoints": {
                each.state_key: {name: getattr(each, name) for name in _MODEL_CHECKPOINT_FIELDS if hasattr(each, name)}
                for each in callbacks_of_type(trainer, "ModelCheckpoint")
            },
            "datamodule": None if trainer.datamodule is None else trainer.datamodule.state_dict(),
            "precision": self._precision_state(),
        }
        return {**components, **self._hooks.save(components)}

    def warn_about_omissions(self) -> None:
        """Name the code that adds to Lightning's checkpoint, but not to `state()`."""
        self._hooks.warn_about_uncalled()

    def _precision_state(self) -> Any:
        """Return the precision plugin's state, without waiting for the device if that is just its GradScaler's."""
        plugin = self._trainer.precision_plugin
        is_scaler_state = type(plugin) is self._lightning.plugins.MixedPrecision and plugin.scaler is not None
        return state_dict_of(plugin.scaler if is_scaler_state else plugin)

    def load(self, saved: dict[str, Any]) -> None:
        """Restore the result of `state()`, which is not modified."""
        trainer, saved = self._trainer, deepcopy(saved)
        self._hooks.load(saved)
        if saved["datamodule"] and trainer.datamodule is not None:
            trainer.datamodule.load_state_dict(saved["datamodule"])
        if saved["precision"]:
            trainer.precision_plugin.load_state_dict(saved["precision"])
        for callback in trainer.callbacks:
            if state := saved["callbacks"].pop(callback.state_key, None):
                if (fields := saved["model_checkpoints"].get(callback.state_key)) is not None:
                    # The default directory changes with the logger's version, which would discard the best scores.
                    state["dirpath"] = callback.dirpath
                    vars(callback).update(fields)
                callback.load_state_dict(state)
        for key in saved["callbacks"]:
            self._warn("state_not_loaded", f"the checkpoint has state for the callback {key}, which this run lacks")

    def stop_requested(self) -> bool:
        """Return True if the restored EarlyStopping or Timer state has ended training on any rank."""
        remaining = [each.time_remaining() for each in callbacks_of_type(self._trainer, "Timer")]
        stop = any(each is not None and each <= 0 for each in remaining) or any(
            map(_has_stopped, callbacks_of_type(self._trainer, "EarlyStopping"))
        )
        return bool(self._trainer.strategy.reduce_boolean_decision(stop, all=False))


def _has_stopped(early_stopping: Any) -> bool:
    if hasattr(early_stopping, "stopping_reason_message"):
        return bool(early_stopping.stopping_reason_message)
    # Before Lightning 2.6, a `stopped_epoch` of 0 is also the initial value.
    return bool(early_stopping.stopped_epoch or early_stopping.wait_count >= max(early_stopping.patience, 1))
