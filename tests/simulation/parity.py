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

__all__ = ["chunked", "read_kept", "rebuilt", "serialize", "xor_bytes"]

CHUNKS = ((20, 20, 20, 20, 20), (100,), (30, 70))
"""Chunk lengths by rank, chosen so that parity pieces are unequal and some are empty."""
PORTION = 45
"""Maximum bytes rebuilt at once, unless a single chunk is longer."""


@lru_cache(maxsize=4096)
def serialize(content: Content) -> bytes:
    """Return the serialized shard. The XOR of several shards is never a valid shard."""
    lineage, rank = content
    head = lineage.to_bytes(8, "big", signed=True) + rank.to_bytes(4, "big")
    return head + shake_128(head).digest(sum(CHUNKS[0]) - len(head))


def _content(found: bytes) -> Content:
    """Invert `serialize`. Invalid bytes yield garbage content."""
    content = int.from_bytes(found[:8], "big", signed=True), int.from_bytes(found[8:12], "big")
    return content if serialize(content) == found else (-1, int.from_bytes(found[:4], "big"))


def chunked(shard: ShardMetadata) -> ChunkedShard:
    """The shard with its chunks."""
    lengths = CHUNKS[shard.rank % len(CHUNKS)]
    return ChunkedShard(replace(shard, digests=bytes(DIGEST_BYTES * len(lengths))), lengths)


def _xor_into(into: bytearray, part: Iterable[int], at: int) -> None:
    for number, byte in enumerate(part, at):
        if 0 <= number < len(into):
            into[number] ^= byte


def xor_bytes(metadata: ParityBlock, contents: Mapping[int, Content]) -> bytes:
    """Return the parity bytes for the given contents of each rank's shard."""
    found = bytearray(metadata.length)
    for runs in metadata.pieces.values():
        for run in runs:
            _xor_into(found, _slice(contents[run.rank], run), run.piece_offset)
    return bytes(found)


def _slice(content: Content, run: ChunkRun) -> bytes:
    return serialize(content)[run.start : run.start + run.length]


def rebuilt(machines: Mapping[str, Machine], shard: ShardMetadata, rebuild: ParityRebuild) -> Content | None:
    """Rebuild a lost shard in portions from the surviving members. Return None if required data is gone."""
    found = bytearray(shard.image_length)
    others = dict(rebuild.others)
    for holder in rebuild.holders:
        kept = next(
            (
                one
                for one in machines[holder].parity.values()
                if (one.metadata.group, one.metadata.checkpoint, one.metadata.attempt_epoch)
                == (rebuild.group, shard.checkpoint, rebuild.attempt_epoch)
                and (lost := one.metadata.find(shard.rank)) is not None
                and lost[1].shard.root_digest == shard.root_digest
            ),
            None,
        )
        if kept is None:
            return None
        chunk = 0
        while (part := kept.metadata.rebuildable_run(shard.rank, chunk, PORTION)) is not None:
            portion = bytearray(kept.xor_bytes[part.piece_offset : part.piece_offset + part.length])
            for node, runs in kept.metadata.overlapping_runs(part).items():
                for run in runs:
                    content = machines[others.get(run.rank, node)].sealed(run.rank, shard.token, shard.step)
                    if content is None:
                        return None
                    _xor_into(portion, _slice(content, run), run.piece_offset - part.piece_offset)
            found[part.start : part.start + part.length] = portion
            chunk = part.end
    return _content(bytes(found))


def read_kept(cluster: Cluster, shard: ShardMetadata, source: ShardAddress) -> Content | None:
    """Read a shard from a peer replica or rebuild it from parity. Return None if it is gone."""
    rebuild = ParityRebuild.from_source(source)
    if rebuild is None:
        return cluster.machines[source.node].read_copy(shard.rank, source.place["copy"], shard)
    found = rebuilt(cluster.machines, shard, rebuild)
    cluster.rebuilt += found is not None
    return found
