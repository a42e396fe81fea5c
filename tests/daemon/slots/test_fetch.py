"""A shard from the slot of one node into a slot of another: requests, pins, headers, and what goes wrong on the way."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.model.slot_state import SlotState
from baftd.daemon.recovery.shard_loader import fill_slot
from baftd.daemon.slots.fetch import run_transfers
from baftd.errors import BaftError, Degraded, ProtocolError, Unreachable, VerificationFailed
from baftd.peers.server import BulkServer
from baftd.peers.streams import StreamBudget
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.transfer import FetchOffer, FetchRequest
from tests.support.bulk import SHORT_TIMEOUTS
from tests.support.bulk_nodes import JOB, Node, two_nodes
from tests.support.images import default_entries, make_slot


def held_by(node: Node) -> StoredShard:
    (held,) = node.job.machine.inventory().shards
    return held


def request_for(held: StoredShard) -> FetchRequest:
    """What node-b asks."""
    shard = held.shard
    return FetchRequest(
        node="node-b", job=JOB, rank=0, epoch=shard.token.epoch, step=shard.step, root=shard.root_digest
    )


async def unpinned(node: Node) -> None:
    """Return when no transfer pins the slot any more."""
    for _ in range(500):
        if not node.sending:
            return
        await asyncio.sleep(0.01)
    pytest.fail("the slot is still pinned")


def test_a_shard_comes_into_a_slot_of_this_node(shm_path: Path) -> None:
    async def body() -> None:
        slot = make_slot(shm_path, entries=default_entries(large=9 << 20))
        async with two_nodes(shm_path, slot) as (a, b, _):
            held, told = held_by(a), []
            order = await b.reserve_slot_for(held)
            shard = await fill_slot(b.job, order, held, told.append)
            assert shard == held.shard
            assert max(told) == slot.length
            b.job.apply(b.job.machine.received(0, order.slot, order.generation, shard))
            assert b.job.machine.find_slot(0, shard.checkpoint) is not None
            header = b.job.files.get(0, 0).read_header()
            assert header is not None
            assert (header.state, header.generation) == (SlotState.VERIFIED, order.generation)
            assert b.job.files.get(0, 0).pread(0, slot.length) == slot.image
            await unpinned(a)

    asyncio.run(body())


@pytest.mark.parametrize("encrypts", [(True, True), (True, False), (False, True)])
def test_encryption_is_for_both_or_for_none(shm_path: Path, encrypts: tuple[bool, bool]) -> None:
    async def body() -> None:
        slot = make_slot(shm_path, entries=default_entries(large=3 << 20))
        async with two_nodes(shm_path, slot, bulk_tls=encrypts) as (a, b, _):
            held = held_by(a)
            order = await b.reserve_slot_for(held)
            if all(encrypts):
                assert await fill_slot(b.job, order, held, lambda done: None) == held.shard
                assert b.job.files.get(0, 0).pread(0, slot.length) == slot.image
            else:
                with pytest.raises(Degraded, match=r"encrypts shard transfers and .* does not.*bulk_tls"):
                    await fill_slot(b.job, order, held, lambda done: None)
            await unpinned(a)

    asyncio.run(body())


def _lies(offer: FetchOffer) -> dict[str, dict[str, Any]]:
    """What a node may say instead of the truth."""
    first, *others = offer.lengths
    return {
        "shorter": {"lengths": others},
        "cut elsewhere": {"lengths": [first - 1, others[0] + 1, *others[1:]]},
        "fewer chunks": {"lengths": [sum(offer.lengths[:2]), *offer.lengths[2:]]},
        "other digests": {"digests": offer.digests[16:] + offer.digests[:16]},
        "no digests": {"digests": b""},
        "another ticket": {"ticket": bytes(32)},
        "no address": {"address": "nowhere"},
        "the address of nobody": {"address": "127.0.0.1:1"},
        "another shard": {"lengths": [1], "digests": bytes(16)},
    }


def test_a_node_that_lies_is_named_and_leaves_no_trace(shm_path: Path) -> None:
    async def body() -> None:
        slot = make_slot(shm_path, entries=default_entries(large=3 << 20))
        async with two_nodes(shm_path, slot) as (a, b, links):
            held = held_by(a)
            order = await b.reserve_slot_for(held)
            truth = links.request
            honest = await truth("node-a", request_for(held), timeout=5)
            assert isinstance(honest, FetchOffer)
            for lie, changed in _lies(honest).items():

                async def ask(node: str, message: NodeRequest, *, timeout: float, changed: Any = changed) -> NodeReply:
                    return msgspec.structs.replace(await truth(node, message, timeout=timeout), **changed)

                b.context.links = SimpleNamespace(request=ask, close=None)
                with pytest.raises(BaftError) as caught:
                    await fill_slot(b.job, order, held, lambda done: None)
                assert type(caught.value) in (VerificationFailed, ProtocolError, Unreachable), lie
                assert "node-a" in str(caught.value) or "digests" in str(caught.value), lie
            b.context.links = links
            assert await fill_slot(b.job, order, held, lambda done: None) == held.shard
            assert b.job.files.get(0, 0).pread(0, slot.length) == slot.image

    asyncio.run(body())


def test_a_transfer_that_breaks_goes_on_under_a_new_ticket(shm_path: Path) -> None:
    """The daemon that sends is started again in the middle of it."""

    async def body() -> None:
        slot = make_slot(shm_path, entries=default_entries(large=13 << 20))
        async with two_nodes(shm_path, slot) as (a, b, links):
            held, told = held_by(a), []
            order = await b.reserve_slot_for(held)
            first = a.context.bulk
            assert first is not None

            def progress(done: int) -> None:
                told.append(done)
                if done > 1 << 20 and a.context.bulk is first:  # the fetching thread waits meanwhile
                    first.close()
                    a.context.bulk = BulkServer("127.0.0.1:0")
                    a.context.bulk.start()

            shard = await fill_slot(b.job, order, held, progress)
            assert shard == held.shard
            assert links.asked == 2
            assert max(told[:-1]) < told[-1] == slot.length
            await unpinned(a)

    asyncio.run(body())


def test_a_stuck_node_loses_the_slot_and_training_goes_on(shm_path: Path) -> None:
    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (a, b, _):
            held = held_by(a)
            assert a.context.bulk is not None
            a.context.bulk.timeouts = SHORT_TIMEOUTS
            await b.context.ask("node-a", request_for(held), timeout=5)
            assert a.sending == 1
            assert "pinned (send)" in a.job.machine.describe(0)[0]
            await unpinned(a)

    asyncio.run(body())


def test_a_missing_shard_is_reported_and_not_pinned(shm_path: Path) -> None:
    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (a, b, _):
            held = held_by(a)
            order = await b.reserve_slot_for(held)
            other = replace(held, shard=replace(held.shard, root_digest=bytes(16)))
            with pytest.raises(Degraded, match="node-a holds a different shard of rank 0, step 8, than node node-b"):
                await fill_slot(b.job, order, other, lambda done: None)
            assert a.sending == 0
            a.job.apply(a.job.machine.damaged(0, held.shard.checkpoint, "a test says so"))
            with pytest.raises(Degraded, match="node node-a no longer holds a verified shard of rank 0, step 8"):
                await fill_slot(b.job, order, held, lambda done: None)
            gone = replace(held, source=replace(held.source, node="node-c"))
            with pytest.raises(Unreachable, match="node-c does not answer"):
                await fill_slot(b.job, order, gone, lambda done: None)

    asyncio.run(body())


def test_nobody_writes_to_the_slot_after_a_fetch_was_given_up(shm_path: Path) -> None:
    async def body() -> None:
        slot = make_slot(shm_path, entries=default_entries(large=13 << 20))
        async with two_nodes(shm_path, slot) as (a, b, _):
            held = held_by(a)
            order = await b.reserve_slot_for(held)
            assert a.context.bulk is not None
            a.context.bulk.close()
            a.context.bulk = BulkServer("127.0.0.1:0", limiter=lambda nbytes: 0.05)
            a.context.bulk.start()
            begun = asyncio.Event()
            fetching = asyncio.create_task(
                fill_slot(b.job, order, held, lambda done: b.context.call_in_loop(begun.set))
            )
            await begun.wait()
            fetching.cancel()
            with pytest.raises(asyncio.CancelledError):
                await fetching
            file = b.job.files.get(0, order.slot)
            file.pwrite(bytes(slot.length), 0)
            await unpinned(a)
            assert file.pread(0, slot.length) == bytes(slot.length)

    asyncio.run(body())


def test_a_node_that_fetches_with_all_its_threads_still_sends(shm_path: Path) -> None:
    """Ranks that have changed places: each of two nodes needs what the other one has."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (a, b, _):
            held, done = held_by(a), threading.Event()
            fetching = [asyncio.ensure_future(a.context.workers.urgent(done.wait, 30)) for _ in range(8)]
            order = await b.reserve_slot_for(held)
            try:
                await asyncio.wait_for(fill_slot(b.job, order, held, lambda done: None), 10)
                assert not any(one.done() for one in fetching)
            finally:
                done.set()
                await asyncio.gather(*fetching)

    asyncio.run(body())


def test_a_failed_transfer_stops_the_others_before_it_is_reported() -> None:
    running = 0

    async def wait() -> None:
        nonlocal running
        running += 1
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            running -= 1

    async def fail() -> None:
        await asyncio.sleep(0)
        raise Degraded(f"{running} others were running")

    async def body() -> None:
        context = Mock(streams=StreamBudget(cores=2), settings=Mock(copies_rate=0))
        with pytest.raises(Degraded, match="3 others"):
            await run_transfers(context, [fail, *[wait] * 7])
        assert running == 0

    asyncio.run(asyncio.wait_for(body(), 10))
