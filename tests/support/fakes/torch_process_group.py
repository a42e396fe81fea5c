"""Simulate each rank of a job in turn in one process, using process groups whose collectives do nothing."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import prod
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.testing._internal.distributed.fake_pg import FakeStore

from baft_torch._layout.layout import JobLayout
from baft_torch._state.models import ModelTree
from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.mesh import ParallelDescription
from tests.support.torch_versions import clear_sharding_cache


def become(rank: int, world: int) -> None:
    """Switch to the given rank. Create new meshes afterwards, since a mesh caches its rank."""
    leave()
    torch.distributed.init_process_group("fake", rank=rank, world_size=world, store=FakeStore())
    clear_sharding_cache()


def leave() -> None:
    """Destroy the process group, if there is one."""
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


@contextmanager
def fake_ranks() -> Iterator[Callable[[int, int], None]]:
    """Yield `become`, and destroy the process group on exit."""
    try:
        yield become
    finally:
        leave()


def holder(**tensors: torch.Tensor) -> nn.Module:
    """Return a module with these tensors: parameters as parameters, and all others as buffers."""
    module = nn.Module()
    for name, tensor in tensors.items():
        if isinstance(tensor, nn.Parameter):
            module.register_parameter(name, tensor)
        else:
            module.register_buffer(name, tensor)
    return module


def state_of(
    models: Any,
    optimizers: Sequence[Any] = (),
    *,
    rank: int = 0,
    world: int = 1,
    schedule: Any = None,
    parallel: str = "",
    names: Callable[[str], str] | None = None,
    layout: Any = None,
) -> TrainingState:
    """Build a training state as attach() does, with all buffers stable."""
    degrees = ParallelDescription.parse(parallel, world) if parallel else None
    job_layout = JobLayout(rank, world, degrees, names, layout)
    tree = ModelTree(models, schedule, world=world, layout=job_layout)
    return TrainingState(tree, list(optimizers), ["*"] if list(tree.buffers()) else [])


def entries_of(state: TrainingState) -> list[TensorEntry]:
    """Return the currently registered entries."""
    return [source.entry for source in state.refresh()]


def saved_of(state: TrainingState) -> list[tuple[TensorEntry, bytes]]:
    """Return the currently registered entries with their bytes."""
    return [
        (each.entry, ctypes.string_at(each.address, each.entry.nbytes) if each.entry.nbytes else b"")
        for each in state.refresh()
    ]


def fill(whole: np.ndarray[Any, Any], entry: TensorEntry, data: bytes) -> None:
    """Write a saved range into the global tensor, and check that replicas are equal. NaN marks unfilled elements."""
    assert entry.ranges is not None
    part = np.frombuffer(data, whole.dtype)
    if entry.strides is not None:
        part = np.lib.stride_tricks.as_strided(part, entry.shape, [each * 4 for each in entry.strides])
    if len(entry.ranges) == len(whole.shape):
        target, part = whole[(*(slice(*each) for each in entry.ranges), ...)], part.reshape(entry.shape)
    else:
        target = whole.reshape(-1)[slice(*entry.ranges[0])]
    assert target.shape == part.shape
    assert bool((np.isnan(target) | (target == part)).all()), f"{entry.name} {entry.ranges}: replicas differ"
    target[...] = part


def numbered(*shape: int) -> torch.Tensor:
    """Return a tensor whose elements are all different."""
    return torch.arange(float(prod(shape))).reshape(shape)
