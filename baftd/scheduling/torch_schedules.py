"""Operation orders of the multi-stage schedules in torch 2.13 (torch.distributed.pipelining).

Tests compare every order with the one that torch generates. GPipe and 1F1B are in `schedules.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from baftd.errors import UsageError
from baftd.scheduling.events import EventKind
from baftd.scheduling.operations import Operation

__all__ = ["dual_pipe_v", "interleaved_1f1b", "interleaved_zero_bubble", "looped_bfs", "zero_bubble_v"]

_F, _B, _I, _W = EventKind.FORWARD, EventKind.BACKWARD, EventKind.INPUT_GRAD, EventKind.WEIGHT_GRAD


def looped_bfs(rank: int, ranks: int, micro: int, chunks: int) -> Iterator[Operation]:
    """Yield the breadth-first order.

    All micro-batches pass one stage before the next. The backward pass visits the stages in reverse.
    """
    for chunk in range(chunks):
        yield from (Operation(_F, chunk * ranks + rank, number) for number in range(micro))
    for chunk in reversed(range(chunks)):
        yield from (Operation(_B, chunk * ranks + rank, number) for number in reversed(range(micro)))


class _Rounds:
    """Depth-first numbering: each round of micro-batches passes all stages of a rank before the next round starts."""

    def __init__(self, name: str, rank: int, ranks: int, micro: int, chunks: int) -> None:
        rounds = max(1, micro // ranks)
        if micro % rounds:
            raise UsageError(
                f"{name} needs a micro-batch count that is divisible by its {rounds} rounds (one per {ranks} "
                f"micro-batches), got {micro}."
            )
        self.round_size = micro // rounds
        """Micro-batches per round."""
        self.total = micro * chunks
        """The rank's forwards per step."""
        self._rank, self._ranks, self._chunks = rank, ranks, chunks

    def _micro(self, number: int) -> tuple[int, int]:
        """Return the local stage index and the micro-batch of the rank's `number`-th forward."""
        turn, offset = divmod(number, self.round_size)
        round_index, chunk = divmod(turn, self._chunks)
        return chunk, round_index * self.round_size + offset

    def forward(self, number: int) -> Operation:
        chunk, micro = self._micro(number)
        return Operation(_F, chunk * self._ranks + self._rank, micro)

    def backward(self, kind: EventKind, number: int) -> Operation:
        chunk, micro = self._micro(number)
        return Operation(kind, (self._chunks - 1 - chunk) * self._ranks + self._rank, micro)


def interleaved_1f1b(rank: int, ranks: int, micro: int, chunks: int) -> Iterator[Operation]:
    """Yield Megatron-LM's interleaved 1F1B order. `micro` need not be a multiple of `ranks`."""
    rounds = _Rounds("interleaved 1F1B", rank, ranks, micro, chunks)
    warmup = min(rounds.total, (chunks - 1) * rounds.round_size + 2 * (ranks - 1 - rank))
    yield from map(rounds.forward, range(warmup))
    for number in range(rounds.total):
        if warmup + number < rounds.total:
            yield rounds.forward(warmup + number)
        yield rounds.backward(_B, number)


def interleaved_zero_bubble(rank: int, ranks: int, micro: int, chunks: int) -> Iterator[Operation]:
    """Yield interleaved 1F1B with half the warm-up, and with weight gradients delayed by `rank` micro-batches."""
    rounds = _Rounds("interleaved zero bubble", rank, ranks, micro, chunks)
    warmup = min(rounds.total, (chunks - 1) * rounds.round_size + ranks - 1 - rank)
    yield from map(rounds.forward, range(warmup))
    for number in range(rounds.total):
        if warmup + number < rounds.total:
            yield rounds.forward(warmup + number)
        yield rounds.backward(_I, number)
        if number >= rank:
            yield rounds.backward(_W, number - rank)
    yield from (rounds.backward(_W, number) for number in range(max(0, rounds.total - rank), rounds.total))


class _MicroBatchCounter:
    """Assigns the next micro-batch for each stage and operation kind."""

    def __init__(self) -> None:
        self._next: dict[tuple[EventKind, int], int] = {}

    def count(self, kind: EventKind, stage: int) -> int:
        """Return how many operations of this kind were assigned on `stage`."""
        return self._next.get((kind, stage), 0)

    def take(self, kind: EventKind, stage: int) -> Operation:
        """Return the next operation. A full backward counts as both an input and a weight gradient."""
        counted = (_I, _W) if kind is _B else (kind,)
        number = self.count(counted[0], stage)
        for counted_kind in counted:
            self._next[counted_kind, stage] = self.count(counted_kind, stage) + 1
        return Operation(kind, stage, number)


def zero_bubble_v(rank: int, ranks: int, micro: int) -> Iterator[Operation]:
    """Yield the ZB-V order. It is built for at least 2p - 1 micro-batches, and any extra ones are then dropped."""
    down, up = rank, 2 * ranks - 1 - rank
    for kind, stage, number in _full_zero_bubble_v(rank, ranks, max(2 * ranks - 1, micro), down, up):
        if number < micro:
            yield Operation(kind, stage, number)


def _full_zero_bubble_v(rank: int, ranks: int, micro: int, down: int, up: int) -> Iterator[Operation]:
    counter = _MicroBatchCounter()
    take, count = counter.take, counter.count
    to_turn = ranks - rank  # Ranks from this one to the bottom of the V.
    for _ in range(2 * to_turn - 1):
        yield take(_F, down)
    for _ in range(rank):
        yield take(_F, up)
        yield take(_F, down)
    for _ in range(to_turn):
        yield from (take(kind, up) for kind in (_F, _I, _W))
    while count(_F, down) < micro or count(_F, up) < count(_F, down):
        if count(_F, down) < micro:
            yield take(_F, down)
        yield from (take(kind, down) for kind in (_I, _W))
        yield from (take(kind, up) for kind in (_F, _I, _W))
    for _ in range(rank):
        yield take(_I, down)
        yield take(_I, up)
    for _ in range(to_turn):
        yield take(_I, down)
        yield take(_W, down)
    for stage in (up, down):
        while count(_W, stage) < count(_I, stage):
            yield take(_W, stage)


def dual_pipe_v(rank: int, ranks: int, micro: int) -> Iterator[Operation]:
    """Yield the DualPipeV order. Like torch, it serializes a forward and a backward that could overlap on the device.

    Raises:
        UsageError: There are fewer micro-batches than stages.
    """
    if micro < 2 * ranks:
        raise UsageError(f"DualPipeV needs at least one micro-batch per stage, got {micro} for {2 * ranks} stages.")
    down, up = rank, 2 * ranks - 1 - rank
    take = _MicroBatchCounter().take
    to_turn = ranks - 1 - rank
    deferred: deque[Operation] = deque()

    def backward(split: bool, stage: int) -> Operation:
        operation = take(_I if split else _B, stage)
        if split:
            deferred.append(operation)
        return operation

    def weights() -> Iterator[Operation]:
        if deferred:
            yield take(_W, deferred.popleft().stage)

    for _ in range(2 * to_turn):
        yield take(_F, down)
    for _ in range(rank + 1):
        yield take(_F, down)
        yield take(_F, up)
    for _ in range(to_turn):
        yield backward(True, up)
        yield from weights()
        yield take(_F, up)
    for _ in range(micro - 2 * ranks + rank + 1):
        for forward_stage, backward_stage in ((down, up), (up, down)):
            yield take(_F, forward_stage)
            yield backward(False, backward_stage)
    for _ in range(to_turn):
        yield backward(False, up)
        yield take(_F, up)
        yield backward(False, down)
    half = (rank + 1) // 2
    for number in range(rank + 1):
        # The second half is split, from its first operation on odd ranks and from its second on even ranks.
        yield backward(number > half or (number == half and rank % 2 == 1), up)
        yield backward(number >= half, down)
    for _ in range(to_turn):
        yield from weights()
        yield backward(True, down)
    for _ in range(rank + 1):
        yield from weights()
