"""Save and restore the callbacks, the DataModule, the precision plugin and the entries of checkpoint hooks."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from baft_torch._device.device_reads import state_dict_of
from baft_torch.integrations.lightning._support import Warn, callbacks_of_type, lightning_of, overrides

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
        self._use_hooks = checkpoint_hooks and overrides(trainer, "on_save_checkpoint", "on_load_checkpoint")
        self.averaging = callbacks_of_type(trainer, "WeightAveraging")
        """Callbacks with an averaged model. That model is attached directly instead of being saved by their hooks."""

    def state(self) -> dict[str, Any]:
        """Return the state of all components."""
        trainer = self._trainer
        callbacks = {each.state_key: state for each in trainer.callbacks if (state := each.state_dict())}
        return {
            "callbacks": callbacks,
            "model_checkpoints": {
                each.state_key: {name: getattr(each, name) for name in _MODEL_CHECKPOINT_FIELDS if hasattr(each, name)}
                for each in callbacks_of_type(trainer, "ModelCheckpoint")
            },
            "datamodule": None if trainer.datamodule is None else trainer.datamodule.state_dict(),
            "precision": self._precision_state(),
            "hooks": self._run_save_hooks(callbacks) if self._use_hooks else None,
        }

    def _precision_state(self) -> Any:
        """Return the precision plugin's state, without waiting for the device if that is just its GradScaler's."""
        plugin = self._trainer.precision_plugin
        is_scaler_state = type(plugin) is self._lightning.plugins.MixedPrecision and plugin.scaler is not None
        return state_dict_of(plugin.scaler if is_scaler_state else plugin)

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore the result of `state()`, which is not modified."""
        trainer, saved = self._trainer, deepcopy(saved)
        if self._use_hooks and saved["hooks"] is not None:
            checkpoint = {**self._standard_entries(saved["callbacks"]), **saved["hooks"]}
            trainer.lightning_module.on_load_checkpoint(checkpoint)
            for callback in self._hook_callbacks():
                callback.on_load_checkpoint(trainer, trainer.lightning_module, checkpoint)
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

    def _hook_callbacks(self) -> list[Any]:
        return [each for each in self._trainer.callbacks if each not in self.averaging]

    def _run_save_hooks(self, callbacks: Mapping[str, Any]) -> dict[str, Any]:
        """Call the `on_save_checkpoint` hooks and return the entries that they add."""
        trainer = self._trainer
        checkpoint = self._standard_entries(callbacks)
        standard = set(checkpoint)
        for callback in self._hook_callbacks():
            callback.on_save_checkpoint(trainer, trainer.lightning_module, checkpoint)
        trainer.lightning_module.on_save_checkpoint(checkpoint)
        return {key: value for key, value in checkpoint.items() if key not in standard}

    def _standard_entries(self, callbacks: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries that hooks expect in a checkpoint. Changes to them are ignored."""
        trainer, module = self._trainer, self._trainer.lightning_module
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": self._lightning.__version__,
            "state_dict": module.state_dict(),
            "callbacks": dict(callbacks),
            "loops": {},
            "optimizer_states": [],
            "lr_schedulers": [],
            module.CHECKPOINT_HYPER_PARAMS_KEY: dict(module.hparams),
        }


def _has_stopped(early_stopping: Any) -> bool:
    if hasattr(early_stopping, "stopping_reason_message"):
        return bool(early_stopping.stopping_reason_message)
    # Before Lightning 2.6, a `stopped_epoch` of 0 is also the initial value.
    return bool(early_stopping.stopped_epoch or early_stopping.wait_count >= max(early_stopping.patience, 1))
