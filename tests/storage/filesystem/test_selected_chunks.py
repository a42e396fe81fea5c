"""Fetch single chunks of a durable shard."""

from __future__ import annotations

from pathlib import Path

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.storage.base.interface import BufferSink
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.images import make_slot, save


def test_a_chunk_that_is_unaligned_at_both_ends(shm: Path, disk: Path) -> None:
    contents = {"a": b"a" * 4000, "b": b"b" * 512, "c": b"c" * 9000}
    entries = [TensorEntry(name, "U8", (len(data),), len(data)) for name, data in contents.items()]
    tier, target = DirectoryTier(disk, node="n0"), bytearray(20_000)
    save(tier, [make_slot(shm, entries=entries, contents=contents)])
    tier.fetch("gpt", tier.list("gpt")[0].checkpoint, 0, BufferSink(memoryview(target)), select=lambda table: {2})
    assert target.strip(b"\0") == contents["b"]
