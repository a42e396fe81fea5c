"""Build pipeline schedules by name.

The models follow the papers: GPipe (Huang 2019), 1F1B (DAPPLE, Fan 2021), interleaved (Megatron-LM, Narayanan 2021),
breadth first (Lamy-Poirier 2023), zero bubble H1, H2 and V (Qi 2024), Chimera (Li & Hoefler 2021) and DualPipeV.
SeqPipe is from MindSpore (`mindspore_schedules.py`). Schedules that torch also implements match torch 2.13 operation
for operation (`torch_schedules.py`).

Each stage's gradients are reduced (REDUCE) once, after the last operation that accumulates into them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from baftd.errors import UsageError
from baftd.scheduling.chimera import chimera
from baftd.scheduling.events import EventKind
from baftd.scheduling.mindspore_schedules import seq_pipe, seq_smart_vpp, seq_vpp, uneven_interleaved
from baftd.scheduling.operations import Operation, Schedule, Sends
from baftd.scheduling.torch_schedules import (
    dual_pipe_v,
    interleaved_1f1b,
    interleaved_zero_bubble,
    looped_bfs,
    zero_bubble_v,
)

__all__ = ["build", "looped", "v_shaped"]

_MAX_RANKS = 4096
_MAX_OPERATIONS = 1 << 23


def looped(ranks: int, chunks: int) -> tuple[int, ...]:
    """Return the rank of each stage for round-robin placement: 0, 1, 2, 0, 1, 2."""
    return tuple(stage % ranks for stage in range(ranks * chunks))


def v_shaped(ranks: int) -> tuple[int, ...]:
    """Return the rank of each of 2p stages for V-shaped placement: 0, 1, 2, 2, 1, 0."""
    return (*range(ranks), *reversed(range(ranks)))


def _gpipe(rank: int, micro: int) -> Iterator[Operation]:
    for kind in (EventKind.FORWARD, EventKind.BACKWARD):
        yield from (Operation(kind, rank, number) for number in range(micro))


def _one_forward_one_backward(rank: int, ranks: int, micro: int) -> Iterator[Operation]:
    warmup = min(micro, ranks - 1 - rank)
    yield from (Operation(EventKind.FORWARD, rank, number) for number in range(warmup))
    for number in range(micro):
        if warmup + number < micro:
            yield Operation(EventKind.FORWARD, rank, warmup + number)
        yield Operation(EventKind.BACKWARD, rank, number)


def _zero_bubble(rank: int, micro: int, warmup: int, deferred: int) -> Iterator[Operation]:
    """Yield a zero-bubble order with `warmup` initial forwards and weight gradients delayed by `deferred`.

    The two are symmetric: the last rank defers as much as the first rank runs ahead.
    """
    yield from (Operation(EventKind.FORWARD, rank, number) for number in range(min(warmup, micro)))
    for number in range(micro):
        yield Operation(EventKind.INPUT_GRAD, rank, number)
        if warmup + number < micro:
            yield Operation(EventKind.FORWARD, rank, warmup + number)
        if number >= deferred:
            yield Operation(EventKind.WEIGHT_GRAD, rank, number - deferred)
    for number in range(max(0, micro - deferred), micro):
        yield Operation(EventKind.WEIGHT_GRAD, rank, number)


def _single_stage_builder(
    orders: Callable[[int, int, int], Iterable[Operation]],
) -> Callable[[str, int, int, int], Schedule]:
    def make(name: str, ranks: int, micro: int, chunks: int) -> Schedule:
        _require_chunks(name, chunks, 1)
        return _schedule(name, [orders(rank, ranks, micro) for rank in range(ranks)], looped(ranks, 1), micro)

    return make


def _looped_builder(
    orders: Callable[[int, int, int, int], Iterable[Operation]],
) -> Callable[[str, int, int, int], Schedule]:
    def make(name: str, ranks: int, micro: int, chunks: int) -> Schedule:
        rank_orders = [orders(rank, ranks, micro, chunks) for rank in range(ranks)]
        return _schedule(name, rank_orders, looped(ranks, chunks), micro)

    return make


def _sequence_builder(
    orders: Callable[[int, int, int, int, int], Iterable[Operation]], pieces: int
) -> Callable[[str, int, int, int], Schedule]:
    def make(name: str, ranks: int, micro: int, chunks: int) -> Schedule:
        rank_orders = [orders(rank, ranks, micro, chunks, pieces) for rank in range(ranks)]
        return _schedule(name, rank_orders, looped(ranks, chunks), micro * pieces)

    return make


def _v_builder(
    orders: Callable[[int, int, int], Iterable[Operation]],
) -> Callable[[str, int, int, int], Schedule]:
    def make(name: str, ranks: int, micro: int, chunks: int) -> Schedule:
        _require_chunks(name, chunks, 2)
        return _schedule(name, [orders(rank, ranks, micro) for rank in range(ranks)], v_shaped(ranks), micro)

    return make


def _chimera(name: str, ranks: int, micro: int, chunks: int) -> Schedule:
    _require_chunks(name, chunks, 2)
    orders, chains = chimera(name, ranks, micro)
    return _schedule(name, orders, v_shaped(ranks), micro, chains)


_SEQUENCES = {"SeqPipe": seq_pipe, "SeqVPP": seq_vpp, "SeqSmartVPP": seq_smart_vpp}
"""Models that can split a micro-batch's sequence into pieces."""
_MODELS: dict[str, Callable[[str, int, int, int], Schedule]] = {
    "GPipe": _single_stage_builder(lambda rank, ranks, micro: _gpipe(rank, micro)),
    "1F1B": _single_stage_builder(_one_forward_one_backward),
    "interleaved": _looped_builder(interleaved_1f1b),
    "LoopedBFS": _looped_builder(looped_bfs),
    "InterleavedZeroBubble": _looped_builder(interleaved_zero_bubble),
    "ZBV": _v_builder(zero_bubble_v),
    "DualPipeV": _v_builder(dual_pipe_v),
    "ZB-H1": _single_stage_builder(lambda rank, ranks, micro: _zero_bubble(rank, micro, ranks - rank, rank)),
    "ZB-H2": _single_stage_builder(
        lambda rank, ranks, micro: _zero_bubble(rank, micro, 2 * (ranks - 1 - rank) + 1, 2 * rank)
    ),
    "Chimera": _chimera,
    "UnevenInterleaved": _looped_builder(uneven_interleaved),
    **{name: _sequence_builder(orders, 1) for name, orders in _SEQUENCES.items()},
}
_TORCH: dict[str, tuple[str, Sends]] = {
    "ScheduleGPipe": ("GPipe", Sends.PHASES),
    "Schedule1F1B": ("1F1B", Sends.PAIRED),
    "ScheduleInterleaved1F1B": ("interleaved", Sends.FREE),
    "ScheduleLoopedBFS": ("LoopedBFS", Sends.FREE),
    "ScheduleInterleavedZeroBubble": ("InterleavedZeroBubble", Sends.FREE),
    "ScheduleZBVZeroBubble": ("ZBV", Sends.FREE),
    "ScheduleDualPipeV": ("DualPipeV", Sends.FREE),
}
_TWO_STAGES = ("ZBV", "DualPipeV", "Chimera")


def build(name: str, ranks: int, micro: int, chunks: int | None = None, pieces: int = 1) -> Schedule:
    """Build the named schedule.

    Args:
        name: A torch class name gives torch's order and its blocking sends. A model name gives sends that never block.
        ranks: Number of pipeline ranks.
        micro: Micro-batches per step.
        chunks: Stages per rank. Defaults to 1, or to 2 for schedules that require two.
        pieces: Pieces into which SeqPipe splits each sequence. Each piece becomes a micro-batch in the result.

    Raises:
        UsageError: The name is unknown, or the sizes are invalid for this schedule.
    """
    model, sends = _TORCH.get(name, (name, Sends.FREE))
    make = _MODELS.get(model)
    if make is None:
        raise UsageError(f"unknown schedule {name!r}. Supported schedules: {', '.join((*_MODELS, *_TORCH))}.")
    if chunks is None:
        chunks = 2 if model in _TWO_STAGES else 1
    if pieces > 1:
        if model not in _SEQUENCES:
            raise UsageError(f"schedule {name} does not split sequences, got {pieces} pieces per sequence.")
        make = _sequence_builder(_SEQUENCES[model], pieces)
    if min(ranks, micro, chunks, pieces) < 1:
        raise UsageError(
            f"schedule {name}: all sizes must be at least 1, got {ranks} ranks, {micro} micro-batches and {chunks} "
            "stages per rank."
        )
    if ranks > _MAX_RANKS or ranks * micro * chunks * pieces > _MAX_OPERATIONS:
        raise UsageError(
            f"schedule {name} is too large to simulate: {ranks} ranks, {micro} micro-batches and {chunks} stages per "
            f"rank exceed the limit of {_MAX_RANKS} ranks or {_MAX_OPERATIONS:,} forwards."
        )
    if name == "Schedule1F1B" and micro < ranks:
        raise UsageError(f"schedule {name} needs at least one micro-batch per rank, got {micro} for {ranks} ranks.")
    schedule = make(name, ranks, micro, chunks)
    return schedule if sends is Sends.FREE else replace(schedule, sends=sends)


def _require_chunks(name: str, chunks: int, needed: int) -> None:
    if chunks != needed:
        expected = "one stage" if needed == 1 else f"{needed} stages"
        raise UsageError(f"schedule {name} needs {expected} per rank, got {chunks}.")


def _schedule(
    name: str,
    orders: Sequence[Iterable[Operation]],
    stage_rank: tuple[int, ...],
    micro: int,
    chains: tuple[tuple[int, ...], ...] = (),
) -> Schedule:
    micro_per_stage = {chain_stage: micro // len(chains) for chain in chains for chain_stage in chain}
    rank_orders = tuple(tuple(_insert_reduces(order, micro_per_stage, micro)) for order in orders)
    return Schedule(name, len(rank_orders), micro, len(stage_rank), stage_rank, rank_orders, routes=chains)


def _insert_reduces(order: Iterable[Operation], micro_per_stage: dict[int, int], micro: int) -> Iterator[Operation]:
    """Insert each stage's REDUCE after the last operation that accumulates its gradients."""
    remaining: dict[int, int] = {}
    for operation in order:
        yield operation
        if operation.kind in (EventKind.BACKWARD, EventKind.WEIGHT_GRAD):
            stage = operation.stage
            remaining[stage] = remaining.get(stage, micro_per_stage.get(stage, micro)) - 1
            if not remaining[stage]:
                yield Operation(EventKind.REDUCE, stage, -1)
