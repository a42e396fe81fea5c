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
from redis.asyncio.connection import AbstractConnection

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
ATTEMPT_ID = "a" * 32


@pytest.fixture
def own_server() -> Iterator[RedisServer]:
    """Start a server that the test may kill."""
    with RedisServer() as server:
        yield server


@dataclass
class Node:
    """A node's coordinator and the events it has received."""

    name: str
    instance_id: str
    coordinator: RedisCoordinator
    received: list[CoordinatorEvent] = field(default_factory=list)

    def events_of(self, kind: type[T]) -> list[T]:
        return [one for one in self.received if isinstance(one, kind)]

    def inventory(self, view: JobView | None = None) -> ShardInventory:
        return ShardInventory(self.name, self.instance_id, (), view.lineage if view else (), 7 if view else 0)

    async def send_report(self, token: FencingToken, rank: int, step: int) -> Verdict:
        shard = ShardMetadata(token, rank, 2, step, step, b"tree", b"%d/%d" % (rank, step), 1)
        store = (await self.coordinator.view("gpt")).store
        (answer,) = await self.coordinator.report(
            "gpt", [ShardReport(store, self.name, self.instance_id, shard, "memory", step, (step,))]
        )
        return answer.verdict


@asynccontextmanager
async def node(
    name: str, address: str | Address, *, instance_id: str = "1" * 32, lease: float = 10.0
) -> AsyncIterator[Node]:
    bits = itertools.count(1)
    found = address if isinstance(address, Address) else Address(address)
    coordinator = RedisCoordinator(
        found, policy=CommitPolicy(), lease=lease, random_bits=lambda: next(bits), clock=time.monotonic
    )
    made = Node(name, instance_id, coordinator)
    try:
        await coordinator.start(NodeInfo(name, instance_id), lambda job, event: made.received.append(event))
        yield made
    finally:
        await coordinator.close()


async def start_job(*nodes: Node) -> FencingToken:
    for one in nodes:
        await one.coordinator.join("gpt", one.inventory())
    first = nodes[0].coordinator
    plan = await first.plan("gpt", [], world=2, fresh=True)
    view = await first.open_epoch("gpt", ATTEMPT_ID, plan, world=2, expected=(await first.history("gpt")).epoch)
    assert view.token is not None
    return view.token


async def retry(work: Callable[[], Awaitable[T]]) -> T:
    """Retry while the server is unreachable, as a daemon does."""
    for _ in range(500):
        try:
            return await work()
        except Unreachable:
            await asyncio.sleep(0.02)
    raise AssertionError("the server does not come back")


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(scenario(), 60)

    asyncio.run(bounded())


@pytest.mark.smoke
def test_two_nodes_commit_together_and_losing_one_withdraws_the_commit(redis_server: RedisServer) -> None:

    async def scenario() -> None:
        async with node("n0", redis_server.url, lease=1.0) as a:
            async with node("n1", redis_server.url, lease=1.0) as b:
                token = await start_job(a, b)
                assert await a.send_report(token, 0, 1) is Verdict.PENDING
                assert await b.send_report(token, 1, 1) is Verdict.COMMITTED
                await until(lambda: bool(a.events_of(CheckpointCommitted)), "the other node hears of the commit")
                assert (
                    a.events_of(CheckpointCommitted)
                    == b.events_of(CheckpointCommitted)
                    == [CheckpointCommitted(CheckpointId(1, 1), "memory")]
                )
                assert [(one.info.name, one.alive) for one in await a.coordinator.nodes()] == [
                    ("n0", True),
                    ("n1", True),
                ]
                assert {await one.coordinator.lead("gpt") for one in (b, a)} == {"n1"}
            await until(lambda: bool(a.events_of(CommitWithdrawn)), "the shards of the node that is gone are withdrawn")
            (withdrawn,) = a.events_of(CommitWithdrawn)
            assert withdrawn.ranks == (1,)
            assert "node n1 is lost" in withdrawn.reason
            assert await a.coordinator.lead("gpt") == "n0"

    run(scenario)


def test_a_daemon_that_was_frozen_joins_and_reports_again(redis_server: RedisServer) -> None:

    async def scenario() -> None:
        async with node("n0", redis_server.url, lease=1.0) as a, node("n1", redis_server.url, lease=1.0) as b:
            token = await start_job(a, b)
            assert await b.send_report(token, 1, 1) is Verdict.PENDING
            await b.coordinator._lease_keeper.stop()  # as if it was stopped
            assert await a.send_report(token, 0, 2) is Verdict.PENDING
            with redis_server.client() as client:
                await until(lambda: not client.hexists("baft:{gpt}:nodes", "n1"), "the other node takes it for lost")
            b.coordinator._lease_keeper.start()
            await until(lambda: b.events_of(NodeNotJoined), "its next heartbeat finds the lease expired")
            assert b.events_of(NodeNotJoined) == [NodeNotJoined("n1", b.instance_id)]
            assert await b.send_report(token, 1, 2) is Verdict.UNKNOWN
            await b.coordinator.join("gpt", b.inventory())
            assert await b.send_report(token, 1, 2) is Verdict.COMMITTED

    run(scenario)


@pytest.mark.parametrize("empty", [False, True], ids=["with its data", "empty"])
def test_a_restarted_server_has_a_new_store_id_and_commits_after_nodes_rejoin(
    own_server: RedisServer, empty: bool
) -> None:
    async def scenario() -> None:
        async with node("n0", own_server.url) as a, node("n1", own_server.url) as b:
            token = await start_job(a, b)
            await a.send_report(token, 0, 1)
            await b.send_report(token, 1, 1)
            before = await a.coordinator.view("gpt")
            await asyncio.to_thread(own_server.kill)
            with pytest.raises(Unreachable, match="is unreachable"):
                await a.coordinator.view("gpt")
            assert not a.coordinator.health().reachable
            await asyncio.to_thread(own_server.restart, empty=empty)
            after = await retry(lambda: a.coordinator.view("gpt"))
            assert a.coordinator.health().reachable
            assert after.store > before.store
            assert after.committed is None, "no node has reported its shards yet"
            assert (after.lineage == before.lineage) is not empty
            for one in (a, b):  # as daemons do when the store ID changes
                await retry(lambda one=one: one.coordinator.join("gpt", one.inventory(before)))  # type: ignore[misc]
            assert (await b.coordinator.view("gpt")).lineage == before.lineage
            assert await a.send_report(token, 0, 1) is Verdict.PENDING
            assert await b.send_report(token, 1, 1) is Verdict.COMMITTED
            await until(
                lambda: a.events_of(PublishView)[-1].view.committed == CheckpointId(1, 1), "events arrive again"
            )

    run(scenario)


def test_the_first_request_after_a_server_restart_succeeds(own_server: RedisServer) -> None:
    async def scenario() -> None:
        async with node("n0", own_server.url) as a:
            token = await start_job(a)
            await asyncio.to_thread(own_server.restart)
            assert (await a.coordinator.view("gpt")).token == token
            await asyncio.to_thread(own_server.restart)
            assert [one.info.name for one in await a.coordinator.nodes()] == ["n0"]

    run(scenario)


def test_a_rejoining_node_restores_the_history_of_an_emptied_server(redis_server: RedisServer) -> None:
    async def scenario() -> None:
        async with node("n0", redis_server.url) as a:
            await start_job(a)
            before = await a.coordinator.view("gpt")
            redis_server.empty()
            after = await a.coordinator.view("gpt")
            assert (after.store > before.store, after.lineage) == (True, ())
            joined = await a.coordinator.join("gpt", a.inventory(before))
            assert joined.view.token == before.token
            assert (await a.coordinator.history("gpt")).highest_step == 7

    run(scenario)


def test_a_reply_carries_the_id_of_the_store_that_produced_it(redis_server: RedisServer) -> None:
    """The server is emptied after it replies, before its events are read. The new store never got the report."""

    async def scenario() -> None:
        async with node("n0", redis_server.url) as a, node("n1", redis_server.url) as b:
            token = await start_job(a, b)
            before = await a.coordinator.view("gpt")
            await a.send_report(token, 0, 1)
            assert b.coordinator._events is not None
            reached, waits = asyncio.Event(), b.coordinator._events.wait_for_entry

            async def reads_late(job: str, entry: str) -> None:
                b.coordinator._events.wait_for_entry = waits  # type: ignore[method-assign, union-attr]
                reached.set()
                await until(lambda: b.coordinator._jobs.cached("gpt").store > before.store, "the new store is known")

            b.coordinator._events.wait_for_entry = reads_late  # type: ignore[method-assign]
            shard = ShardMetadata(token, 1, 2, 1, 1, b"tree", b"1/1", 1)
            message = ShardReport(before.store, "n1", b.instance_id, shard, "memory", 1, (1,))
            answers = asyncio.ensure_future(b.coordinator.report("gpt", [message]))
            await reached.wait()
            redis_server.empty()
            await b.coordinator.view("gpt")
            (answer,) = await answers
            assert (answer.verdict, answer.view.store) == (Verdict.COMMITTED, before.store)

    run(scenario)


def test_a_commit_lost_in_a_failover_is_repeated_after_nodes_rejoin(own_server: RedisServer) -> None:
    async def scenario() -> None:
        with RedisServer() as replica:
            socket = Path("/tmp") / f"{own_server.base.name}.sock"
            try:
                socket.symlink_to(own_server.socket)
                async with node("n0", f"unix://{socket}") as a, node("n1", f"unix://{socket}") as b:
                    token = await start_job(a, b)
                    before = await a.coordinator.view("gpt")
                    _copy(own_server, replica)
                    await a.send_report(token, 0, 1)
                    await b.send_report(token, 1, 1)  # the replica never receives this commit
                    socket.unlink()
                    socket.symlink_to(replica.socket)
                    await asyncio.to_thread(own_server.kill)
                    after = await retry(lambda: a.coordinator.view("gpt"))
                    assert after.store > before.store
                    assert (after.lineage, after.committed) == (before.lineage, None)
                    for one in (a, b):
                        await retry(lambda one=one: one.coordinator.join("gpt", one.inventory()))  # type: ignore[misc]
                    assert await a.send_report(token, 0, 1) is Verdict.PENDING
                    assert await b.send_report(token, 1, 1) is Verdict.COMMITTED
            finally:
                socket.unlink(missing_ok=True)

    run(scenario)


def _copy(source: RedisServer, target: RedisServer) -> None:
    """Copy all keys, to simulate Redis replication up to the moment when the link breaks."""
    with source.client() as reader, target.client() as writer:
        for key in reader.keys("*"):
            writer.restore(key, 0, reader.dump(key))


def test_first_replica_does_not_lock_daemons_out() -> None:
    """Attaching it changes the replication ID, which open connections do not notice."""

    async def scenario() -> None:
        async with node("n0", primary.url) as early:
            with primary.client() as client, replica.client() as other:
                before = client.info("replication")["master_replid"]
                other.replicaof("127.0.0.1", primary.port)
                await until(lambda: client.info("replication")["master_replid"] != before, "the replica attaches")
            async with node("n1", primary.url) as late:
                token = await start_job(late, early)
                store = (await late.coordinator.view("gpt")).store
                assert await early.send_report(token, 0, 1) is Verdict.PENDING
                assert await late.send_report(token, 1, 1) is Verdict.COMMITTED
                assert (await early.coordinator.view("gpt")).store == store

    with RedisServer(tcp=True) as primary, RedisServer() as replica:
        run(scenario)


def test_server_that_forbids_info_in_scripts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Imitate Redis Enterprise: the server has INFO under another name, which only direct commands use."""
    send_command = AbstractConnection.send_command

    async def send_renamed(connection: AbstractConnection, name: str, *arguments: Any, **options: Any) -> None:
        await send_command(connection, "DIRECT-INFO" if name == "INFO" else name, *arguments, **options)

    async def scenario() -> None:
        async with node("n0", server.url) as a:
            token = await start_job(a)
            before = await a.coordinator.view("gpt")
            server.restart()
            after = await a.coordinator.view("gpt")
            assert (after.token, after.store > before.store) == (token, True)

    monkeypatch.setattr(AbstractConnection, "send_command", send_renamed)
    with RedisServer(options={"rename-command": "INFO DIRECT-INFO"}) as server:
        run(scenario)


def test_job_that_an_older_release_locked_is_unlocked(own_server: RedisServer) -> None:
    async def scenario() -> None:
        async with node("n0", own_server.url) as a:
            token = await start_job(a)
            before = await a.coordinator.view("gpt")
            with own_server.client() as client:
                current = client.hget("baft:{gpt}:state", "server")
                client.hset("baft:{gpt}:state", mapping={"server": "outdated", "former": current})
                after = await a.coordinator.view("gpt")
                assert (after.token, after.store > before.store) == (token, True)
                assert client.hget("baft:{gpt}:state", "server") == current

    run(scenario)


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
    async def scenario() -> None:
        async with node("n0", server.url, lease=0.3) as a:
            with server.client() as client:

                def send(command: str) -> None:
                    words = command.format(port=free_port()).split()
                    client.execute_command(*(word.replace("_", " ").strip() for word in words))

                server.data.rmdir()  # saving fails
                for command in breaks:
                    send(command)
                await until(lambda: why in a.coordinator.health().why, f"health reports {why!r}")
                await asyncio.sleep(0.2)
                with pytest.raises(Unreachable, match=why):  # A read must not make it look healthy.
                    await a.coordinator.jobs()
                assert (a.coordinator.health().reachable, a.coordinator.health().kind) == (False, kind)
                send(mends)
            await until(lambda: a.coordinator.health().reachable, "it recovers without a call")

    with RedisServer(append_only=False) as server:
        run(scenario)


def test_requests_to_a_paused_server_time_out_and_succeed_later(redis_server: RedisServer) -> None:

    async def scenario() -> None:
        async with node("n0", redis_server.url) as a:
            await start_job(a)
            redis_server.pause(3.0)
            asked = [a.coordinator.view("gpt") for _ in range(20)]
            answers = await asyncio.gather(*asked, return_exceptions=True)
            assert all(isinstance(answer, Unreachable) for answer in answers), "a request outwaited the pause"
            health = a.coordinator.health()
            assert (health.reachable, bool(health.why)) == (False, True)
            assert (await retry(lambda: a.coordinator.view("gpt"))).token is not None

    run(scenario)


def test_only_the_right_password_is_accepted_and_passwords_are_not_shown(own_server: RedisServer) -> None:
    with own_server.client() as client:
        client.execute_command("ACL", "SETUSER", "baftd", "on", ">secret", "~baft:*", "+@all", "-@dangerous", "+info")
        client.execute_command("ACL", "SETUSER", "default", "off")
    url = own_server.url.replace("unix://", "unix://baftd:wrong@")

    async def scenario() -> None:
        with pytest.raises(UsageError, match="rejected the user or password") as refused:
            async with node("n0", url):
                pass
        assert "wrong" not in str(refused.value).replace("WRONGPASS", "")
        async with node("n0", Address(url, "secret")) as a:
            await start_job(a)
            assert "secret" not in a.coordinator.name
            assert "wrong" not in a.coordinator.name

    run(scenario)


def test_two_daemons_cannot_have_one_name(redis_server: RedisServer) -> None:

    async def scenario() -> None:
        async with node("n0", redis_server.url, lease=1.0):
            with pytest.raises(TryAgain, match="a daemon for node 'n0' is already running"):
                async with node("n0", redis_server.url, instance_id="2" * 32, lease=1.0):
                    pass
        async with node("n0", redis_server.url, instance_id="2" * 32, lease=1.0):
            pass

    run(scenario)


def test_a_stopped_daemon_keeps_its_lease_until_a_new_instance_replaces_it(redis_server: RedisServer) -> None:
    """The daemon may return until its lease expires, but a new node instance need not wait for that."""

    async def scenario() -> None:
        async with node("n0", redis_server.url) as a:

            async def seen() -> tuple[str, bool, bool]:
                (lease,) = [one for one in await a.coordinator.nodes() if one.info.name == "n1"]
                return lease.info.incarnation, lease.alive, lease.stopped

            async with node("n1", redis_server.url, lease=NEVER):
                assert await seen() == ("1" * 32, True, False)
            assert await seen() == ("1" * 32, True, True)
            async with node("n1", redis_server.url, instance_id="2" * 32):
                assert await seen() == ("2" * 32, True, False)

    run(scenario)


def test_a_daemon_starts_without_the_server_and_finds_it_later(own_server: RedisServer) -> None:
    async def scenario() -> None:
        await asyncio.to_thread(own_server.kill)
        async with node("n0", own_server.url, lease=1.0) as a:
            await asyncio.to_thread(own_server.start)
            await retry(lambda: start_job(a))
            for _ in range(200):
                if await a.coordinator.nodes():
                    return
                await asyncio.sleep(0.05)
            raise AssertionError("it does not register")

    run(scenario)


def test_an_in_process_job_migrates_to_redis_unless_the_histories_conflict(
    redis_server: RedisServer, tmp_path: Path
) -> None:

    async def begin(coordinator: Any, incarnation: str) -> None:
        plan = await coordinator.plan("gpt", [], world=2, fresh=True)
        expected = (await coordinator.history("gpt")).epoch
        await coordinator.open_epoch("gpt", incarnation, plan, world=2, expected=expected)

    async def scenario() -> None:
        alone = InProcessCoordinator(
            tmp_path, policy=CommitPolicy(), files=JournalFiles(), random_bits=lambda: 1, clock=lambda: 0.0
        )
        await alone.start(NodeInfo("n0", "1" * 32), lambda job, event: None)
        await begin(alone, ATTEMPT_ID)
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
            assert history.token == FencingToken(1, ATTEMPT_ID)
            assert (await a.coordinator.view("gpt")).durable == CheckpointId(1, 2)
            assert history.quarantined == {CheckpointId(1, 3): "a bit flipped"}
            assert await a.coordinator.jobs() == ["gpt"]
            await a.coordinator.join("gpt", a.inventory())
            assert await a.send_report(FencingToken(1, ATTEMPT_ID), 0, 1) is Verdict.PENDING, (
                "the ranks of this fencing epoch continue"
            )
            await begin(a.coordinator, "b" * 32)
            await a.coordinator.adopt("gpt", records)
            assert (await a.coordinator.history("gpt")).token == FencingToken(2, "b" * 32), "the job has advanced since"
            with pytest.raises(BaftError, match="has a different history for it"):
                await a.coordinator.adopt("gpt", other)

    run(scenario)


def test_a_server_that_is_out_of_memory_counts_as_unreachable_until_it_recovers(own_server: RedisServer) -> None:
    async def scenario() -> None:
        async with node("n0", own_server.url) as a:
            token = await start_job(a)
            with own_server.client() as client:
                client.config_set("maxmemory", 1)
                with pytest.raises(Unreachable, match="maxmemory"):
                    await a.send_report(token, 0, 1)
                client.config_set("maxmemory", 0)
            assert await retry(lambda: a.send_report(token, 0, 1)) is Verdict.PENDING

    run(scenario)


def test_concurrent_claims_of_a_new_job_leave_a_valid_owner_file(tmp_path: Path) -> None:
    """Each claim records the job's coordinator in the state directory."""
    owner = Owner(tmp_path, JournalFiles(), "redis")
    together = threading.Barrier(8)

    def claim(number: int) -> None:
        together.wait(10)
        for _ in range(10):
            owner.claim("gpt", "node-a", ATTEMPT_ID)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(claim, range(8)))
    assert owner.check("gpt", "node-a") == ATTEMPT_ID
