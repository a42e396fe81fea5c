"""Who this process is in the job: rank, world and incarnation from the framework's own process group."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import torch

from baft_client.process.group import GroupIdentity, agree
from baftd.errors import RankError, UsageError

__all__ = ["identify"]


def identify(group: Any = None, rank: int | None = None, world: int | None = None) -> GroupIdentity:
    """Ask the process group, and agree on 128 random bits drawn by its rank 0 (one small broadcast).

    Every rank of the group must call it. Without an initialised group only the arguments are passed on. Raises
    RankError where arguments or the launcher's variables say something else than the group.
    """
    dist = torch.distributed
    if not dist.is_available() or not dist.is_initialized():
        if group is not None:
            raise UsageError("attach(group=) was given a process group, but torch.distributed is not initialised.")
        return GroupIdentity(rank, world, None)
    mine, size = dist.get_rank(group), dist.get_world_size(group)
    if mine < 0:
        raise RankError("this process is not a member of the process group given to attach().")
    if group is None:
        for variable, said in (("RANK", mine), ("WORLD_SIZE", size)):
            value = os.environ.get(variable)
            if value is not None and value.strip() != str(said):
                raise RankError(
                    f"the launcher says {variable}={value}, the process group says {said}.",
                    hint="Give attach(group=) the group whose ranks are the job's ranks.",
                )
    return agree(mine, size, partial(_share, dist, group), rank=rank, world=world)


def _share(dist: Any, group: Any, own: bytes) -> bytes:
    device = torch.device("cpu")
    if dist.get_backend(group) == "nccl":
        device = torch.device("cuda", torch.cuda.current_device())
    drawn = torch.tensor(list(own), dtype=torch.uint8, device=device)
    dist.broadcast(drawn, src=0 if group is None else dist.get_global_rank(group, 0), group=group)
    return bytes(drawn.cpu().tolist())
