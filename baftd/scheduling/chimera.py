"""The Chimera schedule: two pipelines that run in opposite directions over the same ranks (Li & Hoefler, SC 2021).

Each of D ranks holds two stages: stage s of the down pipeline and stage D-1-s of the up pipeline. A unit of D
micro-batches sends half of them in each direction. If forward and backward each take one time slot, micro-batch j of
a half runs forward on the s-th stage of its pipeline in slot s + 2j, and backward in slot 2D - 1 - s + 2j. Because D
is even, the two pipelines use slots of different parity on every rank, and the backwards of one start after the
forwards of the other. Units start every 2D slots and fill each other's bubbles in the same way.
"""

from __future__ import annotations

from collections.abc import Sequence

from baftd.errors import UsageError
from baftd.scheduling.events import EventKind
from baftd.scheduling.operations import Operation

__all__ = ["chimera"]


def chimera(name: str, ranks: int, micro: int) -> tuple[Sequence[Sequence[Operation]], tuple[tuple[int, ...], ...]]:
    """Return each rank's operations and the two stage chains: 0 to D-1 down, and D to 2D-1 up (on ranks D-1 to 0).

    Raises:
        UsageError: `ranks` is odd, or `micro` is not a multiple of `ranks`.
    """
    if ranks % 2 or micro % ranks:
        raise UsageError(
            f"schedule {name} needs an even number of ranks and a micro-batch count that is a multiple of it, got "
            f"{ranks} ranks and {micro} micro-batches."
        )
    half = ranks // 2
    slots: list[list[tuple[int, Operation]]] = [[] for _ in range(ranks)]
    for unit in range(micro // ranks):
        for up in (False, True):
            for number in range(half):
                index = unit * ranks + up * half + number
                for position in range(ranks):
                    rank, stage = (ranks - 1 - position, ranks + position) if up else (position, position)
                    begin = 2 * (unit * ranks + number)
                    slots[rank].append((begin + position, Operation(EventKind.FORWARD, stage, index)))
                    back = begin + 2 * ranks - 1 - position
                    slots[rank].append((back, Operation(EventKind.BACKWARD, stage, index)))
    orders = [[operation for _, operation in sorted(rank_slots)] for rank_slots in slots]
    return orders, (tuple(range(ranks)), tuple(range(ranks, 2 * ranks)))
