"""The parts of its inventories that a node sends in answer to an `InventoryRequest`."""

from __future__ import annotations

from dataclasses import replace

import msgpack

from baftd.checkpoint.model.epoch_digests import omit_known_epochs
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.daemon.durable.inventory import read_durable
from baftd.daemon.runtime.context import DaemonContext
from baftd.wire.messages.nodes.inventory import InventoryRequest
from baftd.wire.records import inventory_record


async def read_requested(
    context: DaemonContext, request: InventoryRequest, problems: list[str]
) -> ShardInventory | None:
    """Read the durable checkpoints that `request` asks for. See `read_durable`."""
    return await read_durable(
        context,
        request.job,
        problems,
        waits_for_store=request.waits_for_store,
        from_step=request.durable_from,
        only={CheckpointId(*checkpoint) for checkpoint in request.durable_only},
    )


def pack_requested(inventory: ShardInventory, request: InventoryRequest) -> bytes:
    """Encode the inventory of a node's memory, without the epochs that the sender of `request` does not need."""
    epochs = omit_known_epochs(inventory.epochs, request.known_epochs) if request.epochs else ()
    packed: bytes = msgpack.packb(inventory_record(replace(inventory, epochs=epochs)))
    return packed
