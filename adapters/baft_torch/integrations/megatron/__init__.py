"""Checkpoint Megatron-LM's `pretrain()` with `enable()`, or your own Megatron-Core loop with `attach()`.

Example:
    with attach(model_chunks, optimizer, job="gpt", scheduler=scheduler) as ckpt:
        for iteration in range(ckpt.resume(), train_iters):
            train_step(...)
            ckpt.step()
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any

from baft_torch._dist.group import new_session
from baft_torch._util.patching import patch_with_imports
from baft_torch.integrations.megatron._support import require
from baftd.errors import UsageError
from baftd.releases import explain_missing_names

with explain_missing_names("megatron.core"):
    from baft_torch.integrations.megatron._checkpointer import MegatronCheckpointer
    from baft_torch.integrations.megatron._globals import TRAINING_MODULE
    from baft_torch.integrations.megatron._optimizer import OptimizerParts
    from baft_torch.integrations.megatron._pretrain import EnabledRun, PretrainRun
    from baft_torch.integrations.megatron._state import MegatronState, unwrap_chunks, unwrap_modules

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["MegatronCheckpointer", "attach", "enable"]


def enable(
    *,
    job: str,
    extra: Mapping[str, Any] | None = None,
    fresh: bool = False,
    takeover: bool = False,
    reshard: bool = False,
    timeout: float | None = None,
    rank_local: Sequence[str] = (),
    strict: bool | None = None,
    audit: int | None = None,
    settings: Settings | None = None,
) -> None:
    """Make `pretrain()` of Megatron-LM or MindSpeed-LLM save snapshots to baftd and resume from the newest one.

    Call this once on every rank, before `pretrain()`. The arguments are those of `attach()` and `resume()`.

    Raises:
        UsageError: It was already called, or Megatron-LM is missing or unsupported.
    """
    if PretrainRun.is_enabled_by_script:
        raise UsageError("enable() was called twice.", hint="Call it once, before pretrain().")
    try:
        training = import_module(TRAINING_MODULE)
    except ModuleNotFoundError as error:
        hint = "Put a checkout of Megatron-LM on PYTHONPATH. For a loop of your own, use attach()."
        raise UsageError(f"cannot import Megatron-LM's training loop: {error}.", hint=hint) from error
    require(training, "setup_model_and_optimizer")
    original = training.setup_model_and_optimizer
    attach_job = partial(attach, job=job, rank_local=rank_local, strict=strict, audit=audit, settings=settings)

    @wraps(original)
    def set_up(*args: Any, **kwargs: Any) -> Any:
        run = EnabledRun(attach_job, extra or {}, fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout)
        return run.set_up(original, *args, **kwargs)

    patch_with_imports(training, "setup_model_and_optimizer", set_up)
    PretrainRun.is_enabled_by_script = True


def attach(
    model_chunks: Any,
    optimizer: Any,
    *,
    job: str,
    scheduler: Any = None,
    dataloader: Any = None,
    extra: Mapping[str, Any] | None = None,
    rank_local: Sequence[str] = (),
    strict: bool | None = None,
    audit: int | None = None,
    settings: Settings | None = None,
) -> MegatronCheckpointer:
    """Attach a Megatron-Core model and optimizer to this node's baftd daemon.

    Call this on every rank, after `get_megatron_optimizer()`. Then call `resume()` once on the result, and `step()`
    after the optimizer and the scheduler in every iteration. Names and sharding come from `sharded_state_dict()`.

    Args:
        model_chunks: This rank's model, or the list of its virtual pipeline chunks. They may be wrapped in Megatron's
            `DistributedDataParallel` and `Float16Module`.
        optimizer: An `FP32Optimizer`, `Float16OptimizerWithFloat16Params` or `DistributedOptimizer`, or a
            `ChainedOptimizer` of these.
        job: Name of the job. A restart with the same name resumes from the job's checkpoints.
        scheduler: The `OptimizerParamScheduler`, if the loop has one.
        dataloader: A loader with `state_dict()` and `load_state_dict()`, on the ranks that have one.
        extra: Other state to save, by name, such as a dict with the number of consumed samples, or a further
            module. The sharding of a Megatron module comes from its `sharded_state_dict()`.
        rank_local: `fnmatch` patterns for the global names of parameters whose replicas are not bit-identical, such as
            `"model.embedding.position_embeddings.*"`. Every rank saves its own copy of these.
        strict: If True, snapshot errors are raised by the next call instead of only logged. None uses the setting.
        audit: Compare every byte of every N-th snapshot with the live tensors before the optimizer update. None uses
            the setting.
        settings: Settings to use instead of those from the environment and baftd.toml.

    Returns:
        A `MegatronCheckpointer`. Use it as a context manager.

    Raises:
        UsageError: An argument is invalid, or the configuration is unsupported: FSDP, FP8 parameters, or an optimizer
            that is precision-aware, offloaded to the CPU or of another class. See also `baft_torch.attach`.
    """
    chunks = unwrap_chunks(model_chunks)
    parts = OptimizerParts.from_optimizer(optimizer)
    modules = unwrap_modules(extra or {})
    extra = {**(extra or {}), **modules}
    with new_session(job, settings=settings, strict=strict, audit=audit) as session:
        state = MegatronState(
            chunks, parts, rank=session.rank, world=session.world, rank_local=rank_local, extra=modules
        )
        return MegatronCheckpointer(session, state, parts, scheduler=scheduler, dataloader=dataloader, extra=extra)
