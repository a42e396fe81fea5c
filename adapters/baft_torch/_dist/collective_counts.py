"""Count the collectives that this rank has entered, from which `baftd run` finds the rank that stalled."""

from __future__ import annotations

from typing import Any

import torch

__all__ = ["collective_counts"]


def collective_counts() -> dict[str, int]:
    """Return the sequence number of each process group whose backend has one. Any thread may call this."""
    counts: dict[str, int] = {}
    dist = torch.distributed
    groups: tuple[Any, ...] = tuple(dist.distributed_c10d._world.pg_map) if dist.is_available() else ()
    for group in groups:
        try:
            counts[group.group_name] = group._get_sequence_number_for_group()
        except (AttributeError, RuntimeError):  # the backend does not count
            continue
    return counts
