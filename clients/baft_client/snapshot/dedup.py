"""Selection of the tensor ranges that a rank saves when replicated ranges are deduplicated."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from baft_client.source import Source, SourceTable, freeze_identities
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.slicing import slice_entry
from baftd.errors import Degraded, ProtocolError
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

    def of(self, full: Source) -> Source:
        """Return the source of this range of `full`."""
        if (part := self.source) is None:
            return full
        part.address, part.keep, part.itemsize = full.address + self.offset, full.keep, full.itemsize
        part.witness = full.witness
        return part


@dataclass(eq=False)
class _Selection(Sequence[tuple[int, ...]]):
    """Some of a rank's identities. They are picked out only if comparing all of them finds a difference."""

    identities: Sequence[tuple[int, ...]]
    indices: list[int]

    def __len__(self) -> int:
        return len(self.indices)

    def __getitem__(self, index: Any) -> Any:
        return self.identities[self.indices[index]]

    def __iter__(self) -> Iterator[tuple[int, ...]]:
        return map(list(self.identities).__getitem__, self.indices)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, _Selection):
            return (self.indices is other.indices and self.identities == other.identities) or list(self) == list(other)
        return list(self) == other

    __hash__ = None  # type: ignore[assignment]


class DedupFilter:
    """Maps a rank's sources to the ranges that it saves."""

    def __init__(self, held: Sequence[TensorEntry], shares: Sequence[Share]) -> None:
        """Match the registered entries (`held`) with the daemon's assignment.

        Raises `ProtocolError` if it is invalid.
        """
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
        self.indices = sorted({piece.index for piece in self._pieces})
        """The sources that this rank saves at least in part."""
        stable = [index for index, entry in enumerate(held) if entry.kind == "stable"]
        number = {index: i for i, index in enumerate(stable)}
        self._count = len(stable)
        self._stable = [number[piece.index] for piece in self._pieces if piece.index in number]
        self._full: SourceTable | None = None
        self._saved = SourceTable()
        self._recheck: Recheck | None = None
        self._identities: Sequence[tuple[int, ...]] = ()

    def apply(self, sources: Sequence[Source]) -> SourceTable:
        """Return the sources to save, with their current addresses and identities."""
        sources = SourceTable.of(sources)
        if sources is not self._full:
            self._full, self._saved = sources, SourceTable(piece.of(sources[piece.index]) for piece in self._pieces)
        self._identities = freeze_identities(sources.identities)
        self._saved.identities = self._select(self._identities)
        return self._saved

    def unchanged_sources(self) -> SourceTable:
        """Return all sources of the last step boundary. Raises `Degraded` if one was replaced or written since."""
        assert self._full is not None
        if self._recheck is not None and list(self._recheck()) != list(self._identities):
            raise Degraded("a tensor has changed since the step boundary, so its replicas cannot be compared.")
        return self._full

    def _select(self, identities: Iterable[tuple[int, ...]]) -> Sequence[tuple[int, ...]]:
        found = freeze_identities(identities)
        return _Selection(found, self._stable) if len(found) == self._count else []

    def recheck(self, recheck: Recheck | None) -> Recheck | None:
        """Restrict a `Recheck` function to the sources that this rank saves."""
        self._recheck = recheck
        return None if recheck is None else lambda: self._select(recheck())
