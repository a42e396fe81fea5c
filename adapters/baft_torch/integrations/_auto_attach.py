"""The part of auto-attach that the PyTorch integrations share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from baft_client.adapter.auto_attach.training import Training
from baft_torch._dist.group import broadcast_bytes, collective_device

__all__ = ["claim_job", "describe_model", "describe_optimizers", "script_seed"]

_WEIGHT_SAMPLES = 8
_MAX_SEED = 2**32
"""PyTorch draws a larger seed in each process if the script sets none."""


def claim_job(training: Training, describe: Callable[[], Mapping[str, Any]], device: torch.device) -> None:
    """Choose the training's job. Every rank of the default process group must call this."""
    is_distributed = dist.is_available() and dist.is_initialized()
    rank, world = (dist.get_rank(), dist.get_world_size()) if is_distributed else (0, 1)
    broadcast = partial(broadcast_bytes, dist, None, device)
    training.claim(describe, rank=rank, world=world, broadcast=broadcast, any_rank=partial(_any_rank, device))


def _any_rank(device: torch.device, flags: list[bool]) -> list[bool]:
    counts = torch.tensor(flags, dtype=torch.int32, device=collective_device(None, device))
    dist.all_reduce(counts)
    return [bool(count) for count in counts.tolist()]


def describe_model(model: torch.nn.Module) -> dict[str, Any]:
    """Return the `model` and `weights` parts of a signature."""
    parameters = {name: each for name, each in model.named_parameters() if not torch.nn.parameter.is_lazy(each)}
    trainable = [each for each in parameters.values() if each.requires_grad]
    return {
        "model": [
            [(type(module).__qualname__, module.extra_repr()) for module in model.modules()],
            [(name, tuple(each.shape), each.requires_grad) for name, each in parameters.items()],
        ],
        "weights": trainable[:: -max(1, len(trainable) // _WEIGHT_SAMPLES)],
    }


def describe_optimizers(optimizers: list[Any]) -> list[Any]:
    """Return the types and the constructor arguments of `optimizers`."""
    return [(type(each).__qualname__, getattr(each, "defaults", None)) for each in optimizers]


def script_seed() -> int | None:
    """Return the seed that the script has set, if any."""
    seed = torch.initial_seed()
    return seed if seed < _MAX_SEED else None
