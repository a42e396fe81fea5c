"""Map the tensors of DeepSpeed's optimizer wrappers to checkpoint entries.

This module contains everything that depends on the internals of those wrappers. A wrapper replaces the parameters of
the inner optimizer with *master* tensors, which ZeRO flattens and partitions across ranks.

- ZeRO 0 to 2: the module's weights are saved as replicated. Masters are saved only if they have a higher precision.
- ZeRO 3: each weight is saved as this rank's range of it, read from the masters. The low-precision copy is not saved.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.distributed as dist
import xxhash

from baft_torch._layout.layout import Declared, JobLayout, LayoutSource, ShardSpec, TensorOrigin
from baft_torch._state.models import ModelTree, NamedTensor
from baft_torch.integrations.deepspeed._engine import require
from baftd.errors import UsageError

__all__ = ["Partitions", "partitions_of", "release_gathered"]


@dataclass(frozen=True)
class _EngineLayout(JobLayout):
    """Combines the engine's sharding with `attach(layout=)`, which cannot change ZeRO's partitions."""

    known: Mapping[int, Declared] = field(default_factory=dict)
    """The sharding of the weights and masters, by `id()`."""
    own_weights: set[str] = field(default_factory=set)

    def declared(self, name: str, tensor: torch.Tensor) -> Declared:
        given, known = super().declared(name, tensor), self.known.get(id(tensor))
        if known != "replicated":
            return known or given
        if given == "own" and name.startswith("model."):
            self.own_weights.add(name)
        return given or ("own" if self.own_weights and name.startswith("optim.") else known)  # masters follow weights

    def shard_spec(self, name: str, tensor: torch.Tensor, origin: TensorOrigin) -> ShardSpec:
        is_replicated = origin.replicated or self.known.get(id(tensor)) == "replicated"
        return super().shard_spec(name, tensor, replace(origin, replicated=is_replicated))


class Partitions:
    """The tensors of an engine without ZeRO, in which every rank holds everything."""

    user_layout: LayoutSource | None = None
    """The value of `attach(layout=)`."""

    def __init__(self, engine: Any, groups: Sequence[Sequence[torch.Tensor]] = ()) -> None:
        """Inspect the engine. `groups` has the module parameters that have masters, in the masters' order."""
        self._engine = engine
        self._wrapper = engine.optimizer
        self.optimizer = self._wrapper if self._wrapper is engine.basic_optimizer else self._wrapper.optimizer
        """The torch optimizer that owns the state."""
        self.redundant: list[torch.Tensor] = []
        """Masters whose values are saved under the names of the module's parameters."""
        self._layouts: dict[int, Declared] = {id(param): "replicated" for param in _parameters(self.optimizer)}
        self._layouts.update({id(param): "replicated" for param in engine.module.parameters()})
        names = {id(param): name for name, param in engine.module.named_parameters()}
        if any(id(param) not in names for group in groups for param in group):
            raise UsageError(
                "the DeepSpeed optimizer trains parameters that are not part of engine.module.",
                hint="Register them in the model that is passed to deepspeed.initialize().",
            )
        self._order = [[names[id(param)] for param in group] for group in groups]

    def signature(self) -> dict[str, Any]:
        """Return the settings that determine which element of the masters belongs to which weight."""
        engine = self._engine
        offsets = getattr(self._wrapper, "round_robin_bit16_offsets", None)
        return {
            "ZeRO stage": int(engine.zero_optimization_stage()),
            "precision": "fp16" if engine.fp16_enabled() else "bf16" if engine.bfloat16_enabled() else "fp32",
            "optimizer class": type(self._wrapper).__name__,
            "digest of the parameter order and grouping": xxhash.xxh3_64_hexdigest(
                repr((self._order, offsets)).encode()
            ),
        }

    def model_tree(self, rank: int, world: int, extra: Mapping[str, torch.nn.Module]) -> ModelTree:
        """Return the tensors of the engine's module and of the `extra` modules."""
        return ModelTree(self._engine.module, layout=self._job_layout(rank, world), extra=extra)

    @contextmanager
    def exposed(self) -> Iterator[None]:
        """Ensure that the optimizer's parameter groups list the masters inside the block."""
        yield

    def finish_load(self) -> None:
        """Rebuild the copies that the checkpoint omits. Call it on all ranks, because it may communicate."""

    def _job_layout(self, rank: int, world: int) -> JobLayout:
        return _EngineLayout(rank, world, source=self.user_layout, known=self._layouts)

    def _declare_partitioned(self, masters: Sequence[torch.Tensor]) -> None:
        """Describe each master as this rank's part of the concatenation of all ranks' masters."""
        group = self._wrapper.dp_process_group
        rank, world = dist.get_rank(group), dist.get_world_size(group)
        for master in masters:
            size = master.numel()
            self._layouts[id(master)] = ((world * size,), [(rank * size, (rank + 1) * size)])


class _FlatPartitions(Partitions):
    """ZeRO 1 and 2: every rank holds all weights, and one slice of each group's masters."""

    def __init__(self, engine: Any, groups: str, partitions: str) -> None:
        """Inspect the engine. `groups` and `partitions` are the wrapper's attributes for the weights."""
        wrapper = engine.optimizer
        require(wrapper, groups, partitions, "dp_process_group")
        super().__init__(engine, getattr(wrapper, groups))
        masters, rank = _parameters(self.optimizer), dist.get_rank(wrapper.dp_process_group)
        self._declare_partitioned(masters)
        pairs = zip(masters, getattr(wrapper, partitions), strict=True)
        self._copies = [(master, weights[rank]) for master, weights in pairs if master.dtype == weights[rank].dtype]
        self.redundant = [master for master, _ in self._copies]

    def finish_load(self) -> None:
        for master, weights in self._copies:
            master.data.copy_(weights.data)


class _Zero3Partitions(Partitions):
    """ZeRO 3: every rank holds one slice of each parameter. A master concatenates the slices of one sub-group."""

    def __init__(self, engine: Any) -> None:
        wrapper = engine.optimizer
        require(
            wrapper, "fp16_groups", "fp16_partitioned_groups_flat", "fp32_partitioned_groups_flat", "dp_process_group",
            "sub_group_to_group_id", "checkpoint_event_prologue", "checkpoint_event_epilogue",
        )  # fmt: skip
        super().__init__(engine, wrapper.fp16_groups)
        self.redundant = list(wrapper.fp32_partitioned_groups_flat)
        self._declare_partitioned(self.redundant)
        self._exposed = False
        self._slices: dict[int, torch.Tensor] = {}
        for master, params in zip(self.redundant, wrapper.fp16_groups, strict=True):
            parts = torch.split(master.detach(), [param.partition_numel() for param in params])
            for param, part in zip(params, parts, strict=True):
                self._add_slice(param, part)

    def model_tree(self, rank: int, world: int, extra: Mapping[str, torch.nn.Module]) -> ModelTree:
        return _Zero3ModelTree(self, self._engine.module, self._job_layout(rank, world), extra)

    def local_slice(self, param: torch.Tensor) -> torch.Tensor:
        """Return a view of this rank's elements of a module parameter."""
        if id(param) not in self._slices and hasattr(param, "ds_tensor"):  # frozen, so it has no master
            self._add_slice(param, param.ds_tensor.detach())
        return self._slices.get(id(param), param)

    def _add_slice(self, param: Any, padded: torch.Tensor) -> None:
        start = min(dist.get_rank(param.ds_process_group) * padded.numel(), param.ds_numel)
        stop = min(start + padded.numel(), param.ds_numel)
        view = self._slices[id(param)] = padded[: stop - start]
        self._layouts[id(view)] = (tuple(param.ds_shape), [(start, stop)])

    @contextmanager
    def exposed(self) -> Iterator[None]:
        # ZeRO-3 keeps the groups empty, and inserts one master at a time during an update.
        if self._exposed:
            yield
            return
        self._exposed = True
        try:
            for index, master in enumerate(self.redundant):
                self.optimizer.param_groups[self._wrapper.sub_group_to_group_id[index]]["params"].append(master)
            yield
        finally:
            self._exposed = False
            for group in self.optimizer.param_groups:
                group["params"] = []

    def finish_load(self) -> None:
        # Persistent parameters stay gathered between steps, so they must be released and gathered again.
        self._wrapper.checkpoint_event_prologue()
        for master, weights in zip(self.redundant, self._wrapper.fp16_partitioned_groups_flat, strict=True):
            if master is not weights:
                weights.data.copy_(master.data)
        self._wrapper.checkpoint_event_epilogue()


class _Zero3ModelTree(ModelTree):
    """A module whose parameters are placeholders for slices that ZeRO-3 stores elsewhere."""

    def __init__(
        self,
        partitions: _Zero3Partitions,
        module: torch.nn.Module,
        layout: JobLayout,
        extra: Mapping[str, torch.nn.Module],
    ) -> None:
        self._partitions = partitions
        super().__init__(module, layout=layout, extra=extra)

    def parameters(self) -> list[NamedTensor]:
        return [replace(each, tensor=self._partitions.local_slice(each.tensor)) for each in super().parameters()]


def partitions_of(engine: Any) -> Partitions:
    """Return the `Partitions` for the engine's optimizer wrapper. Raise UsageError if the wrapper is unknown."""
    wrapper = engine.optimizer
    if wrapper is engine.basic_optimizer:
        return Partitions(engine)
    # Match exact classes: subclasses (ZenFlow, SuperOffload, Reflow) update in the background or have more state.
    kind = type(wrapper).__name__
    if kind in ("FP16_Optimizer", "FP16_UnfusedOptimizer"):
        require(wrapper, "fp16_groups", "loss_scale_config")
        return Partitions(engine, wrapper.fp16_groups)
    if kind == "BF16_Optimizer":
        return _FlatPartitions(engine, "bf16_groups", "bf16_partitioned_groups")
    if kind == "DeepSpeedZeroOptimizer":
        require(wrapper, "loss_scaler", "dynamic_loss_scale", "round_robin_bit16_offsets")
        return _FlatPartitions(engine, "round_robin_bit16_groups", "parallel_partitioned_bit16_groups")
    if kind == "DeepSpeedZeroOptimizer_Stage3":
        require(wrapper, "loss_scaler", "dynamic_loss_scale")
        return _Zero3Partitions(engine)
    raise UsageError(
        f"DeepSpeed's {kind} is not supported: the location of its state and the timing of its updates are unknown.",
        hint="Use ZeRO without ZenFlow, SuperOffload or Reflow, or use engine.save_checkpoint() for this job.",
    )


def release_gathered(modules: Iterable[torch.nn.Module]) -> None:
    """Free the gathered copies of ZeRO-3 parameters, so that the next forward pass gathers the loaded slices."""
    for module in modules:
        for param in module.parameters():
            if hasattr(param, "ds_tensor"):
                param.partition()  # type: ignore[attr-defined]


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    return [param for group in optimizer.param_groups for param in group["params"]]
