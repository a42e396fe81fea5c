"""Save what TRL's trainers carry from one step to the next and leave out of their own checkpoints."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["capture", "is_trl_trainer", "restore"]


def is_trl_trainer(trainer: Any) -> bool:
    """Return True if the trainer's class is one of TRL's, or derives from one."""
    return any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)


def capture(trainer: Any) -> dict[str, Any]:
    """Return this rank's generated batches that are still needed, and the metrics that are not logged yet."""
    state: dict[str, Any] = {}
    if _generates(trainer):
        # TRL does not modify the batches' tensors, so they need no copy.
        period = _generation_period(trainer)
        needed = trainer._buffered_inputs if trainer._step % period else None
        state.update(step=trainer._step, period=period, rollouts=list(needed or ()))
    if not is_trl_trainer(trainer):
        return state
    metrics = getattr(trainer, "_metrics", None)
    if isinstance(metrics, Mapping) and isinstance(metrics.get("train"), Mapping):
        state["metrics"] = {name: list(values) for name, values in metrics["train"].items()}
    if hasattr(trainer, "_total_train_tokens"):
        state["tokens"] = trainer._total_train_tokens
    return state


def restore(trainer: Any, saved: Mapping[str, Any], *, same_batches: bool) -> bool:
    """Restore the result of `capture()`. Return False if the trainer has to replace batches that it had generated."""
    if "metrics" in saved:
        trainer._metrics["train"].clear()
        trainer._metrics["train"].update({name: list(values) for name, values in saved["metrics"].items()})
    if "tokens" in saved:
        trainer._total_train_tokens = saved["tokens"]
    if not _generates(trainer):
        return True
    period = _generation_period(trainer)
    if "step" in saved and same_batches and saved["period"] == period:
        trainer._step, trainer._buffered_inputs = saved["step"], list(saved["rollouts"])
        return True
    return not trainer.state.global_step * trainer.args.gradient_accumulation_steps % period


def _generates(trainer: Any) -> bool:
    """Return True if the trainer generates completions for several batches at once, as in GRPO and RLOO."""
    return hasattr(trainer, "_buffered_inputs") and isinstance(getattr(trainer, "_step", None), int)


def _generation_period(trainer: Any) -> int:
    """Return the number of batches from one generation to the next."""
    batches = getattr(trainer.args, "steps_per_generation", None) or trainer.args.gradient_accumulation_steps
    return int(batches * getattr(trainer, "num_iterations", 1))
