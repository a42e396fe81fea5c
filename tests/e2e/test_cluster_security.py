"""An encrypted cluster keeps training while an allowed node sends malicious requests or Redis holds corrupt data."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar, get_args

import msgpack
import pytest
import redis

from baftd.checkpoint.model.membership import NodeInfo
from baftd.coordination.redis_link import Address, RedisLink
from baftd.coordination.redis_nodes import NodeRegistry
from baftd.errors import BaftError, Degraded, Fenced, JobNameError, ProtocolError
from baftd.wire.keys import AllowList, make_keys
from baftd.wire.links import Links
from baftd.wire.messages.common import WireToken
from baftd.wire.messages.equality import DigestQuery
from baftd.wire.messages.gathering import RanksQuery
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.durable import FinalizeRequest
from scripts.harness.cluster import Attempt, Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

T = TypeVar("T")

FOREVER = 1_000_000
"""Steps of a run that is ended."""
SOON = 5.0
"""Seconds within which everything is answered: half of what a lease lasts by default."""

NAMES = ["../job", "..", ".keys", "job/..", "a\0b", "job\n", "-rf", "a..b", "x" * 65, "x" * 10_000, ""]
RECORDS = {
    "deep": b"\x91" * 2_000_000,
    "wide": b"\xdd\xff\xff\xff\xff",
    "twenty million lists": b"\xdd" + (20_000_000).to_bytes(4, "big") + b"\x90" * 20_000_000,
    "nothing": b"",
    "other things": msgpack.packb([1, {"rank": -1}, {"root": 1 << 40}]),
}
TOKEN = WireToken(1, f"{1:032x}")
"""Of the first start of the job, when the second one trains."""
FIELDS: dict[str, dict[str, Any]] = {
    "start_news": {"incarnation": f"{9:032x}", "world": 1},
    "reach_probe": {"incarnation": f"{9:032x}"},
    "rank_died": {"token": TOKEN, "rank": 0},
    "holdings_request": {"durable": True, "hold": True},
    "bring": {"token": TOKEN, "plan": b"\x80"},
    "name_checkpoint": {
        "token": TOKEN,
        "origin": TOKEN,
        "step": 3,
        "world": 1,
        "updates": 3,
        "digest": bytes(16),
        "parts": b"\x90",
    },
    "fetch_request": {"rank": 0, "epoch": 1, "step": 3, "root": bytes(16)},
    "keeper_request": {"token": TOKEN},
    "keep": {"token": TOKEN, "shards": b"\x90"},
    "encode": {"token": TOKEN, "group": ["node-a", "node-x"], "shards": b"\x90"},
    "rebuild": {"rank": 0, "epoch": 1, "step": 3, "root": bytes(16), "group": ["node-a", "node-x"], "start": 1},
    "catalog_request": {"durable": True},
    "forwarded_pin": {"step": 3},
    "update_tags": {"unpin": ["best"]},
    "persist_checkpoint": {"checkpoint": (1, 3)},
    "copy_shard": {"checkpoint": (1, 3), "rank": 0, "new_job": "copy", "token": TOKEN},
    "drop_memory": {"forget": True},
    "delete_durable": {},
    "node_snapshot_request": {"token": TOKEN, "step": 3},
    "rank_states_request": {"token": TOKEN},
    "participation_request": {"token": TOKEN},
    "slot_needs_request": {},
    "digest_request": {"query": DigestQuery(TOKEN, 3)},
    "evidence_request": {"epoch": 1},
    "expedite_writes": {},
    "idle_probe": {},
    "report_parent": {"token": TOKEN, "ranks": [0]},
    "persist_after_loss": {},
    "persist_newest": {},
    "run_probe": {},
    "node_run_request": {},
    "interim_probe": {"token": TOKEN, "sender": b"\x80"},
    "interim_invitation": {"token": TOKEN, "view": b"\x80"},
    "interim_call": {"store": f"{1:032x}"},
    "operation": {"operation": "restore"},
    "shard_work": {"operation": "restore", "plan": b"\x80", "write_as": TOKEN},
    "shard_sources": {"token": TOKEN},
    "gather_request": {"query": RanksQuery(TOKEN, 1.0)},
    "placement_request": {"token": TOKEN, "step": 3, "world": 1, "stride": 1},
    "spread_death": {"token": TOKEN, "rank": 0},
    "spread_snapshot": {"token": TOKEN, "step": 3},
    "spread_end": {},
    "idle_query": {"kinds": [], "enough": 1.0},
    "shard_count_query": {},
    "twin_query": {"checkpoint": (1, 3), "tree_digest": bytes(16)},
    "delegated_save": {"timeout": 1.0},
    "delegated_flush": {},
    "delegated_keep": {"checkpoint": (1, 3)},
    "delegated_shed": {"checkpoint": (1, 3), "token": TOKEN},
    "delegated_parent_write": {},
    "shard_size_request": {"token": TOKEN},
}
"""What each request about a job needs; one that is new must be tried here as well."""
FIELDS["commit_fork"] = {"manifest": FinalizeRequest(node="node-x", job="copy", **FIELDS["name_checkpoint"])}
REQUESTS = {kind.__struct_config__.tag: kind for kind in get_args(NodeRequest) if "job" in kind.__struct_fields__}


@pytest.fixture(scope="module")
def cluster(node_zygote: Zygote) -> Iterator[Cluster]:
    with Cluster(
        2, zygote=node_zygote, keys=True, bulk_tls="true", node_lease="2 s", durable_every="20 steps"
    ) as running:
        yield running


@pytest.fixture(scope="module")
def job(cluster: Cluster) -> Attempt:
    """Started twice: the first start is fenced, and its shards have changed nodes, encrypted."""
    first = cluster.launch(["node-a", "node-b"], steps=FOREVER, pause=0.02)
    first.wait_committed(3)
    first.kill()
    second = cluster.launch(["node-b", "node-a"], steps=FOREVER, pause=0.02)
    assert second.resumed() >= 3
    return second


def goes_on(job: Attempt) -> None:
    """The job commits, though there may be slower moments."""
    job.wait_committed(job.committed + 3)


class Hostile:
    """A node with a key that is allowed, which asks node-a for whatever it likes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._keys = make_keys(cluster.base / "hostile")
        self.line = f"node-x {self._keys.public}\n"

    def run(self, test: Callable[[Hostile], Coroutine[Any, Any, T]]) -> T:
        """`test(self)`, within a minute, while it is connected."""
        return asyncio.run(asyncio.wait_for(self._run(test), 60))

    async def _run(self, test: Callable[[Hostile], Coroutine[Any, Any, T]]) -> T:
        server = RedisLink(Address(self._cluster.redis.url), clock=time.monotonic)
        known = {one.info.name: one.info for one in await NodeRegistry(server, lease=10, time=None).all()}
        await server.close()

        async def find(node: str) -> NodeInfo:
            return known[node]

        async def answer(node: str, message: NodeRequest) -> NodeReply:
            raise Degraded("it says nothing")

        allowed = AllowList(self._cluster.base / "everybody")
        allowed.path.write_text(f"{self.line}{(self._cluster.base / 'allowed').read_text()}")
        self._links = Links("node-x", listen="127.0.0.1:0", find=find, answer=answer, keys=self._keys, allowed=allowed)
        await self._links.start()
        try:
            return await test(self)
        finally:
            await self._links.close()

    async def ask(self, tag: str, job: str, **fields: Any) -> NodeReply | BaftError:
        """The answer, be it an error."""
        message = REQUESTS[tag](node="node-x", job=job, **{**FIELDS[tag], **fields})
        try:
            return await self._links.request("node-a", message, timeout=SOON)
        except BaftError as error:
            return error


def test_an_allowed_node_turns_hostile(cluster: Cluster, job: Attempt) -> None:
    daemon, hostile = cluster["node-a"].daemon, Hostile(cluster)
    allowed = (cluster.base / "allowed").read_text()
    (cluster.base / "allowed").write_text(allowed + hostile.line)
    assert set(FIELDS) == set(REQUESTS)

    async def tries(node: Hostile) -> int:
        refused = 0
        while isinstance(answer := await node.ask("keeper_request", "job"), BaftError):  # until the list was read
            assert "not in its allowlist" in str(answer), answer
        for tag in REQUESTS:
            for name in NAMES:
                answer = await node.ask(tag, name)
                assert type(answer) in (JobNameError, ProtocolError), f"{tag} of job {name[:70]!r}: {answer!r}"
                refused += 1
        packed = [(tag, field) for tag in REQUESTS for field in ("plan", "parts", "shards") if field in FIELDS[tag]]
        for tag, field in packed:
            for what, record in RECORDS.items():
                answer = await node.ask(tag, "job", **{field: record})
                assert type(answer) in (ProtocolError, Fenced), f"{tag} with {what}: {answer!r}"
                refused += 1
        digests = dict.fromkeys(("root_digest", "tree_digest", "manifest_digest"), bytes(16))
        parts = [{"rank": 0, "node": "node-x", "path": "/etc/passwd", "nbytes": 1, "plan": b"", **digests}]
        plan = {"checkpoint": None, "token": None, "updates": 0, "world": 1, "sources": [], "passed_over": []}
        old = {
            "bring": {"plan": msgpack.packb({**plan, "highest": 0})},
            "name_checkpoint": {"parts": msgpack.packb(parts)},
        }
        for tag, fields in {**old, "keep": {}, "rank_died": {}}.items():
            answer = await node.ask(tag, "job", **fields)
            assert type(answer) is Fenced, f"{tag} with an old token: {answer!r}"
            refused += 1
        for tag in ("bring", "name_checkpoint", "fetch_request", "keep"):
            assert isinstance(await node.ask(tag, "unheard-of", **old.get(tag, {})), BaftError)
        return refused

    refused = hostile.run(tries)
    goes_on(job)
    status = daemon.status()
    assert status.counters["internal_errors"] == 0
    assert status.counters["nodes_refused"] >= refused
    assert [one.job for one in status.jobs] == ["job"], "nobody fills a node with jobs"
    assert "node node-x was refused" in daemon.log
    assert "Traceback" not in daemon.log

    (cluster.base / "allowed").write_text(allowed)

    async def is_out(node: Hostile) -> None:
        while not isinstance(answer := await node.ask("keeper_request", "job"), BaftError):
            pass  # until the list was read
        assert "no longer allows the key of node node-x" in str(answer) or "not in its allowlist" in str(answer)

    hostile.run(is_out)
    goes_on(job)


@pytest.mark.full
def test_somebody_writes_into_redis(cluster: Cluster, job: Attempt) -> None:
    """Training goes on whatever stands there, and once it is emptied all is as before."""
    with redis.Redis.from_url(cluster.redis.url) as server:

        def empty() -> None:
            server.flushall()
            goes_on(job)

        facts = msgpack.packb({"name": "node-y", "control": 5, "key": b"\xff"})
        for name, record in (("node-y", msgpack.packb([f"{1:032x}", facts, 9.0])), ("node-z", b"\xc1")):
            server.hset("baft:nodes", name, record)
            server.zadd("baft:nodes:seen", {name: time.time()})
        server.sadd("baft:jobs", "../../etc", b"\xff\xfe")
        goes_on(job)
        assert "../../etc" not in cluster["node-a"].baftd("list").output
        event = [b"zz", [[b"committed", b"9.9", b"memory"]], 0]
        for entry in (b"\xc1", msgpack.packb([1, 2, 3]), msgpack.packb(event)):
            server.xadd("baft:{job}:news", {"n": entry})
        wait_until(lambda: "news_unreadable" in cluster["node-a"].daemon.log, "it was read")
        empty()
        for key in server.keys("baft:{job}:*"):
            if server.type(key) == b"hash" and (fields := server.hkeys(key)):  # the job keeps deleting keys
                server.hset(key, mapping=dict.fromkeys(fields, b"\xc1"))
        empty()
    for node in cluster.nodes.values():
        assert node.daemon.status().counters["internal_errors"] == 0
