"""Test that packed records round-trip and that invalid ones are rejected."""

from __future__ import annotations

import dataclasses
import time

import msgpack
import pytest

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.errors import FormatError, ProtocolError
from baftd.storage.base.interface import ShardRecord
from baftd.wire.records import inventory_record, plan_record, read_inventory, read_parts, read_plan, read_shards

TOKEN = FencingToken(3, f"{7:032x}")
DIGEST = bytes(range(16))
STORED = ShardRecord(0, "node-a", "/ckpt/x", 5, DIGEST, DIGEST, DIGEST, store="ab")


def shard(rank: int, **more: object) -> ShardMetadata:
    made = ShardMetadata(TOKEN, rank, 3, 8, 7, DIGEST, DIGEST, 99, 4, replicas=((DIGEST, DIGEST),))
    return dataclasses.replace(made, **more)  # type: ignore[arg-type]


HELD = (
    StoredShard(shard(0), ShardAddress("memory", "node-a", {"slot": 2})),
    StoredShard(shard(1, plan=DIGEST), ShardAddress("peer", "node-b", {"copy": 1})),
    StoredShard(shard(2), ShardAddress("durable", "", STORED.to_fields())),
)


def test_all_that_nodes_tell_one_another_comes_back() -> None:
    checkpoint = CheckpointId(3, 8)
    plan = RestorePlan(
        checkpoint=checkpoint,
        token=TOKEN,
        updates=7,
        world=3,
        sources={held.shard.rank: held for held in HELD},
        passed_over=("step 9: a part is missing",),
        highest_step=9,
    )
    assert read_plan(msgpack.packb(plan_record(plan))) == plan
    epochs = (EpochMetadata(TOKEN, 3, checkpoint), EpochMetadata(FencingToken(4, f"{8:032x}"), 2, None, -1))
    inventory = ShardInventory("node-a", "", HELD, epochs, 9, ((checkpoint, 1, "damaged"),), ((checkpoint, "differs"),))
    assert read_inventory(msgpack.packb(inventory_record(inventory))) == inventory
    shards = [held.shard for held in HELD]
    assert read_shards(msgpack.packb([one.to_record() for one in shards])) == shards
    (part,) = read_parts(msgpack.packb([STORED.to_fields()]))
    assert ShardRecord.from_fields(part) == STORED


@pytest.mark.parametrize("read", [read_plan, read_inventory, read_shards, read_parts])
def test_what_is_no_record_is_not_built(read: object) -> None:
    assert callable(read)
    lists = b"\xdd" + (20_000_000).to_bytes(4, "big") + b"\x90" * 20_000_000
    begin = time.process_time()
    for data in (lists, b"", b"\xc1", b"\x91" * 5000, msgpack.packb([{"rank": -1}]), msgpack.packb({"token": 1 << 63})):
        with pytest.raises(ProtocolError):
            read(data)
    assert time.process_time() - begin < 1


def test_a_number_is_not_taken_for_so_many_bytes() -> None:
    with pytest.raises(FormatError, match="expected bytes, got"):
        ShardMetadata.from_record({**shard(0).to_record(), "root": 1 << 50})
