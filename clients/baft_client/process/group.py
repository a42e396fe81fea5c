"""Rank, world size and attempt ID, taken from the framework's process group."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from typing import NamedTuple

from baft_client.process.launcher import INCARNATION_VARIABLE
from baftd.checkpoint.model.ids import check_incarnation
from baftd.errors import RankError, UsageError

__all__ = ["GroupIdentity", "agree_on_identity"]


class GroupIdentity(NamedTuple):
    """Rank, world size and attempt ID (`incarnation`). A value of None is resolved later from the environment."""

    rank: int | None
    world: int | None
    incarnation: str | None


def agree_on_identity(
    group_rank: int, size: int, broadcast: Callable[[bytes], bytes], *, rank: int | None, world: int | None
) -> GroupIdentity:
    """Check the arguments of `attach()` against the process group and agree on a random 128-bit attempt ID.

    Args:
        group_rank: This process's rank in the group.
        size: Size of the group.
        broadcast: Returns rank 0's 16 bytes on every rank. All ranks must take part.
        rank: The rank passed to `attach()`, if any.
        world: The world size passed to `attach()`, if any.

    Raises:
        RankError: `rank` or `world` disagrees with the process group.
        UsageError: The ranks were given different attempt IDs.
    """
    for name, given, actual in (("rank", rank, group_rank), ("world", world, size)):
        if given is not None and given != actual:
            raise RankError(f"attach({name}={given}) disagrees with the process group, which says {name} {actual}.")
    override = os.environ.get(INCARNATION_VARIABLE)
    own = check_incarnation(override) if override else secrets.token_hex(16)
    agreed = broadcast(bytes.fromhex(own)).hex()
    if override and override != agreed:
        raise UsageError(
            f"{INCARNATION_VARIABLE} differs between ranks: {override} on rank {group_rank}, {agreed} on rank 0.",
            hint="Set it to the same value on all ranks of a run, or unset it so that the process group generates one.",
        )
    return GroupIdentity(group_rank, size, agreed)
