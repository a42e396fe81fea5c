"""Test the view of the nodes and their leases in virtual time: cost, overload, stored entries and data loss."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Iterator

import msgpack
import pytest
import redis

from baftd.checkpoint.model.membership import running_nodes
from baftd.errors import Unreachable
from scripts.harness.redis_server import RedisServer
from tests.coordination.virtual_cluster import LEASE, VirtualCluster

INTERVAL = LEASE / 3


@contextlib.contextmanager
def open_cluster(server: RedisServer) -> Iterator[VirtualCluster]:
    server.empty()
    with redis.Redis.from_url(server.url, single_connection_client=True, protocol=2) as client:
        yield VirtualCluster(client)


@pytest.fixture
def cluster(redis_server: RedisServer) -> Iterator[VirtualCluster]:
    with open_cluster(redis_server) as cluster:
        yield cluster


# ---------------------------------------------------------------- cost


def costs_per_node(server: RedisServer, size: int) -> dict[str, tuple[float, float, float]]:
    """Return the calls, the commands within them and the bytes of the replies in each phase."""
    costs = {}
    with open_cluster(server) as cluster:

        @contextlib.contextmanager
        def phase(name: str) -> Iterator[None]:
            cluster.calls = cluster.reply_bytes = 0
            before = cluster.count_commands()
            yield
            costs[name] = (cluster.calls / size, (cluster.count_commands() - before) / size, cluster.reply_bytes / size)

        async def read_for(seconds: int) -> None:
            for _ in range(seconds // 2):
                await asyncio.sleep(2)
                await asyncio.gather(*(node.nodes() for node in cluster.nodes.values()))

        async def test() -> None:
            with phase("start"):
                await cluster.add_many(size)
                await read_for(4)
            with phase("steady"):
                await read_for(10)
            with phase("loss"):
                await cluster.nodes.pop("n1").close()
                await read_for(12)
            with phase("empty"):
                cluster.client.flushall()
                await read_for(10)
            assert len(await cluster.nodes["n0"].nodes()) == size - 1

        cluster.run(test)
    return costs


def test_the_cost_per_node_does_not_grow_with_the_cluster(redis_server: RedisServer) -> None:
    small, large = costs_per_node(redis_server, 12), costs_per_node(redis_server, 48)
    for phase in small:
        assert large[phase][0] < 1.25 * small[phase][0], (phase, small, large)
        assert large[phase][1] < 1.25 * small[phase][1], (phase, small, large)
    for phase in ("steady", "loss"):
        assert large[phase][2] < 1.25 * small[phase][2], (phase, small, large)
    bytes_per_member = {phase: (large[phase][2] - small[phase][2]) / (48 - 12) for phase in small}
    assert bytes_per_member["start"] < 700, "each entry of about 550 bytes is read once"
    assert bytes_per_member["empty"] < 40, "no entry is read again"


def test_heartbeats_keep_the_view_current_for_periodic_readers(cluster: VirtualCluster) -> None:
    async def test() -> None:
        node = await cluster.add("a")
        await cluster.add("b")
        await asyncio.sleep(LEASE)
        running = (await node.nodes(max_age=LEASE / 2)).derive(running_nodes)
        assert [info.name for info in running] == ["a", "b"]
        cluster.calls = 0
        for _ in range(20):
            await asyncio.sleep(0.5)
            assert (await node.nodes(max_age=LEASE / 2)).derive(running_nodes) is running
        assert cluster.calls <= 2 * 3, "only the heartbeats"

    cluster.run(test)


def test_concurrent_lookups_share_a_read(cluster: VirtualCluster) -> None:
    async def test() -> None:
        node = await cluster.add("a")
        cluster.calls = 0
        await asyncio.gather(*(node.nodes() for _ in range(500)))
        assert cluster.calls <= 2

    cluster.run(test)


# ---------------------------------------------------------------- leases


async def watch_views(cluster: VirtualCluster, seconds: float) -> set[str]:
    """Return the nodes that were lost in any node's view. Each node reads its view up to once a second."""
    lost: set[str] = set()
    until = cluster.now + seconds

    async def watch(name: str) -> None:
        while cluster.now < until:
            with contextlib.suppress(Unreachable):
                lost.update(lease.info.name for lease in await cluster.nodes[name].nodes() if not lease.alive)
            await asyncio.sleep(1)

    await asyncio.gather(*map(watch, cluster.nodes))
    return lost


def test_heartbeats_do_not_wait_for_other_calls(cluster: VirtualCluster) -> None:
    async def test() -> None:
        await cluster.add_many(2, joins=True)
        cluster.service_time = 0.05
        calls = asyncio.gather(*(cluster.nodes["n0"].view("gpt") for _ in range(400)))
        while not calls.done():
            await asyncio.sleep(0.5)
            assert cluster.now - cluster.client.zscore("baft:nodes:seen", "n0") < INTERVAL + 1
        assert cluster.now > 2 * LEASE
        assert not cluster.reported_lost

    cluster.run(test)


@pytest.mark.parametrize("service_time", [0.2, 0.5, 1.5])
def test_an_overloaded_server_makes_no_node_lost(cluster: VirtualCluster, service_time: float) -> None:
    async def test() -> None:
        await cluster.add_many(8, joins=True)
        cluster.service_time = service_time
        lost = await watch_views(cluster, 60)
        cluster.service_time = 0.0001
        lost |= await watch_views(cluster, 60)
        assert (lost, cluster.reported_lost) == (set(), {})

    cluster.run(test)


@pytest.mark.parametrize("seconds", [5, 7, 9, 30])
@pytest.mark.parametrize("outage", ["hung", "down"])
def test_an_outage_makes_only_the_dead_node_lost(cluster: VirtualCluster, outage: str, seconds: float) -> None:
    async def test() -> None:
        await cluster.add_many(8, joins=True)
        await asyncio.sleep(LEASE)
        cluster.cut_off.add("n0")
        if outage == "hung":
            cluster.busy_until = cluster.now + seconds
        cluster.is_down = outage == "down"
        lost = await watch_views(cluster, seconds)
        cluster.is_down = False
        ended = cluster.now
        lost |= await watch_views(cluster, 20)
        assert lost == cluster.reported_lost.keys() == {"n0"}
        assert cluster.reported_lost["n0"] < ended + LEASE

    cluster.run(test)


@pytest.mark.parametrize("other_trouble", ["none", "a node returns", "a busy server"])
def test_a_dead_node_is_lost_when_its_lease_ends(cluster: VirtualCluster, other_trouble: str) -> None:
    async def test() -> None:
        await cluster.add_many(8, joins=True)
        await asyncio.sleep(LEASE)
        cluster.service_time = 0.05 if other_trouble == "a busy server" else 0.0001
        cluster.cut_off = {"n0", "n1"} if other_trouble == "a node returns" else {"n0"}
        await asyncio.sleep(1)
        expires = cluster.client.zscore("baft:nodes:seen", "n0") + LEASE
        await asyncio.sleep(expires - 2 - cluster.now)
        cluster.cut_off = {"n0"}
        await asyncio.sleep(1.5)
        assert (await cluster.nodes["n2"].nodes())[0].alive
        await asyncio.sleep(expires - cluster.now + 0.001)
        lease = (await cluster.nodes["n2"].nodes())[0]
        assert (lease.alive, lease.silent) == (False, pytest.approx(LEASE, abs=0.01))
        await asyncio.sleep(INTERVAL)
        assert expires <= cluster.reported_lost["n0"] < expires + INTERVAL / 2

    cluster.run(test)


def test_a_dead_node_is_found_during_a_lasting_overload(cluster: VirtualCluster) -> None:
    async def test() -> None:
        await cluster.add_many(8, joins=True)
        cluster.service_time = 0.15
        cluster.cut_off.add("n0")
        assert await watch_views(cluster, 2 * LEASE) == {"n0"}

    cluster.run(test)


def test_a_node_keeps_its_lease_if_it_is_refused_a_connection_for_heartbeats(cluster: VirtualCluster) -> None:
    async def test() -> None:
        cluster.max_connections = 1
        await cluster.add_many(2)
        assert await watch_views(cluster, 3 * LEASE) == set()
        assert all(node.health().reachable for node in cluster.nodes.values())

    cluster.run(test)


def test_heartbeats_detect_a_hung_server_and_its_return(cluster: VirtualCluster) -> None:
    async def test() -> None:
        node = await cluster.add("a")
        cluster.busy_until = cluster.now + 20
        await asyncio.sleep(INTERVAL + 2.5)
        assert not node.health().reachable
        await asyncio.sleep(cluster.busy_until + 2.5 - cluster.now)
        assert node.health().reachable

    cluster.run(test)


# ---------------------------------------------------------------- stored entries and data loss


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_the_view_equals_the_stored_entries(cluster: VirtualCluster, seed: int) -> None:
    """Daemons come and go under the same names, while Redis loses all of its data or the latest."""
    draw = random.Random(seed)
    names = [f"node-with-a-name-that-fills-pages-{number}" for number in range(12)]
    snapshot: dict[bytes, bytes] = {}

    async def act() -> None:
        await asyncio.sleep(0.001)
        name = draw.choice(names)
        action = draw.random()
        if name in cluster.nodes:
            await cluster.nodes.pop(name).close()
        elif action < 0.1:
            await cluster.add(name)
        elif action < 0.75:
            incarnation = draw.choice("1112") * 32
            cluster.call_registry("beat", name, incarnation, control=f"tcp://host:{draw.randrange(2)}")
        elif action < 0.9:
            cluster.call_registry("leave", name)
        elif action < 0.94:
            snapshot.clear()
            snapshot.update({key: cluster.client.dump(key) for key in cluster.client.scan_iter()})
        else:
            cluster.client.flushall()
            for key, value in snapshot.items() if action < 0.99 else ():
                cluster.client.restore(key, 0, value)

    async def test() -> None:
        readers = [await cluster.add("frequent"), await cluster.add("rare")]
        for step in range(150):
            for _ in range(draw.randrange(6)):
                await act()
            await asyncio.sleep(draw.choice([0.26, 1, 4]))
            cluster.service_time = 0.0
            for reader in readers[: 1 + (step % 10 == 0)]:
                found = await reader.nodes()
                listing = sorted(cluster.client.hgetall("baft:nodes").items())
                for lease, (name, entry) in zip(found, listing, strict=True):
                    incarnation, metadata, _, stopped = msgpack.unpackb(entry, raw=True)
                    age = cluster.now - cluster.client.zscore("baft:nodes:seen", name)
                    info = lease.info
                    assert (info.name, info.incarnation) == (name.decode(), incarnation.decode())
                    assert info.control == msgpack.unpackb(metadata)["control"]
                    assert (lease.alive, lease.stopped) == (age < LEASE, stopped), (step, lease, age)
                    assert lease.silent == pytest.approx(age if stopped or age >= LEASE / 2 else 0, abs=1e-3)
            cluster.service_time = 0.0001

    cluster.run(test)


@pytest.mark.parametrize("has_log", [False, True])
def test_a_starting_daemon_sees_what_a_release_without_the_log_has_stored(
    cluster: VirtualCluster, has_log: bool
) -> None:
    def store(name: str, *stopped: bool) -> None:
        entry = ["1" * 32, msgpack.packb({"name": name}), LEASE, *stopped]
        cluster.client.hset("baft:nodes", name, msgpack.packb(entry, use_bin_type=False))
        cluster.client.zadd("baft:nodes:seen", {name: cluster.now})

    async def test() -> None:
        store("stopped")
        if has_log:  # left by a daemon that has refused to start
            cluster.call_registry("changes", "")
        store("stopped", True)
        store("unknown")
        await asyncio.sleep(2)
        node = await cluster.add("new")
        assert {lease.info.name: lease.stopped for lease in await node.nodes()} == {
            "new": False,
            "stopped": True,
            "unknown": False,
        }

    cluster.run(test)


def test_the_log_stays_short_and_a_node_is_forgotten_after_a_day(cluster: VirtualCluster) -> None:
    async def test() -> None:
        node = await cluster.add("a")
        for port in range(300):
            cluster.call_registry("beat", "b", control=f"tcp://host:{port}")
            assert (await node.nodes())[1].info.control == f"tcp://host:{port}"
            await asyncio.sleep(0.001)
        assert int(cluster.client.hget("baft:nodes:log", "rows")) < 100
        cluster.client.zadd("baft:nodes:seen", {"b": cluster.now - 86_400})
        await asyncio.sleep(LEASE / 2)
        assert [lease.info.name for lease in await node.nodes()] == ["a"]
        assert cluster.client.hkeys("baft:nodes") == cluster.client.zrange("baft:nodes:audits", 0, -1) == [b"a"]

    cluster.run(test)


@pytest.mark.parametrize(
    "entry", [b"\xc1", ["1", b"\x80", float("nan")], [7, b"\x80", 10], ["1", b"\xc1", 10]], ids=repr
)
def test_an_entry_that_no_daemon_wrote_is_left_out(cluster: VirtualCluster, entry: object) -> None:
    async def test() -> None:
        await cluster.add("a")
        await asyncio.sleep(1)
        packed = entry if isinstance(entry, bytes) else msgpack.packb(entry, use_bin_type=False)
        cluster.client.hset("baft:nodes", "b", packed)
        cluster.client.zadd("baft:nodes:seen", {"b": cluster.now})
        cluster.client.delete("baft:nodes:log")
        await asyncio.sleep(2 * LEASE)
        assert [(lease.info.name, lease.alive) for lease in await cluster.nodes["a"].nodes()] == [("a", True)]

    cluster.run(test)


def test_a_new_instance_does_not_inherit_the_loss_of_the_old_one(
    cluster: VirtualCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It registers between the reads of the old instance's row and of its entry."""
    execute = cluster.execute

    def register_first(command: tuple[object, ...]) -> object:
        if command[0] == "HMGET":
            cluster.call_registry("register", "b", "2" * 32)
        return execute(command)

    async def test() -> None:
        node = await cluster.add("a")
        cluster.call_registry("register", "b")
        cluster.client.zadd("baft:nodes:seen", {"b": cluster.now - 2 * LEASE})
        cluster.client.delete("baft:nodes:log")
        monkeypatch.setattr(cluster, "execute", register_first)
        lease = (await node.nodes())[1]
        assert (lease.info.incarnation, lease.alive) == ("2" * 32, True)

    cluster.run(test)
