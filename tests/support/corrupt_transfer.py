"""A shard transfer that is corrupted in flight, shared by the transfer tests and the fault matrix."""

from __future__ import annotations

from pathlib import Path

from baftd.peers.fetch import fetch
from tests.support.bulk import FaultyProxy, offering, shard

MIB = 1 << 20


def check_corrupt_chunk_is_resent(shm_path: Path) -> None:
    """Flip one bit on the wire, and check that the shard arrives intact with at most 4 MiB resent."""
    with shard(shm_path, large=5 * MIB) as one, offering(one) as offer:
        with FaultyProxy(offer.server.address, flip=2 * MIB) as wire:
            fetch(offer.peer(wire=wire), one.missing(), one.part)
        assert one.slot.length < wire.passed <= one.slot.length + 4 * MIB + 1, (wire.passed, one.slot.length)
        assert one.arrived, "the fetched shard differs from its source"
