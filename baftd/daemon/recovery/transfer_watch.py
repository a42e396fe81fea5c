"""Stop a node's part of a restore if its transfers would exceed the leader's limit. See `slow_sources.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from typing import TypeVar

from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.redundancy.transfer_pace import Transfer, exceeds_limit
from baftd.coordination.cancellation import cancel_and_wait
from baftd.daemon.runtime.context import DaemonContext
from baftd.wire.messages.nodes.restore import BadShard

POLL_INTERVAL = 1.0

T = TypeVar("T")


class SlowTransfers(Exception):
    """The transfers of `shards` were stopped, because they would have exceeded their limit."""

    def __init__(self, shards: list[BadShard]) -> None:
        self.shards = shards


async def stop_if_slow(
    context: DaemonContext,
    loading: Awaitable[T],
    sources: Mapping[int, StoredShard],
    done: Mapping[int, int],
    limit: float,
) -> T:
    """Await `loading`, which updates the bytes `done` by rank. Raises `SlowTransfers`, unless `limit` is 0."""
    remote = {rank: held for rank, held in sources.items() if _is_in_other_memory(context, held)}
    if not limit or not remote:
        return await loading
    total = sum(held.shard.image_length for held in remote.values())
    first: tuple[float, int] | None = None
    task = asyncio.ensure_future(loading)
    try:
        while not (await asyncio.wait({task}, timeout=POLL_INTERVAL))[0]:
            now, received = context.clock(), sum(done.get(rank, 0) for rank in remote)
            # Transfers begin once their slots are allocated, and an allocation cannot be canceled.
            if first is None or received <= first[1] or context.allocation_lock.locked():
                first = (now, received)
                continue
            observed = Transfer(received - first[1], now - first[0])
            if exceeds_limit(observed, total - received, limit):
                remaining = (total - received) * observed.seconds / observed.nbytes
                unfinished = [held for rank, held in remote.items() if done.get(rank, 0) < held.shard.image_length]
                raise SlowTransfers([_describe(held, remaining) for held in unfinished])
        return task.result()
    finally:
        await cancel_and_wait(task)


def _is_in_other_memory(context: DaemonContext, held: StoredShard) -> bool:
    is_rebuilt = ParityRebuild.from_source(held.source) is not None
    return held.source.tier != "durable" and (is_rebuilt or held.source.node != context.node)


def _describe(held: StoredShard, remaining: float) -> BadShard:
    return BadShard(
        rank=held.shard.rank,
        tier=held.source.tier,
        node=held.source.node,
        reason=f"the transfer would take another {remaining:.0f} s",
        absent=True,
        remaining_seconds=remaining,
    )
