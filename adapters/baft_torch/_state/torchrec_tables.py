"""Find the state of TorchRec's sharded embedding tables.

A sharded collection keeps its FBGEMM kernels outside the module tree. Each kernel owns the weights and the optimizer
state of several tables, and the sharding plan decides which. Everything is therefore saved by table, and is loaded in
place.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from baft_torch._layout.layout import ShardSpec, unsharded
from baft_torch._layout.local_shards import join_shards
from baft_torch._util.classes import is_instance
from baftd.errors import UnsupportedTensor
from baftd.releases import explain_missing_names

__all__ = ["FUSED_PREFIX", "Table", "find_tables", "is_fused_kernel", "is_model_parallel"]

FUSED_PREFIX = "optim.fused."
"""Prefix of the saved state of fused optimizers. They have no index, because their number varies by rank."""

_WRITES_IN_FORWARD = ("EMAINPLACE_ROWWISE_ADAGRAD", "ENSEMBLE_ROWWISE_ADAGRAD")
_USE_OWN_CHECKPOINTS = "Save this model with torch.distributed.checkpoint."


@dataclass(eq=False)
class Table:
    """This rank's part of one table."""

    collection: Any
    is_fused: bool
    """True if a kernel updates the table during the backward pass, on this rank or another."""
    is_own: bool = False
    """True with 2D parallelism, whose replicas differ between synchronizations."""
    spec: ShardSpec | None = None
    """The shard that the `weight` parameter holds, or None if that is a placeholder."""
    state: dict[str, tuple[torch.Tensor, ShardSpec]] = field(default_factory=dict)
    """Views of the fused optimizer's tensors."""
    kernel: Any = None
    """The FBGEMM module that updates this rank's shards, if any."""
    optimizers: list[Any] = field(default_factory=list)
    """The objects through which a script can set the kernel's learning rate."""

    def get_extra_state(self) -> dict[str, Any]:
        """Return the fused optimizer's scalars. The kernel's rate lags behind a group's until `zero_grad()`."""
        groups = [each.param_groups[0] for each in self.optimizers]
        state = {
            "groups": [{key: value for key, value in group.items() if key != "params"} for group in groups],
            "lr": self.kernel.get_learning_rate(),
            "iter": int(self.kernel.iter_cpu),
        }
        if self.kernel._used_rowwise_adagrad_with_counter:
            state["max_counter"] = float(self.kernel.max_counter)
        return state

    def set_extra_state(self, state: dict[str, Any]) -> None:
        """Restore the result of `get_extra_state()`."""
        for optimizer, options in zip(self.optimizers, state["groups"], strict=True):
            optimizer.param_groups[0].update(options)
        self.kernel.set_learning_rate(state["lr"])
        self.kernel.iter.fill_(state["iter"])
        self.kernel.iter_cpu.fill_(state["iter"])
        if "max_counter" in state:
            self.kernel.max_counter.fill_(state["max_counter"])


def is_model_parallel(module: nn.Module) -> bool:
    """Return True for a `DistributedModelParallel` wrapper."""
    return is_instance(module, "torchrec.distributed.model_parallel", "DistributedModelParallel")


def is_fused_kernel(module: nn.Module) -> bool:
    """Return True for the FBGEMM module that updates its tables during the backward pass."""
    package = "fbgemm_gpu.split_table_batched_embeddings_ops_training"
    return is_instance(module, package, "SplitTableBatchedEmbeddingBagsCodegen")


@explain_missing_names("torchrec")
def find_tables(path: str, module: Any, world: int) -> dict[int, Table]:
    """Return the tables of a sharded collection by the `id()` of their parameters, and none for other modules.

    Raises:
        UnsupportedTensor: The module has state that cannot be saved.
    """
    if is_instance(module, "fbgemm_gpu.tbe.ssd.training", "SSDTableBatchedEmbeddingBags"):
        raise UnsupportedTensor(f"{path} cannot be saved: its rows are stored on an SSD.", hint=_USE_OWN_CHECKPOINTS)
    if not is_instance(module, "torchrec.distributed.types", "ShardedModule"):
        return {}
    if is_instance(module, "torchrec.distributed.embeddingbag", "ShardedEmbeddingBagCollection"):
        holders = module.embedding_bags
    elif is_instance(module, "torchrec.distributed.embedding", "ShardedEmbeddingCollection"):
        holders = module.embeddings
    else:
        raise UnsupportedTensor(
            f"{path} cannot be saved: it is a {type(module).__name__}, and the only sharded TorchRec modules that "
            "baftd supports are EmbeddingBagCollection and EmbeddingCollection.",
            hint=_USE_OWN_CHECKPOINTS,
        )
    if getattr(getattr(module._env, "sharding_strategy", None), "name", "") == "FULLY_SHARDED":
        raise UnsupportedTensor(
            f"{path} cannot be saved: ShardingStrategy.FULLY_SHARDED reallocates its tables in every step.",
            hint="Use ShardingStrategy.DEFAULT.",
        )
    plan = module.module_sharding_plan
    for name in holders:  # every rank has the whole plan, so all of them refuse it
        if plan[name].compute_kernel not in ("fused", "dense"):
            raise UnsupportedTensor(
                f"table {name!r} of {path} cannot be saved: its compute kernel is {plan[name].compute_kernel!r}. "
                "baftd cannot read rows in a cache, in unified memory or in a key-value store.",
                hint="Plan it with ParameterConstraints(compute_kernels=['fused']).",
            )
    shards: dict[str, list[_Shard]] = {name: [] for name in holders}
    for shard in _local_shards(module):
        shards[shard.config.name].append(shard)
    tables = {}
    for name, holder in holders.items():
        table = tables[id(holder.weight)] = Table(module, is_fused=plan[name].compute_kernel == "fused")
        table.is_own = module._env.world_size != world
        if plan[name].sharding_type == "data_parallel":
            table.spec = unsharded(holder.weight.shape, registered=True)
        elif shards[name]:
            _describe(table, f"{path}.{name}", holder.weight, shards[name])
    return tables


@dataclass
class _Shard:
    config: Any
    group: Any
    """TorchRec's wrapper of the kernel."""
    weight: torch.Tensor
    state: dict[str, torch.Tensor]

    @property
    def offsets(self) -> list[int]:
        return list(self.config.local_metadata.shard_offsets)


def _local_shards(collection: Any) -> Iterator[_Shard]:
    for lookup in collection._lookups:
        if isinstance(lookup, nn.parallel.DistributedDataParallel):
            continue
        for group in lookup._emb_modules:
            kernel = group.emb_module
            states = kernel.get_optimizer_state() if is_fused_kernel(kernel) else []
            for i, weight in enumerate(kernel.split_embedding_weights()):
                if weight.numel():
                    yield _Shard(group.config.embedding_tables[i], group, weight, states[i] if states else {})


def _describe(table: Table, name: str, param: Any, shards: list[_Shard]) -> None:
    config, group = shards[0].config, shards[0].group
    rows, _ = shape = config.num_embeddings, config.embedding_dim
    joined = join_shards(name, shape, [(each.weight, each.offsets) for each in shards])
    assert joined is not None
    weight, table.spec = joined
    if (param.data_ptr(), *param.shape) != (weight.data_ptr(), len(weight), config.local_cols):
        raise UnsupportedTensor(
            f"table {name!r} cannot be saved: its parameter does not match the rows in its kernel.",
            hint="Use a floating-point data_type, and do not move or convert the model after sharding it.",
        )
    if not table.is_fused:
        return
    table.kernel, table.optimizers = group.emb_module, [group.fused_optimizer, *param._in_backward_optimizers]
    if table.kernel.optimizer.name in _WRITES_IN_FORWARD:
        raise UnsupportedTensor(
            f"table {name!r} cannot be saved: its optimizer {table.kernel.optimizer.name} changes weights during the "
            "forward pass, while they are copied.",
            hint="Use EXACT_ROWWISE_ADAGRAD.",
        )
    columns = sorted({each.shard_offsets[1] for each in config.global_metadata.shards_metadata})
    for key, tensor in shards[0].state.items():
        if tensor is table.kernel.iter:
            continue
        if tensor.dim() == 2:
            joined = join_shards(name, shape, [(each.state[key], each.offsets) for each in shards])
        else:  # Each block of columns has its own value per row. Like TorchRec, concatenate the blocks.
            parts = [(each.state[key], [columns.index(each.offsets[1]) * rows + each.offsets[0]]) for each in shards]
            joined = join_shards(name, [rows * len(columns)], parts)
        assert joined is not None
        table.state[key] = joined
