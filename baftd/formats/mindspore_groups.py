"""Parse MindSpore group-info files, which list communication groups and replica ranks, without MindSpore.

A rank writes one if `GROUP_INFO_FILE` or `group_ckpt_save_file` is set. The format is the protobuf message
`mindspore.straspb.ParallelGroupMap` (node_strategy.proto of MindSpore 2.10).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from baftd.errors import FormatError
from baftd.formats.protobuf import Field, read_message

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["GroupFile", "parse_groups"]

MAX_FILE = 64 << 20
MAX_NAME = 1024
MAX_RANKS = 1 << 20


@dataclass(frozen=True)
class GroupFile:
    """The communication groups of one rank.

    Attributes:
        source: The file name.
        groups: The ranks of each group in group order, by name ("<number of ranks>-<hash>").
        restore_ranks: Ranks whose checkpoint can replace this rank's, including itself (`ckpt_restore_rank_list`).
        unknown: Fields that this version does not recognize.
    """

    source: str
    groups: Mapping[str, tuple[int, ...]]
    restore_ranks: tuple[int, ...]
    unknown: tuple[Field, ...]


def parse_groups(data: bytes, source: str) -> GroupFile:
    """Parse a group file. `source` is its name in error messages.

    Raises:
        FormatError: The file is incomplete or inconsistent. The message gives the location.
    """
    if not data:
        raise FormatError(f"{source}: the group file is empty.")
    if len(data) > MAX_FILE:
        raise FormatError(f"{source}: the group file is too large: {len(data)} bytes, and the limit is {MAX_FILE}.")
    message = read_message(data, source, "ParallelGroupMap")
    groups: dict[str, tuple[int, ...]] = {}
    for item in message.many(1, "parallel_group_item"):
        name = item.text(1, "group_name", MAX_NAME)
        ranks = item.one(2, "parallel_group_ranks").numbers(1, "dim", MAX_RANKS)
        problem = _problem(ranks)
        if name in groups:
            problem = "it is listed twice"
        size = name.partition("-")[0]
        if not problem and "-" in name and size.isdecimal() and len(size) < 8 and int(size) != len(ranks):
            problem = f"its name indicates {size} ranks, but it has {len(ranks)}"
        if problem:
            item.refuse(f"group {name!r}: {problem}")
        groups[name] = ranks
    restore = message.one(2, "ckpt_restore_rank_list")
    restore_ranks = restore.numbers(1, "dim", MAX_RANKS)
    problem = _problem(restore_ranks)
    if problem:
        restore.refuse(problem)
    return GroupFile(source, groups, restore_ranks, message.unknown(frozenset({1, 2})))


def _problem(ranks: tuple[int, ...]) -> str:
    """Return why a rank list is invalid, or an empty string if it is valid."""
    if len(set(ranks)) != len(ranks):
        return f"the list {list(ranks)[:64]} contains a rank twice"
    if any(rank >= MAX_RANKS for rank in ranks):
        return f"rank {max(ranks)} is out of range"
    return ""
