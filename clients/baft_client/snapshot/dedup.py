"""Selection of the tensor ranges that a rank saves when replicated ranges are deduplicated."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from baft_client.source import Source
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.slicing import slice_entry
from baftd.errors import ProtocolError
from baftd.wire.messages import Share

__all__ = ["DedupFilter", "Recheck"]

Recheck: TypeAlias = "Callable[[], Iterable[tuple[int, ...]]]"
"""Re-reads the identities of all stable sources, in order."""


@dataclass
class _Piece:
    """A byte range of the rank's source number `index`.

    `source` describes the range, or is None for the full tensor.
    """

    index: int
    source: Source | None = None
    offset: int = 0


class DedupFilter:
    """Maps a rank's sources to the ranges that it saves. Only addresses and identities are refreshed at each step."""

    def __init__(self, held: Sequence[TensorEntry], shares: Sequence[Share]) -> None:
        """Match the registered entries (`held`) with the daemon's assignment.

        Raises `ProtocolError` if it is invalid.
        """
        self._held = list(held)
        self._pieces: list[_Piece] = []
        for share in shares:
            if share.entry >= len(held):
                message = f"the daemon assigned tensor index {share.entry}, but this rank has only {len(held)} tensors."
                raise ProtocolError(message, field="shares")
            piece = _Piece(share.entry)
            if share.ranges is not None:
                entry, piece.offset = slice_entry(held[share.entry], tuple(share.ranges))
                piece.source = Source(entry, 0, None)
            self._pieces.append(piece)
        stable = [index for index, entry in enumerate(held) if entry.kind == "stable"]
        number = {index: i for i, index in enumerate(stable)}
        self._count = len(stable)
        self._stable = [number[piece.index] for piece in self._pieces if piece.index in number]

    def has_same_entries(self, sources: Sequence[Source]) -> bool:
        """Return whether `sources` are the registered tensors."""
        return [source.entry for source in sources] == self._held

    def apply(self, sources: Sequence[Source]) -> list[Source]:
        """Return the sources to save, with their current addresses."""
        found: list[Source] = []
        for piece in self._pieces:
            full, part = sources[piece.index], piece.source
            if part is not None:
                part.address, part.keep, part.itemsize = full.address + piece.offset, full.keep, full.itemsize
                part.identity, part.witness = full.identity, full.witness
            found.append(full if part is None else part)
        return found

    def recheck(self, recheck: Recheck | None) -> Recheck | None:
        """Restrict a `Recheck` function to the sources that this rank saves."""
        if recheck is None:
            return None

        def recheck_saved() -> list[tuple[int, ...]]:
            now = list(recheck())
            return [now[number] for number in self._stable] if len(now) == self._count else []

        return recheck_saved
