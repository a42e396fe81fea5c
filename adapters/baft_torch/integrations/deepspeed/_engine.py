"""Validate a DeepSpeed engine, save its counters and loss scale, and adapt its throughput timer.

On an accelerator, reading the `GradScaler` of `torch_autocast` makes the host wait.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from baft_client.adapter.release_checks import report_if_untested
from baftd.errors import UsageError
from baftd.releases import explain_missing_names, unsupported_release

__all__ = [
    "check_supported",
    "engine_state",
    "is_instance",
    "load_engine_state",
    "loss_scale",
    "require",
    "stream_timer",
    "unwrap_engine",
]

_COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
_SCALE_FIELDS = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")


def is_instance(value: object, name: str) -> bool:
    """Return True if `value` is an instance of the DeepSpeed class called `name`."""
    return any(kind.__name__ == name and kind.__module__.startswith("deepspeed.") for kind in type(value).__mro__)


@contextmanager
def stream_timer(engine: Any) -> Iterator[None]:
    """Keep the throughput timer from synchronizing the whole device, which would wait for a snapshot's copy.

    It does so around every micro-batch by default, and only to take the time. Recent releases can wait for the current
    stream instead, which keeps the figure accurate. Older ones can only switch the synchronization off.
    """
    timer = engine.tput_timer
    if hasattr(timer, "sync_current_stream"):
        owner, name, value = timer, "sync_current_stream", True
    elif hasattr(getattr(timer, "config", None), "synchronized"):
        owner, name, value = timer.config, "synchronized", False
    else:
        yield
        return
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def require(owner: object, *names: str) -> None:
    """Raise UsageError if this version of DeepSpeed lacks an attribute that the integration depends on."""
    if missing := [name for name in names if not hasattr(owner, name)]:
        raise unsupported_release("deepspeed", f"{type(owner).__name__} has no {', '.join(missing)}")


@explain_missing_names("deepspeed")
def check_supported(engine: Any) -> None:
    """Raise UsageError unless all of the engine's training state can be saved."""
    if not is_instance(engine, "DeepSpeedEngine"):
        raise UsageError(
            f"invalid engine: expected a DeepSpeedEngine, got {type(engine).__name__}.",
            hint="Pass the first value that deepspeed.initialize() returns.",
        )
    require(
        engine, *_COUNTERS, "_take_model_step", "basic_optimizer", "has_moe_layers", "mp_world_size",
        "managed_gradient_accumulation", "torch_autocast_z0_gradscaler",
    )  # fmt: skip
    report_if_untested("deepspeed")
    if engine.basic_optimizer is None:
        raise UsageError(
            "the DeepSpeed engine has no optimizer, so it has no training state.",
            hint="Pass an optimizer to deepspeed.initialize(), or configure one.",
        )
    for feature, reason in _unsupported_features(engine):
        raise UsageError(
            f"DeepSpeed's {feature} is not supported: {reason}.",
            hint="Turn the feature off, or use engine.save_checkpoint() for this job.",
        )


def unwrap_engine(name: str, value: Any) -> Any:
    """Return a value of `extra`, or its module if it is an engine. Raise UsageError if that engine trains."""
    if not is_instance(value, "DeepSpeedEngine"):
        return value
    if value.basic_optimizer is not None:
        raise UsageError(
            f"{name} is a second DeepSpeed engine with an optimizer, but only one engine's optimizer can be saved.",
            hint="Initialize a model that is not trained without an optimizer, or use save_checkpoint() for this job.",
        )
    return value.module


def _unsupported_features(engine: Any) -> Iterator[tuple[str, str]]:
    """Yield (feature, reason) for each enabled feature that a checkpoint would not restore."""
    if is_instance(engine, "PipelineEngine"):
        yield "PipelineEngine", "ranks hold different layers and read their own batches"
    if is_instance(engine, "DeepSpeedHybridEngine"):
        yield "hybrid engine", "it rewrites weights during generation"
    if engine.has_moe_layers:
        yield "mixture of experts (MoE)", "ranks hold different experts under the same names"
    if engine.mp_world_size > 1 or engine.autotp_size() > 1:
        yield "tensor parallelism", "the sharding of the weights is unknown"
    if any(hasattr(param, "ds_optim_param") for param in engine.module.parameters()):
        yield "OptimizedLinear", "the sharding of its base weights is unknown"
    offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
    if any(each is not None and each.device == "nvme" for each in offloads):
        yield "NVMe offload", "the state is in swap files, not in memory"
    if offloads[0] is not None and offloads[0].device == "cpu" and offloads[0].ratio != 1:
        yield "partial optimizer offload (ratio < 1)", "a second optimizer holds part of the state"
    if engine.zero_quantized_nontrainable_weights():
        yield "zero_quantized_nontrainable_weights", "frozen weights are stored quantized"
    if is_instance(engine.basic_optimizer, "MuonWithAuxAdam"):
        yield "Muon optimizer", "its momentum is managed outside the optimizer step"
    if engine.is_deepcompile_enabled():
        yield "DeepCompile", "compiled graphs move and free the state"
    if engine.curriculum_learning_enabled():
        yield "curriculum learning", "its sampler keeps state in files"
    if engine.random_ltd_enabled():
        yield "random layerwise token dropping", "its schedule is not saved"


def engine_state(engine: Any) -> dict[str, Any]:
    """Return the engine's counters and loss scale as plain data."""
    state = {name: int(getattr(engine, name)) for name in _COUNTERS}
    found: dict[str, Any] = {**state, "gradient_accumulation_steps": engine.gradient_accumulation_steps()}
    if (scaler := _dynamic_loss_scaler(engine)) is not None:
        found["loss_scaler"] = {name: getattr(scaler, name) for name in _SCALE_FIELDS}
    if (scaler := _grad_scaler(engine)) is not None:
        found["grad_scaler"] = scaler.state_dict()
    return found


def load_engine_state(engine: Any, state: Mapping[str, Any]) -> None:
    """Restore the result of `engine_state()`. Call it after the optimizer's options are loaded."""
    for name in _COUNTERS:
        setattr(engine, name, state[name])
    if state["gradient_accumulation_steps"] != engine.gradient_accumulation_steps():
        # The engine updates whenever micro_steps reaches a multiple of the accumulation steps.
        engine.micro_steps = engine.global_steps * engine.gradient_accumulation_steps()
    if (scaler := _dynamic_loss_scaler(engine)) is not None:
        for name, value in state.get("loss_scaler", {}).items():
            setattr(scaler, name, value)
    if (scaler := _grad_scaler(engine)) is not None and state.get("grad_scaler"):
        scaler.load_state_dict(state["grad_scaler"])
    scheduler = engine.lr_scheduler
    if hasattr(scheduler, "last_batch_iteration"):  # DeepSpeed's schedulers do not restore get_last_lr()
        scheduler._last_lr = [group["lr"] for group in scheduler.optimizer.param_groups]


def loss_scale(engine: Any) -> float:
    """Return the engine's dynamic loss scale, or 1 if the scale is constant."""
    scaler = _dynamic_loss_scaler(engine)
    return 1.0 if scaler is None else float(scaler.cur_scale)


def _dynamic_loss_scaler(engine: Any) -> Any:
    """Return the object that holds the dynamic loss scale, or None if the scale is constant."""
    optimizer = engine.optimizer
    if hasattr(optimizer, "loss_scale_config"):
        return optimizer.loss_scale_config if optimizer.loss_scale_config.dynamic_loss_scale else None
    return optimizer.loss_scaler if getattr(optimizer, "dynamic_loss_scale", False) else None


def _grad_scaler(engine: Any) -> Any:
    """Return the GradScaler that the engine uses with `torch_autocast` in fp16, or None."""
    return engine.torch_autocast_z0_gradscaler or getattr(engine.optimizer, "torch_autocast_gradscaler", None)
