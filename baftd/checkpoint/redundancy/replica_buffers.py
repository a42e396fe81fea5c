"""Where a node keeps copies of other nodes' shards, and when it lets them go. Pure.

Each rank has two places on a node that keeps its copies. One holds the newest copy that counts, the other takes the
next one. So there is always a whole one, however often a transfer is broken off. Copies of small state, which are made
beside those, have two places of their own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Copied

__all__ = ["LIGHT_PLACES", "PLACES", "are_left", "place_for"]

PLACES = 2
"""For each shard, or parity of shards, that comes from other nodes."""
LIGHT_PLACES = range(PLACES, 2 * PLACES)
"""For the small state of each rank."""


def place_for(
    held: Mapping[int, CheckpointId],
    busy: Collection[int],
    safe: Copied | None,
    history: History,
    places: Sequence[int] = range(PLACES),
) -> int | None:
    """The place for the next copy of a rank's shard; None while another one is coming in.

    `held`: place -> what lies whole in it; `busy`: places that are being filled; `safe`: the newest checkpoint that
    counts as copied (`JobView.copied`): it is never overwritten. `places`: to choose from.
    """
    if busy:
        return None

    def worth(place: int) -> tuple[int, ...]:
        checkpoint = held.get(place)
        if checkpoint is None:
            return (0,)
        if safe is not None and checkpoint == safe.checkpoint:
            return (3,)
        return (1,) if history.is_abandoned(checkpoint) else (2, checkpoint.epoch, checkpoint.step)

    return min(places, key=worth)


def are_left(held: Collection[CheckpointId], safe: CheckpointId | None) -> bool:
    """Whether nobody can want any copy of a rank that lies here: its newest ones lie on other nodes by now."""
    return safe is not None and all(checkpoint < safe for checkpoint in held)
