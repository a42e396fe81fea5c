"""Refuse the releases and options of Megatron and MindSpeed under which snapshots could be wrong."""

from __future__ import annotations

from baftd.errors import UsageError
from baftd.releases import unsupported_release

__all__ = ["check_options", "require"]

_NOT_PLAIN = "the parameters are not plain tensors that stay in place"
_UNSUPPORTED_OPTIONS = {
    "fp8_param_gather": _NOT_PLAIN,
    "fp4_param_gather": _NOT_PLAIN,
    "use_custom_fsdp": _NOT_PLAIN,
    "use_megatron_fsdp": _NOT_PLAIN,
    "optimizer_cpu_offload": "its state moves between several optimizers and devices",
    "use_precision_aware_optimizer": "it keeps the main parameters inside Transformer Engine, which is untested",
    "optimizer_cuda_graph": "it replays updates without waiting for the snapshot",
    "perform_rl_step": "the loop reloads Megatron's own checkpoint over the restored weights",
    # MindSpeed replaces Megatron's classes in place, so only its options reveal these. It adds them to model configs.
    "reuse_fp32_param": "it rewrites the parameters before the update, while a snapshot may still be copying them",
    "swap_optimizer": "it frees the optimizer's tensors between updates",
    "enable_high_availability": "it repairs and rewinds the state inside the running process",
}


def require(owner: object, *names: str) -> None:
    """Raise UsageError unless one of Megatron's modules, classes or objects has these attributes."""
    if missing := [each for each in names if not hasattr(owner, each)]:
        name = getattr(owner, "__name__", type(owner).__name__)
        raise unsupported_release("megatron.core", f"{name} has no {', '.join(missing)}")


def check_options(config: object) -> None:
    """Raise UsageError if a config, or the arguments of `pretrain()`, enable an unsupported option."""
    for option, reason in _UNSUPPORTED_OPTIONS.items():
        if getattr(config, option, False):
            raise UsageError(f"{option}=True is not supported: {reason}.", hint=f"Set {option}=False.")
