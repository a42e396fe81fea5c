"""Who this process is in the job: rank, world and incarnation from MindSpore's own communication."""

from __future__ import annotations

from typing import Any

import numpy as np

from baft_client.process.group import GroupIdentity, agree

__all__ = ["identify"]


def identify(rank: int | None = None, world: int | None = None) -> GroupIdentity:
    """Ask the world group, and agree on 128 random bits drawn by its rank 0 (one small broadcast).

    Every rank must call it. Without initialised communication only the arguments are passed on. Errors as `agree`.
    """
    from mindspore.communication import GlobalComm, get_group_size, get_rank

    if not GlobalComm.INITED:
        return GroupIdentity(rank, world, None)
    return agree(int(get_rank()), int(get_group_size()), _share, rank=rank, world=world)


def _share(own: bytes) -> bytes:
    from mindspore import Tensor, ops

    # In int32, which every backend can send.
    drawn: Any = ops.Broadcast(0)((Tensor(np.frombuffer(own, np.int32)),))
    return bytes(drawn[0].asnumpy().astype(np.int32).tobytes())
