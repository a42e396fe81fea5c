"""Copies of another node's shards, and which of them makes way for the next one."""

from __future__ import annotations

import asyncio
import os
import random
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import msgpack
import pytest

from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.model.view import JobView
from baftd.daemon.replication import patches
from baftd.daemon.replication.receiver import ReplicaReceiver
from baftd.daemon.replication.shard_server import offer_shard
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import Degraded, NoRoom, TryAgain, VerificationFailed
from baftd.memory.copy_files import StoredReplica
from baftd.wire.messages.nodes.replication import ReplicateReply, ReplicateRequest
from baftd.wire.messages.nodes.transfer import FetchRequest
from tests.support.bulk_nodes import JOB, FakeControlChannel, Node, two_nodes
from tests.support.images import Slot, default_entries, make_slot


async def begin(node: Node, shard: ShardMetadata) -> JobView:
    """The node learns of the epoch in which the shard was saved."""
    coordinator, job = node.context.coordinator, node.job
    await coordinator.join(JOB, job.machine.inventory())
    plan = await coordinator.plan(JOB, [job.machine.inventory()], world=1)
    view = await coordinator.open_epoch(JOB, shard.token.incarnation, plan, world=1, expected=0)
    assert view.token == shard.token
    return view


async def taking(node: Node, shard: ShardMetadata) -> ReplicaReceiver:
    """The same, and it may take copies in."""
    view = await begin(node, shard)
    node.job.apply(node.job.machine.apply_view(replace(view, version=view.version + 1)))
    return ReplicaReceiver(node.context)


def hold(links: FakeControlChannel, *, once: bool = False) -> tuple[asyncio.Event, asyncio.Event]:
    """No question (`once`: not the first) has an answer before the second event is set; the first tells of one."""
    asked, go_on = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        if not (once and asked.is_set()):
            asked.set()
            await go_on.wait()

    links.before = wait
    return asked, go_on


def keep(shard: ShardMetadata, safe: int, *, node: str = "node-a") -> ReplicateRequest:
    """What a node asks, which knows that step `safe` has copies."""
    shards = msgpack.packb([shard.to_record()])
    return ReplicateRequest(node=node, job=JOB, token=wire_token(shard.token), shards=shards, safe=(1, safe, 1))


def test_the_newest_safe_copy_stays_where_the_node_has_not_heard_that_it_is(shm_path: Path) -> None:
    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, _):
            (held,) = a.job.machine.inventory().shards
            view, shard = await begin(b, held.shard), held.shard
            copied, copying = ReplicatedCheckpoint(CheckpointId(1, 5), 1), CheckpointId(1, 7)
            heard = replace(view, version=view.version + 1, replicated=copied, replicating=copying)
            b.job.apply(b.job.machine.apply_view(heard))
            for step in (5, 7):
                older = replace(shard, step=step)
                place, _ = b.job.replicas.reserve_buffer(older)
                b.job.replicas.release_buffer(0, place, StoredReplica(older, (older.image_length,), ((0, 1),), place))
            assert (await ReplicaReceiver(b.context).receive(b.job, keep(shard, 7))).complete
            assert sorted(copy.shard.step for copy in b.job.replicas) == [7, 9]

    asyncio.run(body())


def test_a_step_is_fetched_once_though_the_one_before_was_given_up(shm_path: Path) -> None:
    """Who waits for the one that was given up leaves the other one alone."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, links):
            (held,) = a.job.machine.inventory().shards
            keeper, shard = await taking(b, held.shard), held.shard
            asked, go_on = hold(links)
            given_up = asyncio.ensure_future(keeper.receive(b.job, keep(replace(shard, step=8), 7)))
            await asyncio.wait_for(asked.wait(), 10)
            asked.clear()
            first = asyncio.ensure_future(keeper.receive(b.job, keep(shard, 7)))
            with pytest.raises(TryAgain, match="was asked for another step"):
                await asyncio.wait_for(given_up, 10)
            await asyncio.wait_for(asked.wait(), 10)
            again = asyncio.ensure_future(keeper.receive(b.job, keep(shard, 7)))
            await asyncio.sleep(0)
            go_on.set()
            assert [(await one).complete for one in (first, again)] == [True, True]
            assert links.asked == 2

    asyncio.run(body())


def test_a_rank_that_has_changed_nodes_does_not_wait_for_the_one_that_was_lost(shm_path: Path) -> None:
    """What came in from there kept the rank's place until the silence was noticed."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, links):
            (held,) = a.job.machine.inventory().shards
            keeper, shard = await taking(b, held.shard), held.shard
            asked, _ = hold(links, once=True)
            silent = asyncio.ensure_future(keeper.receive(b.job, keep(replace(shard, step=8), 7, node="node-x")))
            await asyncio.wait_for(asked.wait(), 10)
            assert (await asyncio.wait_for(keeper.receive(b.job, keep(shard, 7)), 10)).complete
            with pytest.raises(TryAgain, match="was asked for another step"):
                await silent

    asyncio.run(body())


def test_where_there_is_no_room_the_slot_of_the_other_node_is_free_at_once(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else each attempt would keep a slot from training until its ticket has run out."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, _):
            (held,) = a.job.machine.inventory().shards
            view = await begin(b, held.shard)
            b.job.apply(b.job.machine.apply_view(replace(view, version=view.version + 1)))
            monkeypatch.setattr(b.context.memory, "_reserve", 1 << 60)
            with pytest.raises(NoRoom):
                await ReplicaReceiver(b.context).receive(b.job, keep(held.shard, 7))
            for _ in range(200):
                if not a.sending:
                    return
                await asyncio.sleep(0.01)
            pytest.fail("the slot is still pinned")

    asyncio.run(body())


@pytest.mark.parametrize("retried", [True, False])
def test_a_failed_transfer_keeps_its_buffer_until_it_is_obsolete(shm_path: Path, retried: bool) -> None:
    async def body() -> None:
        slot = make_slot(shm_path, step=9)
        async with two_nodes(shm_path, slot) as (a, b, _):
            (held,) = a.job.machine.inventory().shards
            receiver = await taking(b, held.shard)
            a.job.files.get(0, 0).pwrite(b"damage", 0)
            with pytest.raises(VerificationFailed):
                await receiver.receive(b.job, keep(held.shard, 7))
            b.job.replicas.prune()
            assert [(one.checkpoint, one.nbytes > 0) for one in b.job.replicas.idle_buffers()] == [(None, True)]
            if retried:
                a.job.files.get(0, 0).pwrite(slot.image, 0)
                with b.job.replicas.files.buffer(0, 0).open() as kept:
                    assert (await receiver.receive(b.job, keep(held.shard, 7))).complete
                    assert os.pread(kept, slot.length, 0) == slot.image
            view, replicated = b.job.machine.last_view, ReplicatedCheckpoint(slot.checkpoint, 1)
            b.job.apply(b.job.machine.apply_view(replace(view, version=view.version + 1, replicated=replicated)))
            b.job.replicas.prune()
            assert bool(b.job.arena.replicas()) == retried

    asyncio.run(body())


async def with_copy(a: Node, b: Node) -> StoredShard:
    """node-b keeps a copy of what node-a holds."""
    (held,) = a.job.machine.inventory().shards
    view = await begin(b, held.shard)
    b.job.apply(b.job.machine.apply_view(replace(view, version=view.version + 1)))
    assert (await ReplicaReceiver(b.context).receive(b.job, keep(held.shard, 7))).complete
    (copy,) = b.job.replicas.inventory("node-b")
    return copy


def wanted(held: StoredShard) -> FetchRequest:
    """What node-a asks that has lost its shard."""
    shard = held.shard
    return FetchRequest(
        node="node-a", job=JOB, rank=0, epoch=shard.token.epoch, step=shard.step, root=shard.root_digest
    )


def test_a_node_that_fetches_with_all_its_threads_still_sends_its_copies(shm_path: Path) -> None:
    """Also to itself, where the ranks of a lost node go on beside those that it had."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, _):
            held, done = await with_copy(a, b), threading.Event()
            fetching = [asyncio.ensure_future(b.context.workers.urgent(done.wait, 30)) for _ in range(8)]
            try:
                await asyncio.wait_for(offer_shard(b.context, b.job, wanted(held)), 10)
                assert not any(one.done() for one in fetching)
            finally:
                done.set()
                await asyncio.gather(*fetching)

    asyncio.run(body())


def test_a_copy_is_lent_no_longer_where_nobody_waits_for_the_answer(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A start that is given up cancels what the daemon asks itself. What it had pinned was kept for good."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, _):
            held, go_on = await with_copy(a, b), threading.Event()

            def gone(copy: StoredReplica) -> int:
                go_on.wait(10)
                raise FileNotFoundError(2, "No such file")

            monkeypatch.setattr(b.job.replicas.files, "open", gone)
            asked = asyncio.ensure_future(offer_shard(b.context, b.job, wanted(held)))
            await asyncio.sleep(0)
            asked.cancel()
            await asyncio.wait({asked}, timeout=10)
            go_on.set()
            assert asked.cancelled()
            for step in (11, 12):  # into both places: the one that held the copy is written again
                place, old = b.job.replicas.reserve_buffer(replace(held.shard, step=step))
                if place == held.source.place["copy"]:
                    assert old is not None
                b.job.replicas.release_buffer(
                    0, place, StoredReplica(replace(held.shard, step=step), (1,), ((0, 1),), place)
                )

    asyncio.run(body())


def test_only_the_newest_step_that_was_asked_for_is_fetched(shm_path: Path) -> None:
    """Two that are asked for while the one before them is still being stopped."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, links):
            (held,) = a.job.machine.inventory().shards
            keeper, shard = await taking(b, held.shard), held.shard
            asked, _ = hold(links, once=True)
            given_up = asyncio.ensure_future(keeper.receive(b.job, keep(replace(shard, step=7), 5)))
            await asyncio.wait_for(asked.wait(), 10)
            both = [asyncio.ensure_future(keeper.receive(b.job, keep(replace(shard, step=step), 5))) for step in (8, 9)]
            results = await asyncio.wait_for(asyncio.gather(given_up, *both, return_exceptions=True), 10)
            assert [type(one) for one in results] == [TryAgain, TryAgain, ReplicateReply], results

    asyncio.run(body())


def test_copies_of_other_ranks_are_not_those_that_were_asked_for(shm_path: Path) -> None:
    """The same step, and the same node: a newer start has put another rank there."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, b, links):
            (held,) = a.job.machine.inventory().shards
            keeper, shard = await taking(b, held.shard), held.shard
            asked, go_on = hold(links)
            former = asyncio.ensure_future(keeper.receive(b.job, keep(shard, 7)))
            await asyncio.wait_for(asked.wait(), 10)
            now = asyncio.ensure_future(keeper.receive(b.job, keep(replace(shard, rank=1), 7)))
            await asyncio.sleep(0)
            go_on.set()
            with pytest.raises(Degraded, match="no longer holds a verified shard of rank 1, step 9"):
                await asyncio.wait_for(now, 10)
            await asyncio.wait({former}, timeout=10)
            assert former.done()
            former.exception()

    asyncio.run(body())


FROZEN = 9 << 20


class Sender:
    """Replicates successive steps with one large tensor to a node, each from a new sending node."""

    def __init__(self, directory: Path, holder: Node, links: FakeControlChannel) -> None:
        self._directory, self._holder, self._links = directory, holder, links
        self.touched = 0
        """Rows of 256 bytes of the large tensor that each step changes."""
        self.keeps_previous = True

    def slot(self, step: int, frozen: int = 0) -> Slot:
        table = bytearray(random.Random(frozen).randbytes(FROZEN))
        for rng in map(random.Random, range(10, step + 1)):
            for row in rng.sample(range(FROZEN // 256), self.touched):
                table[256 * row] ^= 1
        contents = {"model.embedding": bytes(table)}
        # Rank 1 never reports, so no step is committed and the previous one stays in its slot.
        return make_slot(self._directory, step=step, world=2, entries=default_entries(large=FROZEN), contents=contents)

    async def replicate(self, step: int, frozen: int = 0) -> ReplicateReply:
        """Replicate a step and check the bytes of the new replica."""
        slot, node, name, job = self.slot(step, frozen), Node(), f"node-{step}", self._holder.job
        (self._directory / name).mkdir()
        await node.start(
            name,
            self._directory / name,
            self._links,
            slot,
            previous=self.slot(step - 1) if self.touched and self.keeps_previous else None,
        )
        try:
            (held,) = (one for one in node.job.machine.inventory().shards if one.shard.step == step)
            if job.token is None:
                await taking(self._holder, held.shard)
            receiver, request = ReplicaReceiver(self._holder.context), keep(held.shard, step - 1, node=name)
            while not (reply := await receiver.receive(job, request)).complete:
                pass
        finally:
            await node.stop()
        assert self.file(step).read_bytes() == slot.image
        return reply

    def file(self, step: int) -> Path:
        (replica,) = (replica for replica in self._holder.job.replicas if replica.shard.step == step)
        return Path(self._holder.job.arena.replica_path(0, replica.buffer))

    def damage(self, step: int) -> None:
        with self.file(step).open("r+b") as file:
            file.seek(1 << 20)
            file.write(b"damage")


def test_unchanged_chunks_are_not_fetched_again(shm_path: Path) -> None:
    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (_, b, links):
            sender = Sender(shm_path, b, links)
            assert (await sender.replicate(10)).fetched > FROZEN
            for step in (11, 12, 13):  # first copied from the other buffer, then found in place
                previous = sender.file(step - 1).read_bytes()
                reply = await sender.replicate(step)
                assert reply.fetched == len(previous) - reply.reused <= len(previous) - FROZEN
                assert sender.file(step - 1).read_bytes() == previous
            assert (await sender.replicate(14, frozen=1)).fetched > FROZEN
            assert (await sender.replicate(15)).reused >= FROZEN  # only the overwritten buffer has it

    asyncio.run(body())


@pytest.mark.parametrize(("damaged", "refetched"), [([10], 0), ([11], 0), ([10, 11], 4 << 20)])
def test_a_damaged_chunk_is_not_reused(shm_path: Path, damaged: list[int], refetched: int) -> None:
    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (_, b, links):
            sender = Sender(shm_path, b, links)
            await sender.replicate(10)
            intact = await sender.replicate(11)
            for step in damaged:
                sender.damage(step)
            reply = await sender.replicate(12)
            assert (reply.fetched, reply.reused) == (intact.fetched + refetched, intact.reused - refetched)

    asyncio.run(body())


@pytest.mark.parametrize("case", ["sparse", "several offers", "damaged base", "base not in a slot", "dense"])
def test_a_sparse_table_is_sent_as_patches(shm_path: Path, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    if case == "several offers":
        monkeypatch.setattr(patches, "OFFER_BYTES", 1)
    in_full = {"damaged base": 4 << 20, "base not in a slot": FROZEN, "dense": FROZEN}.get(case, 0)

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (_, b, links):
            sender = Sender(shm_path, b, links)
            sender.touched = FROZEN // 256 // (1 if case == "dense" else 100)
            sender.keeps_previous = case != "base not in a slot"
            size = (await sender.replicate(10)).fetched
            if case == "damaged base":
                sender.damage(10)
            previous = sender.file(10).read_bytes()
            reply = await sender.replicate(11)
            assert in_full < reply.fetched < in_full + 0.015 * FROZEN
            assert reply.fetched + reply.reused == size
            assert sender.file(10).read_bytes() == previous

    asyncio.run(body())


@pytest.mark.parametrize("sparse", [range(0), range(1001, 2003), range(11_900, 12_000)])
def test_a_large_shard_is_compared_only_where_probes_find_patches(
    sparse: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetcher, examined = patches.PatchFetcher(Mock(lengths=[1] * 12_000), (), ()), []
    fetcher.candidates, fetcher._base = list(range(12_000)), Mock()

    def receive(transfer: object, offer: object, batch: list[int], limiter: object) -> list[tuple[int, bytes]]:
        examined.extend(batch)
        return [(number, b"") for number in batch if number in sparse]

    monkeypatch.setattr(patches, "_receive_patches", receive)
    monkeypatch.setattr(fetcher, "_apply", lambda *_: True)
    transfer = Mock(for_patches=lambda request: Mock(request_offer=lambda: Mock(examined=len(request.chunks))))
    assert fetcher.fetch(transfer, MagicMock(), -1, Mock(), Mock()) == set(sparse)
    assert len(examined) <= patches.PROBED_CHUNKS + len(sparse) + 100
