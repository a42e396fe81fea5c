"""PyTorch adapter for baftd: frequent, asynchronous checkpoints of the training state.

Example:
    with baft_torch.attach(model, optimizer, job="gpt", dataloader=loader, extra={"lr": scheduler}) as ckpt:
        for step in range(ckpt.resume(), steps):
            train(...)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            ckpt.step()
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from baft_torch._checkpointer import Checkpointer
from baft_torch._dist.group import new_session, resolve_parallel
from baft_torch._layout.layout import Declared, JobLayout, LayoutSource
from baft_torch._observe.backward_updates import in_backward_optimizers
from baft_torch._state.extra import ExtraState
from baft_torch._state.models import ModelLike, ModelTree
from baft_torch._state.torchrec_optimizers import KeyedOptimizers
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unwrap import refuse_framework_wrappers, unwrap_optimizers
from baftd.checkpoint.sharding.mesh import ParallelDescription
from baftd.scheduling.events import EventKind

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["Checkpointer", "Declared", "EventKind", "ParallelDescription", "attach"]


def attach(
    model: ModelLike,
    optimizer: Any,
    *,
    job: str,
    schedule: Any = None,
    dataloader: Any = None,
    extra: Mapping[str, Any] | None = None,
    rank: int | None = None,
    world: int | None = None,
    strict: bool | None = None,
    audit: int | None = None,
    stable: Sequence[str] = (),
    group: Any = None,
    parallel: str | ParallelDescription | None = None,
    names: Callable[[str], str] | None = None,
    layout: LayoutSource | None = None,
    settings: Settings | None = None,
) -> Checkpointer:
    """Attach a model and its optimizer to this node's baftd daemon.

    Call this on every rank, after wrapping the model and creating the optimizer. Then call `resume()` once on the
    result, and `step()` at the end of every training step.

    The sharding and replication of tensors are inferred from DTensors, DistributedDataParallel and `schedule`. Use
    `parallel`, `names` and `layout` to describe any other parallelism. A tensor that none of these describes is saved
    as rank-local.

    Args:
        model: A module, or a list or dict of modules (pipeline stages, or a generator and a discriminator). Modules may
            be plain, wrapped in DDP, or sharded with `fully_shard`.
        optimizer: A `torch.optim.Optimizer`, a wrapper or container of optimizers, or a list or dict of these.
            TorchRec's fused optimizers and those of `_apply_optimizer_in_backward` are saved even if they are omitted.
            For the optimizers of Megatron-Core and DeepSpeed, use `baft_torch.integrations` instead.
        job: Name of the job. A restart with the same name resumes from the job's checkpoints.
        schedule: A `torch.distributed.pipelining` schedule. Its stage indices become part of the tensor names, and
            snapshots are copied in its pipeline bubbles. `close()` removes the instrumentation.
        dataloader: A loader with `state_dict()` and `load_state_dict()`, such as `StatefulDataLoader`. Not needed if
            the loop uses `ckpt.batches()`.
        extra: Other state to save, by name: LR schedulers, a `GradScaler`, generators of torch, NumPy or Python, dicts
            of plain data, or further modules such as an EMA model. A module is saved like `model`, with tensor names
            that begin with `"extra.<name>."`. Dicts and the results of `state_dict()` may hold tensors of any size, and
            further stateful objects that exist at this call.
        rank: Rank of this process. Defaults to, and is checked against, the process group and the launcher.
        world: World size. Its default and checks are the same as for `rank`.
        strict: If True, snapshot errors are raised by the next call instead of only logged. None uses the setting.
        audit: Compare every byte of every N-th snapshot with the live tensors before the optimizer update. None uses
            the setting.
        stable: `fnmatch` patterns for the names of buffers that do not change between optimizer updates. These are
            copied in the background, like parameters. Other buffers are copied while `step()` blocks.
        group: Process group whose ranks are the job's ranks. None uses the default group, if there is one.
        parallel: Parallelism degrees, such as `"tp=2,pp=2,dp=2,order=tp-cp-ep-dp-pp"`. None uses the setting. With
            degrees, the sharding of plain parameters is read from Megatron's attributes: `tensor_model_parallel`,
            `partition_dim`, `partition_stride`, and `allreduce=False` for experts. With pp > 1, pass the list of this
            rank's model chunks as `model`, or pass `schedule`.
        names: Function that maps a rank-local name (`"model.stage1.layers.0.weight"`) to a global name that identifies
            the same tensor on every rank (`"model.layers.8.weight"`). Global names let a job resume with a different
            number of stages, or of experts per rank.
        layout: Explicit sharding, which takes precedence over everything else. Either a dict from name patterns to
            `"replicated"`, `"own"` (rank-local) or `(global_shape, ranges)`, or a function of `(name, tensor)` that
            returns one of these or None. See `Declared`.
        settings: Settings to use instead of those from the environment and baftd.toml.

    Returns:
        A `Checkpointer`. Use it as a context manager.

    Raises:
        UsageError: An argument is invalid. The errors below are subclasses of it.
        UnsupportedTensor: A tensor cannot be saved as raw bytes, for example a meta or quantized tensor.
        StateTreeError: A value in `extra` cannot be serialized.
        RankError: `rank` or `world` conflicts with the process group or the launcher.
        JobNameError: `job` is not a valid job name.
        SettingsError: A setting is invalid.
        LayoutError: The described sharding does not match a tensor.

    Example:
        with baft_torch.attach(model, optimizer, job="gpt", extra={"lr": scheduler}) as ckpt:
            ckpt.resume()
            for inputs, targets in ckpt.batches(loader, epochs=3):
                loss_fn(model(inputs), targets).backward()
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                ckpt.step()
    """
    refuse_framework_wrappers(optimizer)
    keyed = KeyedOptimizers(optimizer)
    optimizers = unwrap_optimizers(keyed.others)
    optimizers.containers = keyed.containers
    extras = ExtraState(extra)
    params = (param for each in optimizers.optimizers for options in each.param_groups for param in options["params"])
    device = next((param.device for param in params if not param.is_cpu), None)
    with new_session(job, group, rank, world, device=device, settings=settings, strict=strict, audit=audit) as session:
        job_layout = JobLayout(session.rank, session.world, resolve_parallel(parallel, session), names, layout)
        models = ModelTree(model, schedule, world=session.world, layout=job_layout, extra=extras.modules)
        keyed.register(models)
        optimizers.in_backward = [each for each in in_backward_optimizers(models) if each not in optimizers.optimizers]
        optimizers.optimizers += optimizers.in_backward
        state = TrainingState(models, optimizers.optimizers, stable)
        return Checkpointer(session, state, optimizers, dataloader, extras, group, schedule=schedule)
