"""Parity over real shard bytes, encoded and rebuilt with the daemon's own XOR code."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from hashlib import shake_128
from typing import TYPE_CHECKING

from baftd.checkpoint.model.metadata import ShardAddress, ShardMetadata
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.redundancy.parity import ChunkedShard, ChunkRun, ParityBlock
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from tests.simulation.world import Content, Machine

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

__all__ = ["chunked", "folded", "image", "read_kept", "rebuilt"]

CHUNKS = ((20, 20, 20, 20, 20), (100,), (30, 70))
"""Lengths of the chunks of a shard, by rank: so pieces are unequal, and some are empty."""
PORTION = 45
"""Bytes that are rebuilt at once, if one chunk is not longer."""


@lru_cache(maxsize=4096)
def image(content: Content) -> bytes:
    """The bytes of a shard. No exclusive or of several is the image of anything else."""
    line, rank = content
    head = line.to_bytes(8, "big", signed=True) + rank.to_bytes(4, "big")
    return head + shake_128(head).digest(sum(CHUNKS[0]) - len(head))


def _content(found: bytes) -> Content:
    """What these bytes are the image of; garbage for any others."""
    content = int.from_bytes(found[:8], "big", signed=True), int.from_bytes(found[8:12], "big")
    return content if image(content) == found else (-1, int.from_bytes(found[:4], "big"))


def chunked(shard: ShardMetadata) -> ChunkedShard:
    """The shard with its chunks."""
    lengths = CHUNKS[shard.rank % len(CHUNKS)]
    return ChunkedShard(replace(shard, digests=bytes(DIGEST_BYTES * len(lengths))), lengths)


def _fold(into: bytearray, part: Iterable[int], at: int) -> None:
    for number, byte in enumerate(part, at):
        if 0 <= number < len(into):
            into[number] ^= byte


def folded(facts: ParityBlock, contents: Mapping[int, Content]) -> bytes:
    """The parity itself, of what each rank's shard holds."""
    found = bytearray(facts.length)
    for runs in facts.pieces.values():
        for run in runs:
            _fold(found, _cut(contents[run.rank], run), run.piece_offset)
    return bytes(found)


def _cut(content: Content, run: ChunkRun) -> bytes:
    return image(content)[run.start : run.start + run.length]


def rebuilt(machines: Mapping[str, Machine], shard: ShardMetadata, way: ParityRebuild) -> Content | None:
    """A lost shard from the part of each member that is left, portion by portion; None: something is gone that it
    takes."""
    found = bytearray(shard.image_length)
    others = dict(way.others)
    for keeper in way.holders:
        kept = next(
            (
                one
                for one in machines[keeper].parity.values()
                if (one.facts.group, one.facts.checkpoint, one.facts.attempt_epoch)
                == (way.group, shard.checkpoint, way.attempt_epoch)
                and (lost := one.facts.find(shard.rank)) is not None
                and lost[1].shard.root_digest == shard.root_digest
            ),
            None,
        )
        if kept is None:
            return None
        chunk = 0
        while (part := kept.facts.rebuildable_run(shard.rank, chunk, PORTION)) is not None:
            portion = bytearray(kept.folded[part.piece_offset : part.piece_offset + part.length])
            for node, runs in kept.facts.overlapping_runs(part).items():
                for run in runs:
                    content = machines[others.get(run.rank, node)].sealed(run.rank, shard.token, shard.step)
                    if content is None:
                        return None
                    _fold(portion, _cut(content, run), run.piece_offset - part.piece_offset)
            found[part.start : part.start + part.length] = portion
            chunk = part.end
    return _content(bytes(found))


def read_kept(cluster: Cluster, shard: ShardMetadata, source: ShardAddress) -> Content | None:
    """A shard as other nodes keep it: a copy, or parity. None: it is gone."""
    way = ParityRebuild.from_source(source)
    if way is None:
        return cluster.machines[source.node].read_copy(shard.rank, source.place["copy"], shard)
    found = rebuilt(cluster.machines, shard, way)
    cluster.rebuilt += found is not None
    return found
