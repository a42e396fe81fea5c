"""Per-node durable directories: store IDs, and checkpoints that span several directories."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from baftd.checkpoint.commit.events import ReportedShard, WriteManifest
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.convert.shard_files import durable_shards
from baftd.daemon.job.durable.finalize import CheckpointFinalizer, spans_directories
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.workers import WorkerPools
from baftd.errors import Degraded, Unreachable, UsageError
from baftd.storage.base.interface import BufferSink
from baftd.storage.base.recovery import durable_inventory
from baftd.storage.filesystem.store_id import STORE_ID_FILE, store_identity
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.wire.messages import Ack
from tests.support.images import PLAN, Slot, make_slot


def tier_of(node: str, disk: Path) -> DirectoryTier:
    return DirectoryTier(disk, node=node, cluster=True)


def name_everywhere(slots: list[Slot], tiers: dict[str, DirectoryTier], away: tuple[str, ...] = ()) -> list[str]:
    """Write the shard of rank i on the i-th node and have the first one carry out `WriteManifest`; who was asked."""
    asked: list[str] = []
    workers = WorkerPools()
    names: dict[str, CheckpointFinalizer] = {}

    async def ask(node: str, message: Any, *, timeout: float) -> Ack:
        asked.append(node)
        if node in away:
            raise Unreachable(f"node {node} does not answer.")
        await names[node].write(message, History())
        return Ack()

    for node, tier in tiers.items():
        names[node] = CheckpointFinalizer(
            cast(DaemonContext, SimpleNamespace(node=node, workers=workers, ask=ask)), tier
        )
    parts = tuple(
        ReportedShard(cast(Any, None), node, "", slot.write(tier, "gpt").to_fields())
        for slot, (node, tier) in zip(slots, tiers.items(), strict=True)
    )
    one = slots[0]
    origin = EpochMetadata(one.token, one.world, None)
    order = WriteManifest("n0", one.checkpoint, one.token, origin, one.updates, PLAN, parts)
    assert spans_directories(order) == (len({tier.identity() for tier in tiers.values()}) > 1)
    try:
        asyncio.run(names["n0"].finalize("gpt", order, History(), None))
    finally:
        workers.close()
    return asked


def test_nodes_know_whether_they_share(disk: Path) -> None:
    first = store_identity(disk / "a", node="n0")
    assert len(first) == 32
    assert tier_of("n1", disk / "a").identity() == first
    assert store_identity(disk / "b") != first
    assert DirectoryTier(disk / "c", node="n0").identity() == ""
    assert not (disk / "c").exists()


def test_a_shared_directory_gets_one_manifest(shm: Path, disk: Path) -> None:
    slots = [make_slot(shm, rank=rank, world=2) for rank in range(2)]
    tiers = {f"n{rank}": tier_of(f"n{rank}", disk) for rank in range(2)}
    assert name_everywhere(slots, tiers) == []
    (found,) = tiers["n1"].list("gpt")
    assert (found.state, len(found.parts), found.elsewhere) == ("complete", 2, ())


def test_each_directory_says_where_the_rest_lies(shm: Path, disk: Path) -> None:
    slots = [make_slot(shm, rank=rank, world=3) for rank in range(3)]
    tiers = {f"n{rank}": tier_of(f"n{rank}", disk / ("b" if rank else "a")) for rank in range(3)}
    assert name_everywhere(slots, tiers, away=("n1",)) == ["n1", "n2"]  # those two share, so either will do
    (here,), (there,) = tiers["n0"].list("gpt"), tiers["n1"].list("gpt")
    assert (here.state, here.elsewhere) == ("complete", ((1, "n1"), (2, "n2")))
    assert (there.state, there.elsewhere) == ("complete", ((0, "n0"),))
    offered = durable_inventory([here], None, "n0", tiers["n0"].identity())
    assert [(held.shard.rank, held.source.node) for held in offered.shards] == [(0, "n0")]
    memory = BufferSink(memoryview(bytearray(slots[1].length)))
    with pytest.raises(Degraded, match=r"rank 1: .* is stored on node n1"):
        tiers["n0"].fetch("gpt", here.checkpoint, 1, memory)
    tiers["n2"].fetch("gpt", here.checkpoint, 1, memory)
    with pytest.raises(UsageError, match="has 1 of 3 shards: the shard of rank 1 is stored on node n1"):
        durable_shards(tiers["n0"], "gpt", here.checkpoint)
    shutil.copytree(disk / "b" / "gpt", disk / "a" / "gpt", dirs_exist_ok=True)
    assert len(durable_shards(tiers["n0"], "gpt", here.checkpoint)) == 3


def test_a_node_that_is_away_leaves_it_incomplete_there(shm: Path, disk: Path) -> None:
    slots = [make_slot(shm, rank=rank, world=2) for rank in range(2)]
    tiers = {f"n{rank}": tier_of(f"n{rank}", disk / str(rank)) for rank in range(2)}
    with pytest.raises(Unreachable, match="node n1"):
        name_everywhere(slots, tiers, away=("n1",))
    assert tiers["n1"].list("gpt")[0].state == "incomplete"


def test_a_directory_that_is_not_mounted_any_more(shm: Path, disk: Path) -> None:
    slot = make_slot(shm)
    tier = tier_of("n0", disk / "mount")
    slot.write(tier, "gpt")
    (disk / "mount").rename(disk / "away")
    (disk / "mount").mkdir()
    for attempt in (lambda: slot.write(tier, "gpt"), lambda: tier.list("gpt")):
        with pytest.raises(Degraded, match="was removed or emptied"):
            attempt()
    assert list((disk / "mount").iterdir()) == []
    (disk / "mount").rmdir()
    (disk / "away").rename(disk / "mount")
    assert (disk / "mount" / STORE_ID_FILE).exists()
    assert len(tier.list("gpt")) == 1
