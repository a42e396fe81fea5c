"""Test node loss, and a Redis server that is down, slow, emptied, password-protected or failed over."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import pytest

from baftd.checkpoint.commit.events import (
    CheckpointCommitted,
    CommitPolicy,
    CommitWithdrawn,
    CoordinatorEvent,
    NodeNotJoined,
    PublishView,
)
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import ShardInventory, ShardMetadata
from baftd.checkpoint.model.records import checkpoint_record
from baftd.checkpoint.model.reports import ShardReport, Verdict
from baftd.checkpoint.model.view import JobView
from baftd.coordination.inprocess import InProcessCoordinator
from baftd.coordination.owner import Owner
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address
from baftd.daemon.runtime.state_files import JournalFiles
from baftd.errors import BaftError, TryAgain, Unreachable, UsageError
from scripts.harness.daemon import NEVER
from scripts.harness.redis_server import RedisServer, free_port
from tests.support.fakes.linked_node import until

T = TypeVar("T")
START = "a" * 32


@pytest.fixture
def own_server() -> Iterator[RedisServer]:
    """One that may be killed."""
    with RedisServer() as server:
        yield server


@dataclass
class Node:
    """A node's coordinator, and what it hears."""

    name: str
    life: str
    coordinator: RedisCoordinator
    heard: list[CoordinatorEvent] = field(default_factory=list)

    def news(self, kind: type[T]) -> list[T]:
        return [one for one in self.heard if isinstance(one, kind)]

    def inventory(self, view: JobView | None = None) -> ShardInventory:
        return ShardInventory(self.name, self.life, (), view.lineage if view else (), 7 if view else 0)

    async def say(self, token: FencingToken, rank: int, step: int) -> Verdict:
        shard = ShardMetadata(token, rank, 2, step, step, b"tree", b"%d/%d" % (rank, step), 1)
        store = (await self.coordinator.view("gpt")).store
        (answer,) = await self.coordinator.report(
            "gpt", [ShardReport(store, self.name, self.life, shard, "memory", step, (step,))]
        )
        return answer.verdict


@asynccontextmanager
async def node(name: str, address: str | Address, *, life: str = "1" * 32, lease: float = 10.0) -> AsyncIterator[Node]:
    bits = itertools.count(1)
    found = address if isinstance(address, Address) else Address(address)
    coordinator = RedisCoordinator(
        found, policy=CommitPolicy(), lease=lease, random_bits=lambda: next(bits), clock=time.monotonic
    )
    made = Node(name, life, coordinator)
    try:
        await coordinator.start(NodeInfo(name, life), lambda job, news: made.heard.append(news))
        yield made
    finally:
        await coordinator.close()


async def start_job(*nodes: Node) -> FencingToken:
    for one in nodes:
        await one.coordinator.join("gpt", one.inventory())
    first = nodes[0].coordinator
    plan = await first.plan("gpt", [], world=2, fresh=True)
    view = await first.open_epoch("gpt", START, plan, world=2, expected=(await first.history("gpt")).epoch)
    assert view.token is not None
    return view.token


async def again(work: Callable[[], Awaitable[T]]) -> T:
    """As a daemon does it: what was not answered is asked again."""
    for _ in range(500):
        try:
            return await work()
        except Unreachable:
            await asyncio.sleep(0.02)
    raise AssertionError("the server does not come back")


def run(story: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(story(), 60)

    asyncio.run(bounded())


@pytest.mark.smoke
def test_two_nodes_commit_together_and_one_that_falls_silent_is_lost(redis_server: RedisServer) -> None:
    redis_server.empty()

    async def story() -> None:
        async with node("n0", redis_server.url, lease=1.0) as a:
            async with node("n1", redis_server.url, lease=1.0) as b:
                token = await start_job(a, b)
                assert await a.say(token, 0, 1) is Verdict.PENDING
                assert await b.say(token, 1, 1) is Verdict.COMMITTED
                await until(lambda: bool(a.news(CheckpointCommitted)), "the other node hears of the commit")
                assert (
                    a.news(CheckpointCommitted)
                    == b.news(CheckpointCommitted)
                    == [CheckpointCommitted(CheckpointId(1, 1), "memory")]
                )
                assert [(one.info.name, one.alive) for one in await a.coordinator.nodes()] == [
                    ("n0", True),
                    ("n1", True),
                ]
                assert {await one.coordinator.lead("gpt") for one in (b, a)} == {"n1"}
            await until(lambda: bool(a.news(CommitWithdrawn)), "the shards of the node that is gone are withdrawn")
            (withdrawn,) = a.news(CommitWithdrawn)
            assert withdrawn.ranks == (1,)
            assert "node n1 is lost" in withdrawn.reason
            assert await a.coordinator.lead("gpt") == "n0"

    run(story)


def test_a_daemon_that_was_frozen_joins_and_reports_again(redis_server: RedisServer) -> None:
    redis_server.empty()

    async def story() -> None:
        async with node("n0", redis_server.url, lease=1.0) as a, node("n1", redis_server.url, lease=1.0) as b:
            token = await start_job(a, b)
            assert await b.say(token, 1, 1) is Verdict.PENDING
            assert b.coordinator._heartbeat_task is not None
            b.coordinator._heartbeat_task.cancel()  # as if it was stopped
            assert await a.say(token, 0, 2) is Verdict.PENDING
            with redis_server.client() as client:
                await until(lambda: not client.hexists("baft:{gpt}:nodes", "n1"), "the other node takes it for lost")
            await b.coordinator._heartbeat()
            assert b.news(NodeNotJoined) == [NodeNotJoined("n1", b.life)]
            assert await b.say(token, 1, 2) is Verdict.UNKNOWN
            await b.coordinator.join("gpt", b.inventory())
            assert await b.say(token, 1, 2) is Verdict.COMMITTED

    run(story)


@pytest.mark.parametrize("empty", [False, True], ids=["with its data", "empty"])
def test_a_server_that_is_started_again_is_another_store(own_server: RedisServer, empty: bool) -> None:
    async def story() -> None:
        async with node("n0", own_server.url) as a, node("n1", own_server.url) as b:
            token = await start_job(a, b)
            await a.say(token, 0, 1)
            await b.say(token, 1, 1)
            before = await a.coordinator.view("gpt")
            await asyncio.to_thread(own_server.kill)
            with pytest.raises(Unreachable, match="is unreachable"):
                await a.coordinator.view("gpt")
            assert not a.coordinator.health().reachable
            await asyncio.to_thread(own_server.restart, empty=empty)
            after = await again(lambda: a.coordinator.view("gpt"))
            assert a.coordinator.health().reachable
            assert after.store > before.store
            assert after.committed is None, "nobody has said yet that it still holds anything"
            assert (after.lineage == before.lineage) is not empty
            for one in (a, b):  # what daemons do when they see another store
                await again(lambda one=one: one.coordinator.join("gpt", one.inventory(before)))  # type: ignore[misc]
            assert (await b.coordinator.view("gpt")).lineage == before.lineage
            assert await a.say(token, 0, 1) is Verdict.PENDING
            assert await b.say(token, 1, 1) is Verdict.COMMITTED
            await until(lambda: a.news(PublishView)[-1].view.committed == CheckpointId(1, 1), "news go on")

    run(story)


def test_who_asks_after_the_server_was_started_again_is_answered(own_server: RedisServer) -> None:
    async def story() -> None:
        async with node("n0", own_server.url) as a:
            token = await start_job(a)
            await asyncio.to_thread(own_server.restart)
            assert (await a.coordinator.view("gpt")).token == token
            await asyncio.to_thread(own_server.restart)
            assert [one.info.name for one in await a.coordinator.nodes()] == ["n0"]

    run(story)


def test_emptied_under_a_running_job(redis_server: RedisServer) -> None:
    async def story() -> None:
        async with node("n0", redis_server.url) as a:
            await start_job(a)
            before = await a.coordinator.view("gpt")
            redis_server.empty()
            after = await a.coordinator.view("gpt")
            assert (after.store > before.store, after.lineage) == (True, ())
            joined = await a.coordinator.join("gpt", a.inventory(before))
            assert joined.view.token == before.token
            assert (await a.coordinator.history("gpt")).highest_step == 7

    run(story)


def test_an_answer_is_that_of_the_store_that_gave_it(redis_server: RedisServer) -> None:
    """A server that is emptied after it has answered, before the news of it were read, has heard nothing."""
    redis_server.empty()

    async def story() -> None:
        async with node("n0", redis_server.url) as a, node("n1", redis_server.url) as b:
            token = await start_job(a, b)
            before = await a.coordinator.view("gpt")
            await a.say(token, 0, 1)
            assert b.coordinator._events is not None
            reached, waits = asyncio.Event(), b.coordinator._events.wait_for_entry

            async def reads_late(job: str, entry: str) -> None:
                b.coordinator._events.wait_for_entry = waits  # type: ignore[method-assign, union-attr]
                reached.set()
                await until(lambda: b.coordinator._jobs.cached("gpt").store > before.store, "the new store is known")

            b.coordinator._events.wait_for_entry = reads_late  # type: ignore[method-assign]
            shard = ShardMetadata(token, 1, 2, 1, 1, b"tree", b"1/1", 1)
            said = ShardReport(before.store, "n1", b.life, shard, "memory", 1, (1,))
            answers = asyncio.ensure_future(b.coordinator.report("gpt", [said]))
            await reached.wait()
            redis_server.empty()
            await b.coordinator.view("gpt")
            (answer,) = await answers
            assert (answer.verdict, answer.view.store) == (Verdict.COMMITTED, before.store)

    run(story)


def test_a_replica_that_takes_over_without_the_last_writes(own_server: RedisServer) -> None:
    async def story() -> None:
        with RedisServer() as replica:
            socket = Path("/tmp") / f"{own_server.base.name}.sock"
            try:
                socket.symlink_to(own_server.socket)
                async with node("n0", f"unix://{socket}") as a, node("n1", f"unix://{socket}") as b:
                    token = await start_job(a, b)
                    before = await a.coordinator.view("gpt")
                    _copy(own_server, replica)
                    await a.say(token, 0, 1)
                    await b.say(token, 1, 1)  # committed here, and never heard of there
                    socket.unlink()
                    socket.symlink_to(replica.socket)
                    await asyncio.to_thread(own_server.kill)
                    after = await again(lambda: a.coordinator.view("gpt"))
                    assert after.store > before.store
                    assert (after.lineage, after.committed) == (before.lineage, None)
                    for one in (a, b):
                        await again(lambda one=one: one.coordinator.join("gpt", one.inventory()))  # type: ignore[misc]
                    assert await a.say(token, 0, 1) is Verdict.PENDING
                    assert await b.say(token, 1, 1) is Verdict.COMMITTED
            finally:
                socket.unlink(missing_ok=True)

    run(story)


def _copy(source: RedisServer, target: RedisServer) -> None:
    """What replication has brought over until the link broke."""
    with source.client() as there, target.client() as here:
        for key in there.keys("*"):
            here.restore(key, 0, there.dump(key))


def test_first_replica_does_not_lock_daemons_out() -> None:
    """Attaching it changes the replication ID, which open connections do not notice."""

    async def story() -> None:
        async with node("n0", primary.url) as early:
            with primary.client() as client, replica.client() as other:
                before = client.info("replication")["master_replid"]
                other.replicaof("127.0.0.1", primary.port)
                await until(lambda: client.info("replication")["master_replid"] != before, "the replica attaches")
            async with node("n1", primary.url) as late:
                token = await start_job(late, early)
                assert await early.say(token, 0, 1) is Verdict.PENDING
                assert await late.say(token, 1, 1) is Verdict.COMMITTED

    with RedisServer(tcp=True) as primary, RedisServer() as replica:
        run(story)


def test_job_that_an_older_release_locked_is_unlocked(own_server: RedisServer) -> None:
    async def story() -> None:
        async with node("n0", own_server.url) as a:
            token = await start_job(a)
            before = await a.coordinator.view("gpt")
            with own_server.client() as client:
                current = client.hget("baft:{gpt}:state", "server")
                client.hset("baft:{gpt}:state", mapping={"server": "outdated", "former": current})
                after = await a.coordinator.view("gpt")
                assert (after.token, after.store > before.store) == (token, True)
                # Older daemons are let in again, and those with the outdated identity reconnect.
                assert client.hmget("baft:{gpt}:state", "server", "former") == [current, b"outdated"]

    run(story)


@pytest.mark.parametrize(
    ("breaks", "mends", "kind", "why"),
    [
        (["CONFIG SET maxmemory 1"], "CONFIG SET maxmemory 0", "full", "memory is full"),
        (["REPLICAOF 127.0.0.1 {port}"], "REPLICAOF NO ONE", "read_only", "read-only replica"),
        (["CONFIG SET save 3600_1", "BGSAVE"], "CONFIG SET save _", "failing", "cannot write to its disk"),
        (["CONFIG SET min-replicas-to-write 1"], "CONFIG SET min-replicas-to-write 0", "read_only", "too few"),
        (["ACL SETUSER default -@scripting"], "ACL SETUSER default +@all", "failing", "lacks a permission"),
        (["CONFIG SET requirepass x", "CLIENT KILL TYPE normal"], "ACL SETUSER default nopass", "failing", "password"),
        pytest.param(["CLIENT PAUSE 60000 WRITE"], "CLIENT UNPAUSE", "hung", "not answer", marks=pytest.mark.slow),
    ],
)  # fmt: skip
def test_health_names_the_cause_until_it_is_gone(breaks: list[str], mends: str, kind: str, why: str) -> None:
    async def story() -> None:
        async with node("n0", server.url, lease=0.3) as a:
            with server.client() as client:

                def send(command: str) -> None:
                    words = command.format(port=free_port()).split()
                    client.execute_command(*(word.replace("_", " ").strip() for word in words))

                server.data.rmdir()  # saving fails
                for command in breaks:
                    send(command)
                await until(lambda: why in a.coordinator.health().why, f"health says {why!r}")
                await asyncio.sleep(0.2)
                with pytest.raises(Unreachable, match=why):  # A read must not make it look healthy.
                    await a.coordinator.jobs()
                assert (a.coordinator.health().reachable, a.coordinator.health().kind) == (False, kind)
                send(mends)
            await until(lambda: a.coordinator.health().reachable, "it recovers without a call")

    with RedisServer(append_only=False) as server:
        run(story)


def test_a_slow_server_is_not_waited_for(redis_server: RedisServer) -> None:
    redis_server.empty()

    async def story() -> None:
        async with node("n0", redis_server.url) as a:
            await start_job(a)
            redis_server.pause(3.0)
            asked = [a.coordinator.view("gpt") for _ in range(20)]
            answers = await asyncio.gather(*asked, return_exceptions=True)
            assert all(isinstance(answer, Unreachable) for answer in answers), "a request outwaited the pause"
            health = a.coordinator.health()
            assert (health.reachable, bool(health.why)) == (False, True)
            assert (await again(lambda: a.coordinator.view("gpt"))).token is not None

    run(story)


def test_passwords_and_users(own_server: RedisServer) -> None:
    with own_server.client() as client:
        client.execute_command("ACL", "SETUSER", "baftd", "on", ">secret", "~baft:*", "+@all", "-@dangerous", "+info")
        client.execute_command("ACL", "SETUSER", "default", "off")
    url = own_server.url.replace("unix://", "unix://baftd:wrong@")

    async def story() -> None:
        with pytest.raises(UsageError, match="rejected the user or password") as refused:
            async with node("n0", url):
                pass
        assert "wrong" not in str(refused.value).replace("WRONGPASS", "")
        async with node("n0", Address(url, "secret")) as a:
            await start_job(a)
            assert "secret" not in a.coordinator.name
            assert "wrong" not in a.coordinator.name

    run(story)


def test_two_daemons_cannot_have_one_name(redis_server: RedisServer) -> None:
    redis_server.empty()

    async def story() -> None:
        async with node("n0", redis_server.url, lease=1.0):
            with pytest.raises(TryAgain, match="a daemon for node 'n0' is already running"):
                async with node("n0", redis_server.url, life="2" * 32, lease=1.0):
                    pass
        async with node("n0", redis_server.url, life="2" * 32, lease=1.0):
            pass

    run(story)


def test_a_daemon_that_was_stopped_is_not_lost(redis_server: RedisServer) -> None:
    """Until its lease is over it may be back as if nothing had been; with new memory it need not wait for that."""
    redis_server.empty()

    async def story() -> None:
        async with node("n0", redis_server.url) as a:

            async def seen() -> tuple[str, bool, bool]:
                (lease,) = [one for one in await a.coordinator.nodes() if one.info.name == "n1"]
                return lease.info.incarnation, lease.alive, lease.stopped

            async with node("n1", redis_server.url, lease=NEVER):
                assert await seen() == ("1" * 32, True, False)
            assert await seen() == ("1" * 32, True, True)
            async with node("n1", redis_server.url, life="2" * 32):
                assert await seen() == ("2" * 32, True, False)

    run(story)


def test_a_daemon_starts_without_the_server_and_finds_it_later(own_server: RedisServer) -> None:
    async def story() -> None:
        await asyncio.to_thread(own_server.kill)
        async with node("n0", own_server.url, lease=1.0) as a:
            await asyncio.to_thread(own_server.start)
            await again(lambda: start_job(a))
            for _ in range(200):
                if await a.coordinator.nodes():
                    return
                await asyncio.sleep(0.05)
            raise AssertionError("it does not register")

    run(story)


def test_a_job_of_one_node_is_adopted(redis_server: RedisServer, tmp_path: Path) -> None:
    redis_server.empty()

    async def begin(coordinator: Any, incarnation: str) -> None:
        plan = await coordinator.plan("gpt", [], world=2, fresh=True)
        expected = (await coordinator.history("gpt")).epoch
        await coordinator.open_epoch("gpt", incarnation, plan, world=2, expected=expected)

    async def story() -> None:
        alone = InProcessCoordinator(
            tmp_path, policy=CommitPolicy(), files=JournalFiles(), random_bits=lambda: 1, clock=lambda: 0.0
        )
        await alone.start(NodeInfo("n0", "1" * 32), lambda job, news: None)
        await begin(alone, START)
        await alone.join("gpt", ShardInventory("n0", "", (), quarantined=((CheckpointId(1, 3), "a bit flipped"),)))
        durable = {"k": "durable", "checkpoint": checkpoint_record(CheckpointId(1, 2))}
        records = (*await alone.records("gpt"), durable)
        await begin(alone, "c" * 32)
        other = await alone.records("gpt")
        await alone.close()
        async with node("n0", redis_server.url) as a:
            for _ in range(2):
                await a.coordinator.adopt("gpt", records)
            history = await a.coordinator.history("gpt")
            assert history.token == FencingToken(1, START)
            assert (await a.coordinator.view("gpt")).durable == CheckpointId(1, 2)
            assert history.quarantined == {CheckpointId(1, 3): "a bit flipped"}
            assert await a.coordinator.jobs() == ["gpt"]
            await a.coordinator.join("gpt", a.inventory())
            assert await a.say(FencingToken(1, START), 0, 1) is Verdict.PENDING, "ranks of the epoch go on"
            await begin(a.coordinator, "b" * 32)
            await a.coordinator.adopt("gpt", records)
            assert (await a.coordinator.history("gpt")).token == FencingToken(2, "b" * 32), "it has gone on since"
            with pytest.raises(BaftError, match="has a different history for it"):
                await a.coordinator.adopt("gpt", other)

    run(story)


def test_a_server_without_room_is_away_until_it_has_some(own_server: RedisServer) -> None:
    async def story() -> None:
        async with node("n0", own_server.url) as a:
            token = await start_job(a)
            with own_server.client() as client:
                client.config_set("maxmemory", 1)
                with pytest.raises(Unreachable, match="maxmemory"):
                    await a.say(token, 0, 1)
                client.config_set("maxmemory", 0)
            assert await again(lambda: a.say(token, 0, 1)) is Verdict.PENDING

    run(story)


def test_several_questions_at_once_about_a_job_that_is_new_to_a_node(tmp_path: Path) -> None:
    """Each says in the state directory who coordinates it."""
    owner = Owner(tmp_path, JournalFiles(), "redis")
    together = threading.Barrier(8)

    def claim(number: int) -> None:
        together.wait(10)
        for _ in range(10):
            owner.claim("gpt", "node-a", START)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(claim, range(8)))
    assert owner.check("gpt", "node-a") == START
