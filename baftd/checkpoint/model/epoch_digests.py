"""Digests of a job's epochs, with which a node sends only those that the asking node may lack.

Epochs are compared in blocks of consecutive numbers. A block is omitted only if both sides have exactly the same
records in it, with all annotations, so no information is lost.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgpack
import xxhash

from baftd.checkpoint.model.metadata import EpochMetadata

BLOCK = 32
"""Epochs per digest."""


def digest_epochs(epochs: Iterable[EpochMetadata]) -> list[bytes]:
    """Return one digest for each block of `epochs`, which are sorted by number."""
    return [_digest(block) for block in _split(epochs)]


def omit_known_epochs(epochs: Iterable[EpochMetadata], known: Iterable[bytes]) -> tuple[EpochMetadata, ...]:
    """Return the sorted `epochs` without the blocks whose digests are `known`."""
    digests = set(known)
    return tuple(epoch for block in _split(epochs) if _digest(block) not in digests for epoch in block)


def _split(epochs: Iterable[EpochMetadata]) -> Iterable[list[EpochMetadata]]:
    blocks: dict[int, list[EpochMetadata]] = {}
    for epoch in epochs:
        blocks.setdefault(epoch.token.epoch // BLOCK, []).append(epoch)
    return blocks.values()


def _digest(block: Iterable[EpochMetadata]) -> bytes:
    return xxhash.xxh3_128_digest(msgpack.packb([epoch.to_record() for epoch in block]))
