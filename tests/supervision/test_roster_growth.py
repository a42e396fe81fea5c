"""A node receives the list of members once, and after that only what has changed."""

import asyncio
import copy
import random

import msgpack
import pytest
from msgspec.msgpack import decode, encode

from baftd.supervision.model.roster import Roster
from baftd.supervision.model.roster_patch import apply_patch, make_patch
from scripts.harness.redis_server import RedisServer
from tests.supervision.roster_cluster import JOB, Cluster
from tests.supervision.roster_run import Run

KEY = f"baft:roster:{{{JOB}}}"


@pytest.fixture
def server():
    with RedisServer(append_only=False) as server:
        yield server


def play(server, size, story):
    async def main():
        cluster = Cluster(server.url, size)
        try:
            await cluster.join(waves=size // 2)
            await cluster.start()
            return await story(cluster)
        finally:
            await cluster.link.close()

    with server.client() as client:
        client.flushall()
    return asyncio.run(main())


def assert_all_have_the_stored_roster(server, cluster):
    with server.client() as client:
        stored = encode(decode(client.hget(KEY, "roster"), type=Roster))
    assert {encode(node.roster) for node in cluster.nodes} == {stored}


@pytest.mark.slow
def test_only_the_start_costs_a_node_more_in_a_larger_job(server):
    async def story(cluster):
        start = cluster.take_received()
        await cluster.hang()
        assert cluster.roster.incident.kind == "hang"
        await cluster.crash(cluster.nodes[3])
        await cluster.start()
        assert_all_have_the_stored_roster(server, cluster)
        return start, cluster.take_received()

    small_start, small_incidents = play(server, 8, story)
    large_start, large_incidents = play(server, 40, story)
    assert large_incidents < 1.2 * small_incidents
    assert (large_start - small_start) / (40 - 8) < 250, "bytes per member"


def test_patches_start_from_a_roster_that_was_migrated(server):
    async def story(cluster):
        with server.client() as client:
            fields = msgpack.unpackb(client.hget(KEY, "roster"), strict_map_key=False)
            fields["evicted"] = {"gone": {"reason": "it failed (badly)", "generation": 0, "has_moved": True}}
            fields["blame"] = {"unconfirmed": {"gone": 1}}
            client.hset(KEY, "roster", msgpack.packb(fields))
        writer, reader, outdated = cluster.nodes
        for node in (writer, reader):
            node.store._cache.clear()
            await node.store.read(JOB)
        await writer.access._change(JOB, lambda roster: roster.log(cluster.now, "something has happened."))

        members = reader.store._cache[JOB].roster.members
        for node in (writer, reader, outdated):
            node.roster = (await node.store.read(JOB)).roster
        assert reader.roster.members is members, "it has applied a patch"
        assert [incident.suspects for incident in reader.roster.history.incidents] == [{"gone": 1}]
        assert_all_have_the_stored_roster(server, cluster)

    play(server, 3, story)


def test_a_node_that_has_missed_many_versions_catches_up(server):
    async def story(cluster):
        for number in range(70):
            await cluster.nodes[0].access._change(JOB, lambda roster, text=str(number): roster.log(cluster.now, text))
        await cluster.round()
        assert_all_have_the_stored_roster(server, cluster)

    play(server, 2, story)


@pytest.mark.parametrize("seed", range(5))
def test_a_patch_reproduces_a_roster_with_its_order(seed):
    draw = random.Random(seed)
    run = Run("abcdefgh", 4, 6)
    versions = [copy.deepcopy(run.roster)]
    for _ in range(12):
        node = draw.choice(run.roster.members)
        if draw.random() < 0.3:
            run.lose(node)
        run.end(node)
        versions.append(copy.deepcopy(run.roster))
        run.join([node for node in run.reports if run.silent[node]])
        run.start()
        versions.append(copy.deepcopy(run.roster))
        versions[-1].hosts = draw.choices("xy", k=draw.randrange(6))
    for old in versions:
        new = draw.choice(versions)
        before = encode(old)
        assert encode(apply_patch(old, make_patch(old, new))) == encode(new)
        assert encode(old) == before
        for node in "abcdefghi":
            assert new.role_of(node) == new.roles().get(node)
