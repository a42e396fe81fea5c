"""Register the tensors of a Megatron model and optimizer under their global names.

Under the distributed optimizer, a rank saves only the range of each model parameter that it updates. The rest belongs
to other data-parallel ranks, and with `overlap_param_gather` it is stale at the step boundary and overwritten during
the next forward pass. Saving only the rank's own range keeps that all-gather away from the snapshot.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from math import prod
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.dist_checkpointing.mapping import LocalNonpersistentObject, ShardedBase, ShardedObject
from megatron.core.distributed import DistributedDataParallel
from megatron.core.distributed.data_parallel_base import _BaseDataParallel
from megatron.core.transformer.module import Float16Module
from torch import nn

from baft_torch._device.device_reads import DeviceReads
from baft_torch._layout.layout import JobLayout, ShardSpec, TensorOrigin, unsharded
from baft_torch._layout.placements import Chunk
from baft_torch._restore.optimizers import owner_of
from baft_torch._state.aux_state import walk_values
from baft_torch._state.items import TensorItem
from baft_torch._state.models import EXTRA_PREFIX, ModelTree, NamedTensor
from baft_torch._state.training_state import TrainingState
from baft_torch.integrations.megatron._optimizer import FlatShard, OptimizerParts
from baft_torch.integrations.megatron._sharding import (
    NotReshardableError,
    describe_tensor,
    flat_shard_spec,
    global_name,
)
from baft_torch.integrations.megatron._support import check_options
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import full_box
from baftd.errors import UsageError

__all__ = ["FlattenedShard", "MegatronState", "unwrap_chunks", "unwrap_modules"]

_MAIN_PREFIX = "optim.main."
"""Prefix of the main parameters. It omits the optimizer's index, which depends on expert parallelism."""


def unwrap_chunks(model_chunks: Any) -> dict[int, nn.Module]:
    """Return the models inside Megatron's wrappers by virtual pipeline stage. Raise UsageError if unsupported."""
    if not parallel_state.model_parallel_is_initialized():
        raise UsageError(
            "Megatron's model-parallel state is not initialized.",
            hint="Call parallel_state.initialize_model_parallel() before attach().",
        )
    rank = parallel_state.get_pipeline_model_parallel_rank()
    size = parallel_state.get_pipeline_model_parallel_world_size()
    chunks = model_chunks if isinstance(model_chunks, Sequence) else [model_chunks]
    return {index * size + rank: _unwrap(chunk) for index, chunk in enumerate(chunks)}


def unwrap_modules(extra: Mapping[str, Any]) -> dict[str, nn.Module]:
    """Return the modules in `extra` by name, without Megatron's wrappers."""
    modules = {name: value for name, value in extra.items() if isinstance(value, nn.Module)}
    wrappers = (_BaseDataParallel, Float16Module)
    return {name: _unwrap(module) if isinstance(module, wrappers) else module for name, module in modules.items()}


def _unwrap(chunk: Any) -> nn.Module:
    while isinstance(chunk, DistributedDataParallel | Float16Module):
        check_options(getattr(chunk, "ddp_config", None))
        chunk = chunk.module
    if isinstance(chunk, _BaseDataParallel):
        raise UsageError(
            f"unsupported data-parallel wrapper {type(chunk).__name__}.",
            hint="Use megatron.core.distributed.DistributedDataParallel.",
        )
    if not isinstance(chunk, nn.Module) or not hasattr(chunk, "sharded_state_dict"):
        raise UsageError(
            f"invalid model chunk: expected a module with sharded_state_dict(), got {type(chunk).__name__}.",
            hint="Pass the model chunks that you passed to get_megatron_optimizer().",
        )
    check_options(getattr(chunk, "config", None))
    return chunk


@contextmanager
def _virtual_rank(index: int) -> Iterator[None]:
    """Select a model chunk in Megatron's global state, from which `sharded_state_dict()` of 0.12 numbers the layers."""
    previous = parallel_state.get_virtual_pipeline_model_parallel_rank()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "set_virtual_pipeline_model_parallel_rank", DeprecationWarning)
        parallel_state.set_virtual_pipeline_model_parallel_rank(index)
        try:
            yield
        finally:
            parallel_state.set_virtual_pipeline_model_parallel_rank(previous)


@dataclass(frozen=True)
class _Layout(JobLayout):
    """Answers the adapter's questions about names and shards from `sharded_state_dict()`."""

    global_names: dict[str, str] = field(default_factory=dict)
    """Global names of tensors and of modules with extra state, by local name."""
    specs: dict[str, ShardSpec] = field(default_factory=dict)
    """Shards of the model's tensors, by global name."""
    main_names: dict[int, str] = field(default_factory=dict)
    """Global names of the model parameters, by the `id()` of their main parameters."""
    unsaved_entries: list[str] = field(default_factory=list)
    """Keys that Megatron's own checkpoints have, and whose values snapshots lack."""

    def name(self, prefix: str, path: str, tensor: torch.Tensor, origin: TensorOrigin) -> str:
        return self.global_names.get(prefix + path, prefix + path)

    def shard_spec(self, name: str, tensor: torch.Tensor, origin: TensorOrigin) -> ShardSpec:
        return self.specs.get(name) or super().shard_spec(name, tensor, origin)

    def unattached_shard_spec(self, name: str, tensor: torch.Tensor) -> ShardSpec:
        if id(tensor) not in self.main_names:
            raise UsageError(
                "the optimizer updates a parameter that is in none of the model chunks.",
                hint="Pass all model chunks that you passed to get_megatron_optimizer().",
            )
        return self.specs[self.main_names[id(tensor)]]

    def add_chunk(self, prefix: str, chunk: Any, parts: OptimizerParts, rank_local: Sequence[str]) -> None:
        """Record the names and shards of a model chunk or further module, whose local names begin with `prefix`."""
        for module in chunk.modules():
            # In 0.12, an MoE router's bias would get its final dtype only in the first forward pass, after the restore.
            if hasattr(module, "_maintain_float32_expert_bias"):
                module._maintain_float32_expert_bias()
        entries = chunk.sharded_state_dict()
        self.unsaved_entries.extend(_unsaved_entries(chunk, entries))
        root = prefix if prefix.startswith(EXTRA_PREFIX) else "model."
        main_params = {id(param): main for param, main in parts.main_params}
        for path, tensor in (*chunk.named_parameters(), *chunk.named_buffers()):
            try:
                name, spec = describe_tensor(entries.get(path), tensor)
                name = root + name.removeprefix("model.")
                if name in self.specs:
                    raise NotReshardableError(f"this rank holds a second replica of {name}")
            except NotReshardableError as error:
                name, spec = prefix + path, _rank_local(tensor, str(error))
            matched = {pattern for pattern in rank_local if fnmatchcase(name, pattern)}
            self.used.update(matched)
            shard = parts.shards.get(id(tensor))
            if not (spec.is_sharded or isinstance(tensor, nn.Parameter)):
                spec = spec.as_rank_local()  # Megatron declares all buffers replicated, but does not keep them equal.
            if shard and spec.registered:
                spec = flat_shard_spec(spec if spec.shape else unsharded([1], registered=True), shard.start, shard.stop)
            elif shard:
                spec = _rank_local(shard.tensor, spec.problem)
            if matched:  # it keeps its chunks, to load a checkpoint from before the pattern was added
                reason = "it matches attach(rank_local=)" if spec.is_sharded or shard else ""
                spec = spec.as_rank_local(problem=reason, remark=reason)
            self.global_names[prefix + path], self.specs[name] = name, spec
            if id(tensor) in main_params:
                self.main_names[id(main_params[id(tensor)])] = name
        for path, module in chunk.named_modules():
            entry = entries.get(f"{path}._extra_state")
            if isinstance(entry, ShardedObject):
                indices = () if tuple(entry.global_shape) == (1,) else entry.global_offset
                name = root + global_name(entry.key.removesuffix("._extra_state"), indices).removeprefix("model.")
                # The state of a grouped linear layer covers all local experts, but its entry names only the first.
                experts = f".group{module.num_gemms}" if hasattr(module, "num_gemms") else ""
                if name + experts not in self.global_names.values():
                    self.global_names[prefix + path] = name + experts


def _unsaved_entries(chunk: Any, sharded: Mapping[str, Any]) -> list[str]:
    """Return the keys that Megatron's distributed or legacy format adds to `state_dict()`, which is saved."""
    plain = chunk.state_dict()
    legacy: Any = getattr(chunk, "state_dict_for_save_checkpoint", dict)()
    storages = {value.untyped_storage().data_ptr() for value in plain.values() if isinstance(value, torch.Tensor)}
    unsaved = set()
    for path, entry in (*walk_values(sharded), *walk_values(legacy)):
        value = entry.data if isinstance(entry, ShardedBase) else entry
        if value is None or isinstance(entry, Mapping | list | tuple | LocalNonpersistentObject):
            continue
        # Entries of state_dict() may be renamed, split into views, or hold nested values.
        renamed = isinstance(value, torch.Tensor) and value.untyped_storage().data_ptr() in storages
        parts = path.split(".")[1:]
        if not renamed and not any(".".join(parts[:end]) in plain for end in range(len(parts), 0, -1)):
            unsaved.add(path[1:])
    return sorted(unsaved)


def _rank_local(tensor: torch.Tensor, reason: str) -> ShardSpec:
    return unsharded(tensor.shape, registered=False).as_rank_local(problem=reason, remark=reason)


class _Models(ModelTree):
    """The model chunks, with each parameter of a distributed optimizer replaced by this rank's shard."""

    def __init__(
        self,
        chunks: Mapping[int, nn.Module],
        extra: Mapping[str, nn.Module],
        layout: _Layout,
        shards: Mapping[int, FlatShard | None],
    ) -> None:
        self._stages, self._shards, self._global_names = tuple(chunks), shards, layout.global_names
        super().__init__({f"stage{stage}": chunk for stage, chunk in chunks.items()}, layout=layout, extra=extra)

    def walk(self) -> None:
        super().walk()
        self._extra = [(self._global_names.get(name, name), module) for name, module in self._extra]

    def parameters(self) -> list[NamedTensor]:
        parameters = []
        for named in super().parameters():
            if id(named.tensor) not in self._shards:
                parameters.append(named)
            elif shard := self._shards[id(named.tensor)]:
                parameters.append(replace(named, tensor=shard.tensor))
        return parameters

    @property
    def stages(self) -> tuple[int, ...]:
        return self._stages

    @property
    def prefixed_stages(self) -> tuple[int, ...]:
        return ()

    @property
    def data_parallel(self) -> int:
        return int(parallel_state.get_data_parallel_world_size())

    def coordinates(self) -> dict[str, int]:
        return {
            "tp": parallel_state.get_tensor_model_parallel_rank(),
            "cp": parallel_state.get_context_parallel_rank(),
            "dp": parallel_state.get_data_parallel_rank(),
            "pp": parallel_state.get_pipeline_model_parallel_rank(),
        }


class MegatronState(TrainingState):
    """The model chunks, main parameters and torch optimizers of one rank."""

    def __init__(
        self,
        chunks: Mapping[int, nn.Module],
        parts: OptimizerParts,
        *,
        rank: int,
        world: int,
        rank_local: Sequence[str],
        extra: Mapping[str, nn.Module],
    ) -> None:
        """Scan the chunks, given by stage, and further modules. Raise UsageError if they do not match the rest."""
        patterns = [rank_local] if isinstance(rank_local, str) else rank_local
        self._layout = layout = _Layout(rank, world)
        for index, (stage, chunk) in enumerate(chunks.items()):
            with _virtual_rank(index):
                layout.add_chunk(f"model.stage{stage}.", chunk, parts, patterns)
        for name, module in extra.items():
            if hasattr(module, "sharded_state_dict"):
                layout.add_chunk(f"{EXTRA_PREFIX}{name}.", module, parts, patterns)
        self.unsaved_entries = layout.unsaved_entries
        unused = [pattern for pattern in patterns if pattern not in layout.used]
        if unused and parallel_state.get_pipeline_model_parallel_world_size() == 1:  # else it may match another stage
            raise UsageError(
                f"rank_local={unused[0]!r} matches no tensor.",
                hint=f"The tensors are: {', '.join(list(layout.specs)[:20])}.",
            )
        super().__init__(_Models(chunks, extra, layout, parts.shards), parts.optimizers)

    def _index_param_names(self) -> None:
        super()._index_param_names()
        self._names.update(self._layout.main_names)

    def _register_plain(
        self, known: dict[str, TensorItem], name: str, live: torch.Tensor, spec: ShardSpec, kind: str
    ) -> Sequence[TensorItem]:
        if id(live) in self._layout.main_names:
            name = _MAIN_PREFIX + self._layout.main_names[id(live)].removeprefix("model.")
        if spec.registered and len(spec.chunks) == 1 and live.dim() != len(spec.shape):
            # A flat shard that covers one block is registered in that block's shape.
            chunk = spec.chunks[0]
            live = live.detach().view(chunk.shape)
            spec = replace(spec, chunks=(Chunk(chunk.box, full_box(chunk.shape)),))
        return super()._register_plain(known, name, live, spec, kind)

    def aux_state(self, reads: DeviceReads | None = None) -> dict[str, Any]:
        """Return the auxiliary state without the group option that depends on the layout."""
        state = super().aux_state(reads)
        for optimizer in state["optimizers"]:
            for group in optimizer["groups"]:
                group.pop("is_expert_parallel", None)
        return state


class FlattenedShard:
    """A view of a saved shard in which the blocks of each flat tensor are 1-D, so that they load by concatenation."""

    def __init__(self, shard: Any, state: TrainingState) -> None:
        self._shard = shard
        live = state.by_name()
        params = {tree.prefix: dict(tree.params) for tree in state.optimizers}

        def is_flat(name: str) -> bool:
            for prefix, named in params.items():
                if owner := owner_of(name, prefix, named):
                    return named[owner].dim() == 1
            return name in live and live[name].local.dim() == 1

        self.entries: dict[str, TensorEntry] = {
            stored: replace(entry, shape=(prod(entry.shape),))
            if entry.ranges is not None and len(entry.shape) > 1 and is_flat(entry.name)
            else entry
            for stored, entry in shard.entries.items()
        }

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shard, name)
