"""Benchmark the coordinator at scale: committing a step from all ranks through a real Redis, and planning a restore.

One process simulates all daemons over a few connections. The commit time therefore includes the work of all daemons on
one core, so the server's share is reported separately.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Awaitable, Iterable
from pathlib import Path

from _report import Report, make_parser, median

sys.path.append(str(Path(__file__).resolve().parents[2]))

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, next_incarnation
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.coordination import redis_wire as wire
from baftd.coordination.redis_jobs import RedisJobs
from baftd.coordination.redis_link import Address, RedisLink
from scripts.harness.redis_server import RedisServer

RANKS = 8
CONNECTIONS = 16
TOKEN = FencingToken(1, "a" * 32)
NODE_INSTANCE = next_incarnation(None, 1)


def shard(rank: int, step: int, world: int) -> ShardMetadata:
    """Return shard metadata for a rank with one replicated and one private set of ranges."""
    own = rank.to_bytes(8, "big") + step.to_bytes(8, "big")
    replicas = ((b"replicated".ljust(16), step.to_bytes(16, "big")), (own, own))
    return ShardMetadata(TOKEN, rank, world, step, step, b"t" * 16, own, 1 << 30, replicas=replicas)


class SimNode:
    """A simulated daemon with eight ranks."""

    def __init__(self, number: int, link: RedisLink) -> None:
        self.name = f"node-{number:05}"
        self.ranks = range(number * RANKS, (number + 1) * RANKS)
        self.jobs = RedisJobs(link, CommitPolicy(), random_bits=lambda: 1, time=None)

    async def join(self) -> None:
        """Join the job."""
        await self.jobs.execute("scale", "join", {"node": self.name, "incarnation": NODE_INSTANCE})

    async def report(self, step: int, world: int) -> bool:
        """Report a step for all local ranks, and return True if that committed it."""
        store, held = self.jobs.cached("scale").store, tuple(range(max(step - 1, 1), step + 1))
        reports = [
            ShardReport(store, self.name, NODE_INSTANCE, shard(rank, step, world), "memory", step, held)
            for rank in self.ranks
        ]
        ((_, group),) = wire.pack_reports(reports)
        verdicts = (await self.jobs.execute("scale", "report", group)).result
        assert {verdict for verdict, _ in verdicts} <= {b"pending", b"committed"}, verdicts
        return bool(verdicts[-1][0] == b"committed")


async def gather(work: Iterable[Awaitable[object]]) -> list[object]:
    """Await all operations concurrently."""
    return list(await asyncio.gather(*work))


async def time_commits(server: RedisServer, nodes: int, steps: int) -> tuple[list[float], list[float], int]:
    """Return each step's commit time and server time in milliseconds, and the Redis memory per step in bytes."""
    server.empty()
    links = [RedisLink(Address(server.url), clock=time.monotonic, timeout=60.0) for _ in range(CONNECTIONS)]
    sim_nodes = [SimNode(number, link) for number, link in zip(range(nodes), itertools.cycle(links))]
    world, history = nodes * RANKS, History()
    first = sim_nodes[0]
    await first.join()
    records = history.open_epoch(TOKEN, world=world, parent=None, expected=0)
    written = {
        "lineage": 0,
        "store": "",
        "records": wire.pack_records(records),
        "highest": 0,
        "unbegun": False,
        "news": [],
    }
    await first.jobs.execute(
        "scale", "write", {**written, "head": wire.pack_head(history), "limits": wire.pack_limits(history)}
    )
    await gather(node.join() for node in sim_nodes)
    before = _info(server, "memory")["used_memory"]
    elapsed, server_ms, memory = [], [], 0.0
    for step in range(1, steps + 1):
        busy, start = _script_time(server), time.perf_counter()
        committed = await gather(node.report(step, world) for node in sim_nodes)
        elapsed.append(1e3 * (time.perf_counter() - start))
        server_ms.append((_script_time(server) - busy) / 1e3)
        assert committed.count(True) == 1
        memory = memory or _info(server, "memory")["used_memory"] - before
    for link in links:
        await link.close()
    return elapsed, server_ms, int(memory)


def _info(server: RedisServer, section: str) -> dict[str, float]:
    with server.client() as client:
        return client.info(section)  # type: ignore[return-value]


def _script_time(server: RedisServer) -> float:
    """Return the microseconds that the server has spent in Lua scripts."""
    with server.client() as client:
        found = client.info("commandstats")
    return sum(float(one["usec"]) for name, one in found.items() if name in ("cmdstat_evalsha", "cmdstat_eval"))  # type: ignore[union-attr]


def time_restore_planning(nodes: int, rounds: int) -> list[float]:
    """Time restore planning from all nodes' inventories: two steps per rank, with one rank missing from the newer."""
    world, history = nodes * RANKS, History()
    history.open_epoch(TOKEN, world=world, parent=None, expected=0)
    inventories = []
    for number in range(nodes):
        name = f"node-{number:05}"
        ranks = range(number * RANKS, (number + 1) * RANKS)
        source = ShardAddress("memory", name, {"slot": 0})
        held = tuple(
            StoredShard(shard(r, step, world), source) for r in ranks for step in (1, 2) if (r, step) != (3, 2)
        )
        inventories.append(ShardInventory(name, NODE_INSTANCE, held, history.epochs(), 2))
    seconds = []
    for _ in range(rounds):
        began = time.perf_counter()
        assert plan_restore(history, inventories, world=world).checkpoint == CheckpointId(1, 1)
        seconds.append(time.perf_counter() - began)
    return seconds


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    options = make_parser(__doc__ or "").parse_args()
    quick: bool = options.quick
    report = Report("scale")
    sizes = (4, 8, 16) if quick else (64, 512, 4096)
    goals = {512: 1000.0}
    with RedisServer(append_only=False) as server:
        for nodes in sizes:
            steps = 2 if quick else 9 if nodes < 4096 else 3
            elapsed, spent, taken = asyncio.run(time_commits(server, nodes, steps))
            how = f"{nodes} nodes report {RANKS} ranks each; {steps} steps, all daemons in one process"
            name = f"{nodes}x{RANKS}"
            report.add(f"commit_ms_{name}", median(elapsed), unit="ms", goal=goals.get(nodes), better="lower", how=how)
            share = "share of the commit time spent in Redis scripts"
            report.add(f"server_ms_{name}", median(spent), unit="ms", goal=None, better="lower", how=share)
    memory = "growth of Redis used_memory from before the first report until the commit"
    goal = None if quick else 10.0
    report.add(
        f"redis_mb_per_checkpoint_{sizes[-1]}", (taken / 1e6, 0.0), unit="MB", goal=goal, better="lower", how=memory
    )
    found = median(time_restore_planning(sizes[-1], 2 if quick else 5))
    planned = f"{sizes[-1] * RANKS} ranks with two steps each, of which the newer is incomplete"
    report.add(f"restore_plan_s_{sizes[-1]}", found, unit="s", goal=goal, better="lower", how=planned)
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
