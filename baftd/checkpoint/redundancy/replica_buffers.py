"""Choose the buffer for an incoming replica, and decide when replicas can be freed.

A replica holder has two buffers for each rank. One keeps the newest valid replica while the other receives the next, so
an interrupted transfer never destroys the last complete replica. Auxiliary-state replicas, which are transferred
concurrently, have two buffers of their own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint

__all__ = ["AUX_BUFFERS", "NUM_BUFFERS", "are_obsolete", "choose_buffer"]

NUM_BUFFERS = 2
"""The number of buffers for each replicated shard or parity block."""
AUX_BUFFERS = range(NUM_BUFFERS, 2 * NUM_BUFFERS)
"""The indices of the buffers for each rank's auxiliary state."""


def choose_buffer(
    held: Mapping[int, CheckpointId],
    busy: Collection[int],
    last_replicated: ReplicatedCheckpoint | None,
    history: History,
    buffers: Sequence[int] = range(NUM_BUFFERS),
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
        if last_replicated is not None and checkpoint == last_replicated.checkpoint:
            return (3,)
        return (1,) if history.is_abandoned(checkpoint) else (2, checkpoint.epoch, checkpoint.step)

    return min(buffers, key=priority)


def are_obsolete(held: Collection[CheckpointId], last_replicated: CheckpointId | None) -> bool:
    """Return True if all local replicas of a rank are obsolete because a newer one is stored on other nodes."""
    return last_replicated is not None and all(checkpoint < last_replicated for checkpoint in held)
