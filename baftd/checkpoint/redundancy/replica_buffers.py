"""Choose the buffer for an incoming replica, and decide when replicas can be freed.

A replica holder has two buffers for each rank. One keeps the newest valid replica while the other receives the next, so
an interrupted transfer never destroys the last complete replica. Auxiliary-state replicas, which are transferred
concurrently, have two buffers of their own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Copied

__all__ = ["LIGHT_PLACES", "PLACES", "are_left", "place_for"]

PLACES = 2
"""The number of buffers for each replicated shard or parity block."""
LIGHT_PLACES = range(PLACES, 2 * PLACES)
"""The indices of the buffers for each rank's auxiliary state."""


def place_for(
    held: Mapping[int, CheckpointId],
    busy: Collection[int],
    safe: Copied | None,
    history: History,
    places: Sequence[int] = range(PLACES),
) -> int | None:
    """Return the buffer for the next replica of a rank's shard, or None while another replica is being received.

    Args:
        held: The checkpoint in each buffer that holds a complete replica.
        busy: The buffers that are being filled.
        last_replicated: The newest replicated checkpoint (`JobView.replicated`), which is never overwritten.
        buffers: The buffers to choose from.
    """
    if busy:
        return None

    def priority(buffer: int) -> tuple[int, ...]:
        checkpoint = held.get(buffer)
        if checkpoint is None:
            return (0,)
        if safe is not None and checkpoint == safe.checkpoint:
            return (3,)
        return (1,) if history.is_abandoned(checkpoint) else (2, checkpoint.epoch, checkpoint.step)

    return min(places, key=priority)


def are_left(held: Collection[CheckpointId], safe: CheckpointId | None) -> bool:
    """Return True if all local replicas of a rank are obsolete because a newer one is stored on other nodes."""
    return safe is not None and all(checkpoint < safe for checkpoint in held)
