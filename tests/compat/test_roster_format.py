"""A roster stays in Redis between runs, with its evictions, so later releases must read it."""

import asyncio
import time
from pathlib import Path

import msgpack
import pytest

from baftd.coordination.redis_link import Address, RedisLink
from baftd.coordination.redis_rosters import RedisRosters
from baftd.errors import FormatError
from baftd.supervision.model.roster import RunReport
from scripts.harness.redis_server import RedisServer

GOLDEN, KEY = Path(__file__).parent / "golden" / "roster-1", "baft:roster:{gpt}"


async def take_turn(server):
    link = RedisLink(Address(server.url), clock=time.monotonic)
    rosters, report = RedisRosters(link, iter([100.0, 104.0]).__next__), RunReport(instance="new", nnodes=(2, 2))
    try:
        await rosters.sync("gpt", "d", report, 10)
        return await rosters.sync("gpt", "d", report, 10)
    finally:
        await link.close()


def test_format_1_is_read_and_a_newer_one_is_refused():
    packed = (GOLDEN / "roster.msgpack").read_bytes()
    with RedisServer(append_only=False) as server, server.client() as client:
        client.hset(KEY, mapping={"tag": "0123", "roster": packed})
        client.hset(f"{KEY}:reports", "a", (GOLDEN / "report.msgpack").read_bytes())
        client.hset(f"{KEY}:seen", "a", 50)
        stored = asyncio.run(take_turn(server))
        assert stored.roster.roles() == {"a": ("member", 0), "b": ("evicted", None), "c": ("member", 1)}
        assert (stored.observation.reports["a"].state, stored.observation.silent["a"]) == ("running", 4)

        client.hset(KEY, "roster", msgpack.packb(msgpack.unpackb(packed) | {"format": 2}))
        with pytest.raises(FormatError, match="format 2"):
            asyncio.run(take_turn(server))
