"""Copying of a state dict's tensors into a slot."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.tensor import DTensor

from baft_client.explicit import ExplicitSession
from baft_torch._device.devices import ASYNCHRONOUS_TYPES, create_copier
from baft_torch.integrations.dcp._format import LocalShard, describe_shards

__all__ = ["SlotContents", "resolve_lazy_views", "stage_in_slot"]

_PLAIN_TENSORS = (torch.Tensor, torch.nn.Parameter)
_IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes})
_AUX_BYTES_PER_ITEM = 1024
"""Estimate of an item's metadata and bytes, which are not serialized yet. Too low a total costs one reallocation."""


class SlotContents:
    """A reserved slot that holds a copy of some shards."""

    def __init__(
        self, session: ExplicitSession, step: int, shards: Sequence[LocalShard], aux_bytes: int, timeout: float
    ) -> None:
        """Reserve a slot and copy the shards into it. Raises as `ExplicitSession.reserve`."""
        if session.device is None and (devices := {each.tensor.device for each in shards if not each.tensor.is_cpu}):
            session.device = create_copier(pin_for=[each for each in devices if each.type in ASYNCHRONOUS_TYPES])
        self.entries = [shard.entry for shard in shards]
        views = session.reserve(step, self.entries, aux_bytes, timeout=timeout)
        self.tensors = [_as_tensor(view, shard.tensor) for view, shard in zip(views, shards, strict=True)]
        """The copy of each shard, as a view of the slot."""
        raw = []
        for shard, view, copied in zip(shards, views, self.tensors, strict=True):
            if _is_raw(shard.tensor):
                raw.append((shard.tensor.data_ptr(), view))
            else:
                copied.copy_(shard.tensor.detach())
        session.copy(raw)

    def holds(self, shards: Sequence[LocalShard]) -> bool:
        """Return whether `shards` are exactly the copies in this slot."""
        return self.entries == [shard.entry for shard in shards] and all(
            not copied.numel() or (_is_raw(shard.tensor) and shard.tensor.data_ptr() == copied.data_ptr())
            for shard, copied in zip(shards, self.tensors, strict=True)
        )


def _is_raw(tensor: torch.Tensor) -> bool:
    """Return whether the tensor's value is the row-major host memory at its data pointer."""
    plain = type(tensor) in _PLAIN_TENSORS and not (tensor.is_conj() or tensor.is_neg())
    return plain and tensor.is_cpu and tensor.is_contiguous()


def _as_tensor(view: npt.NDArray[np.uint8], like: torch.Tensor) -> torch.Tensor:
    if not view.size:
        return torch.empty(like.shape, dtype=like.dtype, device="cpu")
    return torch.frombuffer(view, dtype=like.dtype).view(like.shape)


def stage_in_slot(
    session: ExplicitSession, step: int, state_dict: dict[str, Any], timeout: float
) -> tuple[dict[str, Any], SlotContents] | None:
    """Copy the tensors to where DCP's default planner would have them written, and deep-copy everything else.

    Returns:
        A state dict whose tensors are views of the slot, and the slot. None if it has tensors of other types than plain
        ones and DTensors, which cannot be rebuilt around a view.
    """
    planner = DefaultSavePlanner(flatten_sharded_tensors=False)
    planner.set_up_planner(state_dict)
    tensors = {name: value for name, value in planner.state_dict.items() if isinstance(value, torch.Tensor)}
    local = {name: value._local_tensor if type(value) is DTensor else value for name, value in tensors.items()}
    if any(type(tensor) not in _PLAIN_TENSORS for tensor in local.values()):
        return None
    aux_bytes = _AUX_BYTES_PER_ITEM * len(planner.state_dict)
    planner.state_dict = tensors
    shards = describe_shards(
        [(item, local[item.index.fqn]) for item in planner.create_local_plan().items], session.world
    )
    contents = SlotContents(session, step, shards, aux_bytes, timeout)
    staged: dict[int, torch.Tensor] = {}
    for shard, copied in zip(shards, contents.tensors, strict=True):
        for item in shard.items:
            original = tensors[item.index.fqn]
            staged[id(original)] = _like(original, copied)
    for name, original in tensors.items():
        if id(original) not in staged:  # this rank holds none of its elements
            staged[id(original)] = _like(original, local[name].detach().cpu())
    return _copy_tree(state_dict, staged), contents


def resolve_lazy_views(value: Any) -> Any:
    """Materialize conjugate and negative views in a state dict. `DefaultStager` copies them with the wrong sign."""
    if isinstance(value, Mapping):
        return {key: resolve_lazy_views(item) for key, item in value.items()}
    if type(value) is list:
        return [resolve_lazy_views(item) for item in value]
    return value.resolve_conj().resolve_neg() if type(value) in _PLAIN_TENSORS else value


def _like(original: torch.Tensor, local: torch.Tensor) -> torch.Tensor:
    """Return `local` with the sharding of `original`. `DTensor.from_local` would move it to the mesh's device."""
    if not isinstance(original, DTensor):
        return local
    return DTensor(local, original._spec, requires_grad=False)  # type: ignore[no-untyped-call]


def _copy_tree(value: Any, memo: dict[int, Any]) -> Any:
    """Deep-copy `value`, taking the copies of tensors from `memo`. Mappings become dicts, since DCP flattens them."""
    if type(value) in _IMMUTABLE:
        return value
    if isinstance(value, Mapping):
        return {key: _copy_tree(item, memo) for key, item in value.items()}
    return copy.deepcopy(value, memo)
