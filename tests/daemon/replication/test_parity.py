"""Parity between daemons: members that disagree, die or come back, shards of all sizes, flipped bits."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from baftd.checkpoint.model.ids import FencingToken, ReplicatedCheckpoint
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication import parity_decoder
from baftd.daemon.replication.parity_decoder import PartUnavailable
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.slots import parity_store
from baftd.daemon.slots.parity_store import ParityStore
from baftd.errors import Degraded, TryAgain, Unreachable, VerificationFailed
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.replication import ReplicateReply
from baftd.wire.messages.nodes.transfer import RebuildOffer
from tests.support.parity_nodes import Group, parity_group

MIB = 1 << 20


@pytest.mark.sample("3")
@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes",
    [
        {"a": 0, "b": 0},
        {"a": 3 * MIB, "b": 0, "c": 70 * MIB},
        {"a": 9 * MIB, "b": 5 * MIB + 1, "c": 0, "d": 12 * MIB, "e": 1000},
    ],
    ids=len,
)
def test_each_member_comes_back(shm_path: Path, sizes: dict[str, int]) -> None:
    """In portions where it is large; wherever it is needed: on a new node, or on one of the group."""

    async def body() -> None:
        async with parity_group(shm_path, sizes) as group:
            names = list(sizes)
            assert await group.encode(names) == [None] * len(names) ** 2
            new = await group.add("new", None)
            for lost in names:
                node = group.nodes.pop(lost)
                held = group.source(lost)
                assert held is not None
                assert await group.restore(lost, held, new)
                assert await group.restore(lost, held, group.nodes[names[names.index(lost) - 1]])
                group.nodes[lost] = node

    asyncio.run(body())


def test_members_that_name_different_groups_make_no_parity(shm_path: Path) -> None:
    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 1000)) as group:
            wrong = asyncio.ensure_future(group.request("b", group.says("a", "ab"), timeout=5))
            await asyncio.sleep(0)
            with pytest.raises(TryAgain, match="at step 8: node b proposes a, b, c, node a proposes a, b"):
                await group.request("b", group.says("b", "abc"), timeout=5)
            await wrong
            assert not any(node.job.parity.inventory() for node in group.nodes.values())
            assert await group.encode("abc") == [None] * 9  # once they agree
            assert group.source("a") is not None

    asyncio.run(body())


def test_who_waits_for_a_member_that_agrees_with_others_is_told(shm_path: Path) -> None:
    """Not that its shards are protected."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 1000)) as group:
            waits = asyncio.ensure_future(group.request("b", group.says("a", "ab"), timeout=5))
            await asyncio.sleep(0)
            assert await group.encode("bc") == [None] * 4
            with pytest.raises(TryAgain, match="at step 8: node a proposes a, b, node b proposes b, c"):
                await waits
            assert group.source("a") is None
            assert group.source("b") is not None

    asyncio.run(body())


def test_a_member_without_room_is_named_to_the_others(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They say why there is no parity, and it is not their memory that is full."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 1000)) as group:
            parity = group.nodes["b"].job.parity
            monkeypatch.setattr(parity._memory, "_reserve", 1 << 60)
            problems = {str(one) for one in await group.encode("abc") if one is not None}
            assert len(problems) == 1
            assert problems.pop().startswith("on node b, own slots 48.0 KiB + parity ")

    asyncio.run(body())


def test_a_node_is_in_one_group_for_each_step(shm_path: Path) -> None:
    """Else the next step would be written over parity that somebody counts on."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 1000)) as group:
            assert await group.encode("ab") == [None] * 4
            for node in "ab":
                with pytest.raises(Degraded, match=f"node {node} has already encoded parity of step 8 for a, b"):
                    await group.request(node, group.says("c", f"{node}c"), timeout=5)
            with pytest.raises(Degraded, match=r"already encoded parity .* for a, b"):  # another order is another group
                await group.request("a", group.says("b", "ba"), timeout=5)
            assert group.source("a") is not None

    asyncio.run(body())


def test_what_a_start_begins_from_is_protected_anew(shm_path: Path) -> None:
    """Also for a group that nodes have left, or come to. Until that is whole everywhere, what was made before counts:
    the next step is never written over the parity that brings a shard back."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abcd", 1000)) as group:
            checkpoint = group.slots["a"].checkpoint
            assert await group.encode("abc") == [None] * 9
            for start, names in ((2, "bcd"), (3, "bcd")):  # the same group may hold other ranks
                group.start_again()
                assert await group.encode(names) == [None] * 9
                with pytest.raises(Degraded, match=f"has already encoded parity of step 8 for {', '.join(names)}"):
                    await group.request("b", group.says("c", "bc"), timeout=5)
                assert group.source("b") is not None
                parity, core = group.nodes["b"].job.parity, group.nodes["b"].job.machine
                for counts in (start - 1, start):
                    core.learn_replicated(ReplicatedCheckpoint(checkpoint, counts))
                    kept = dict(parity._blocks)
                    assert {one.attempt_epoch for one in kept.values()} == {start - 1, start}
                    place = parity.reserve_buffer()  # for the next step, which does not come
                    assert [one.attempt_epoch for one in parity._blocks.values()] == [counts]
                    parity.release_buffer(place, kept[place])

    asyncio.run(body())


def test_a_group_goes_on_without_a_member_that_dies_while_it_is_made(shm_path: Path) -> None:
    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abcd", 6 * MIB)) as group:
            asked = 0

            async def dies() -> None:
                nonlocal asked
                asked += 1
                if asked == 3:  # before anybody has got anything of it
                    dead = group.nodes.pop("d")
                    assert dead.context.bulk is not None
                    bulk, dead.context.bulk = dead.context.bulk, None
                    await asyncio.to_thread(bulk.close)

            group.before = dies
            answers = await group.encode("abcd")
            assert any(isinstance(answer, Unreachable) for answer in answers)
            assert all(answer is None or isinstance(answer, Unreachable | Degraded) for answer in answers)
            assert group.source("a") is None
            assert await group.encode("abc") == [None] * 9
            new = await group.add("new", None)
            group.nodes.pop("a")
            held = group.source("a")
            assert held is not None
            assert await group.restore("a", held, new)

    asyncio.run(body())


async def _lose(group: Group, lost: str) -> None:
    assert await group.encode(list(group.nodes)) == [None] * len(group.nodes) ** 2
    group.nodes.pop(lost)


def test_a_node_that_goes_while_a_shard_is_rebuilt_is_named(shm_path: Path) -> None:
    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abcd", 6 * MIB)) as group:
            await _lose(group, "a")
            held, new = group.source("a"), await group.add("new", None)
            assert held is not None
            group.nodes.pop("c")
            assert group.source("a") is None
            with pytest.raises(PartUnavailable) as caught:
                await group.restore("a", held, new)
            assert caught.value.node == "c"

    asyncio.run(body())


def test_a_flipped_bit_is_never_restored(shm_path: Path) -> None:
    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 6 * MIB)) as group:
            await _lose(group, "a")
            held, new = group.source("a"), await group.add("new", None)
            assert held is not None
            for path in (shm_path / "b").rglob("parity-[01]"):
                with path.open("r+b") as file:
                    file.seek(2 * MIB)
                    (byte,) = file.read(1)
                    file.seek(2 * MIB)
                    file.write(bytes([byte ^ 16]))
            with pytest.raises(PartUnavailable) as caught:
                await group.restore("a", held, new)
            assert caught.value.node == "b"
            assert isinstance(caught.value.error, VerificationFailed)

    asyncio.run(body())


def test_a_daemon_that_starts_again_still_has_its_parity(shm_path: Path) -> None:
    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 3 * MIB)) as group:
            await _lose(group, "a")
            for node in group.nodes.values():
                job = node.job
                before = job.parity.inventory()
                job.parity = ParityStore(job.machine, job.arena, node.context.memory)
                assert job.parity.inventory() == before != ()
            held, new = group.source("a"), await group.add("new", None)
            assert held is not None
            assert await group.restore("a", held, new)

    asyncio.run(body())


@pytest.mark.parametrize(("needed", "allocated"), [(12, 12), (11, 12), (8, 8), (6, 6), (13, 13)])
def test_a_buffer_is_reused_only_for_a_block_of_about_its_size(shm_path, needed, allocated):
    async def body():
        async with parity_group(shm_path, {"a": 0, "b": 0}) as group:
            node = group.nodes["a"]
            store, threads = node.job.parity, node.context.workers.background_threads
            for size in (12, needed):
                index = store.reserve_buffer()
                store.prepare_buffer(index, size * MIB, threads, lambda nbytes: None)
                store.release_buffer(index, None)
            assert [buffer.nbytes for buffer in store.idle_buffers()] == [allocated * MIB]

    asyncio.run(body())


def test_memory_of_a_portion_that_cannot_be_offered_is_used_again(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt would take 32 MiB for good."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("ab", 1000)) as group:
            await _lose(group, "a")
            held, new, made = group.source("a"), await group.add("new", None), []
            bulk = group.nodes["b"].context.bulk
            assert held is not None
            assert bulk is not None
            make = parity_store.ScratchBuffer
            monkeypatch.setattr(parity_store, "ScratchBuffer", lambda fd, size: made.append(size) or make(fd, size))

            def refuse(*args: object, **more: object) -> bytes:
                raise TryAgain("too many shards on offer.")

            monkeypatch.setattr(bulk, "offer", refuse)
            for attempt in range(3):
                with pytest.raises(PartUnavailable, match="too many"):
                    await group.restore("a", held, new, slot=attempt)
            assert len(made) == 1

    asyncio.run(body())


def test_what_was_rebuilt_for_a_node_that_has_gone_is_forgotten(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However long it took."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 1000)) as group:
            await _lose(group, "a")
            held, new, asked, go_on = group.source("a"), await group.add("new", None), asyncio.Event(), asyncio.Event()
            assert held is not None

            async def hold() -> None:
                asked.set()
                await go_on.wait()

            group.before = hold
            monkeypatch.setattr(parity_decoder, "RESULT_TTL", 0.01)
            restoring = asyncio.ensure_future(group.restore("a", held, new))
            await asyncio.wait_for(asked.wait(), 10)
            restoring.cancel()
            await asyncio.wait({restoring}, timeout=10)
            await asyncio.sleep(0.05)  # they are still at work
            assert any(one._tasks for one in group.rebuilders.values())
            go_on.set()
            for _ in range(1000):
                if not any(one._tasks for one in group.rebuilders.values()):
                    return
                await asyncio.sleep(0.01)
            pytest.fail("it is still kept")

    asyncio.run(body())


def test_a_member_that_lies_about_where_its_part_lies_is_found_out(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each chunk is what its digest says, and the shard would not be."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 9 * MIB)) as group:
            await _lose(group, "a")
            held, new, truth = group.source("a"), await group.add("new", None), group.request
            assert held is not None

            async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
                reply = await truth(node, message, timeout=timeout)
                if isinstance(reply, RebuildOffer) and reply.start:
                    return msgspec.structs.replace(reply, start=reply.start - 4096)
                return reply

            monkeypatch.setattr(group, "request", ask)
            with pytest.raises(VerificationFailed, match="b, c decodes to a different shard"):
                await group.restore("a", held, new)

    asyncio.run(body())


def test_a_second_attempt_does_not_wait_for_what_the_first_one_lacked(shm_path: Path) -> None:
    """The first was given up, and the shard that has to be taken out of the parity lies elsewhere by now."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("abc", 1000)) as group:
            await _lose(group, "a")
            held, new, asked, truth = (
                group.source("a"),
                await group.add("new", None),
                asyncio.Event(),
                group.request,
            )
            assert held is not None

            async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
                if node == "silent":
                    asked.set()
                    await asyncio.sleep(2)
                    raise Unreachable("node silent does not answer.")
                return await truth(node, message, timeout=timeout)

            group.request = ask  # type: ignore[method-assign]
            elsewhere = [[rank, "silent"] for rank, _ in held.source.place["others"]]
            before = replace(held, source=replace(held.source, place={**held.source.place, "others": elsewhere}))
            first = asyncio.ensure_future(group.restore("a", before, new, slot=0))
            await asyncio.wait_for(asked.wait(), 10)
            first.cancel()
            await asyncio.wait({first}, timeout=10)
            assert await group.restore("a", held, new)

    asyncio.run(body())


@pytest.mark.slow
def test_a_members_report_from_an_older_attempt_is_ignored(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its ranks may be others now, of the same step: what the newer start began from."""

    async def body() -> None:
        async with parity_group(shm_path, dict.fromkeys("ab", 1000)) as group:
            assert group.says("a", "ab").token == group.says("b", "ab").token
            reply = await group.request("b", group.says("a", "ab"), timeout=5)
            assert reply == ReplicateReply()
            token = FencingToken(1, "cd" * 16)
            monkeypatch.setattr(LocalJob, "token", token)
            again = msgspec.structs.replace(group.says("b", "ab"), token=wire_token(token))
            assert await group.request("b", again, timeout=5) == ReplicateReply()
            assert not group.nodes["b"].job.parity.inventory()

    asyncio.run(body())
