"""Who this process is in the job, by the process group of its framework."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from typing import NamedTuple

from baft_client.process.launcher import INCARNATION_VARIABLE
from baftd.checkpoint.model.ids import check_incarnation
from baftd.errors import RankError, UsageError

__all__ = ["GroupIdentity", "agree"]


class GroupIdentity(NamedTuple):
    """Rank and world (None: to be read from the launcher's variables) and incarnation (None: to be drawn or read)."""

    rank: int | None
    world: int | None
    incarnation: str | None


def agree(
    mine: int, size: int, share: Callable[[bytes], bytes], *, rank: int | None, world: int | None
) -> GroupIdentity:
    """Rank `mine` of a group of `size`, and 128 random bits that its rank 0 has drawn for all.

    Args:
        mine: what the group says.
        size: what the group says.
        share: gives every rank the 16 bytes that rank 0 has (a broadcast, which every rank must join).
        rank: what attach() was told; None: nothing.
        world: the same.

    Raises:
        RankError: attach() was told something else than the group says.
        UsageError: the ranks were given different incarnations.
    """
    for what, given, said in (("rank", rank, mine), ("world", world, size)):
        if given is not None and given != said:
            raise RankError(f"attach({what}={given}) disagrees with the process group, which says {what} {said}.")
    override = os.environ.get(INCARNATION_VARIABLE)
    own = check_incarnation(override) if override else secrets.token_hex(16)
    agreed = share(bytes.fromhex(own)).hex()
    if override and override != agreed:
        raise UsageError(
            f"{INCARNATION_VARIABLE} differs between ranks: {override} on rank {mine}, {agreed} on rank 0.",
            hint="Set it to one value on all ranks of a start, or leave it out: the process group agrees on one.",
        )
    return GroupIdentity(mine, size, agreed)
