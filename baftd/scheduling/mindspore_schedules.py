"""Operation orders of the MindSpore schedulers that no other model covers.

All are 1F1B in rounds: a group of micro-batches passes through all stages of a rank before the next group starts.
SeqPipe also splits each micro-batch's sequence into pieces, which run forward in order and backward in reverse. Here
each piece is modeled as a micro-batch, numbered in forward order.

Source: `InterleavedScheduler`, `SeqpipeScheduler`, `SeqvppScheduler` and `SeqsmartvppScheduler` of MindSpore 2.10.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from baftd.errors import UsageError
from baftd.scheduling.events import EventKind
from baftd.scheduling.operations import Operation

__all__ = ["seq_pipe", "seq_smart_vpp", "seq_vpp", "uneven_interleaved"]


def uneven_interleaved(rank: int, ranks: int, micro: int, chunks: int) -> Iterator[Operation]:
    """Yield interleaved 1F1B with the remainder `micro % ranks` in the first round. With none, this is Megatron's."""
    first = min(micro, ranks + micro % ranks)
    rounds = [first] + [ranks] * ((micro - first) // ranks)
    return _in_rounds(rank, ranks, rounds, chunks, 1, 2)


def seq_pipe(rank: int, ranks: int, micro: int, chunks: int, pieces: int) -> Iterator[Operation]:
    """Yield a rank's operations for MindSpore's "seqpipe"."""
    return _in_rounds(rank, ranks, _rounds(micro, ranks), chunks, pieces, 1 if chunks == 1 else 2)


def seq_vpp(rank: int, ranks: int, micro: int, chunks: int, pieces: int) -> Iterator[Operation]:
    """Yield MindSpore's "seqvpp" order. A round has `ranks` pieces, not micro-batches, to keep fewer activations."""
    return _in_rounds(rank, ranks, _rounds(micro, _round_size(ranks, pieces)), chunks, pieces, 2)


def seq_smart_vpp(rank: int, ranks: int, micro: int, chunks: int, pieces: int) -> Iterator[Operation]:
    """Yield MindSpore's "seqsmartvpp" order: "seqvpp" with half the warm-up lead between adjacent ranks."""
    return _in_rounds(rank, ranks, _rounds(micro, _round_size(ranks, pieces)), chunks, pieces, 1)


def _round_size(ranks: int, pieces: int) -> int:
    """Return the number of micro-batches in a round of `ranks` pieces."""
    if pieces > ranks:
        raise UsageError(f"this schedule needs at least {pieces} ranks for a sequence in {pieces} pieces, got {ranks}.")
    return ranks // pieces


def _rounds(micro: int, size: int) -> list[int]:
    """Return the round sizes for rounds of about `size` micro-batches. Earlier rounds take the remainder."""
    base, rest = divmod(micro, max(1, micro // size))
    return [base + (index < rest) for index in range(max(1, micro // size))]


def _in_rounds(
    rank: int, ranks: int, rounds: Sequence[int], chunks: int, pieces: int, lead: int
) -> Iterator[Operation]:
    """Yield 1F1B in rounds. Before its first backward, each rank runs `lead` more forwards than the next rank."""
    forwards, backwards = [], []
    begin = 0
    for size in rounds:
        order = [range(number * pieces, (number + 1) * pieces) for number in range(begin, begin + size)]
        begin += size
        for chunk in range(chunks):
            stage, back = chunk * ranks + rank, (chunks - 1 - chunk) * ranks + rank
            forwards += [Operation(EventKind.FORWARD, stage, piece) for micro in order for piece in micro]
            backwards += [Operation(EventKind.BACKWARD, back, piece) for micro in order for piece in reversed(micro)]
    warmup = min(len(forwards), (chunks - 1) * rounds[0] * pieces + pieces - 1 + lead * (ranks - 1 - rank))
    yield from forwards[:warmup]
    for forward, backward in zip_longest(forwards[warmup:], backwards):
        if forward is not None:
            yield forward
        yield backward
