"""What a job of many nodes costs its coordinator: a step reported by all ranks to a real Redis, and a restore planned.

The nodes are simulated: one process speaks for all of them, over some connections, as their daemons would. So the time
of a commit holds the work of all daemons on one core; the server's own share of it is given beside it.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections.abc import Awaitable, Iterable
from pathlib import Path

from _report import Report, arguments, median

sys.path.append(str(Path(__file__).resolve().parents[2]))

from baftd.checkpoint.commit.machine import Policy
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.model.metadata import Held, Inventory, ShardFacts, Source, next_incarnation
from baftd.checkpoint.model.metadata import Report as Said
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.coordination import redis_wire as wire
from baftd.coordination.redis_jobs import RedisJobs
from baftd.coordination.redis_link import Address, RedisLink
from scripts.harness.redis_server import RedisServer

RANKS = 8
CONNECTIONS = 16
TOKEN = Token(1, "a" * 32)
LIFE = next_incarnation(None, 1)


def shard(rank: int, step: int, world: int) -> ShardFacts:
    """Of a job whose ranks all hold one set of equal ranges, and one of their own."""
    own = rank.to_bytes(8, "big") + step.to_bytes(8, "big")
    replicas = ((b"replicated".ljust(16), step.to_bytes(16, "big")), (own, own))
    return ShardFacts(TOKEN, rank, world, step, step, b"t" * 16, own, 1 << 30, replicas=replicas)


class SimNode:
    """One daemon with eight ranks."""

    def __init__(self, number: int, link: RedisLink) -> None:
        self.name = f"node-{number:05}"
        self.ranks = range(number * RANKS, (number + 1) * RANKS)
        self.jobs = RedisJobs(link, Policy(), random_bits=lambda: 1, time=None)

    async def join(self) -> None:
        """Take part in the job."""
        await self.jobs.ask("scale", "join", {"node": self.name, "incarnation": LIFE})

    async def report(self, step: int, world: int) -> bool:
        """All ranks hold a step. Whether it is committed by that."""
        store, held = self.jobs.known("scale").store, tuple(range(max(step - 1, 1), step + 1))
        said = [Said(store, self.name, LIFE, shard(rank, step, world), "memory", step, held) for rank in self.ranks]
        ((_, group),) = wire.said(said)
        verdicts = (await self.jobs.ask("scale", "report", group)).result
        assert {verdict for verdict, _ in verdicts} <= {b"pending", b"committed"}, verdicts
        return bool(verdicts[-1][0] == b"committed")


async def all_of(work: Iterable[Awaitable[object]]) -> list[object]:
    """Let everybody speak at once."""
    return list(await asyncio.gather(*work))


async def commits(server: RedisServer, nodes: int, steps: int) -> tuple[list[float], list[float], int]:
    """Milliseconds from the first report of a step to its commit; the server's share; bytes that a step takes."""
    server.empty()
    links = [RedisLink(Address(server.url), clock=time.monotonic, timeout=60.0) for _ in range(CONNECTIONS)]
    everybody = [SimNode(number, link) for number, link in zip(range(nodes), itertools.cycle(links))]
    world, history = nodes * RANKS, History()
    first = everybody[0]
    await first.join()
    records = history.open_epoch(TOKEN, world=world, parent=None, expected=0)
    written = {"lineage": 0, "records": wire.packed_records(records), "highest": 0, "unbegun": False, "news": []}
    await first.jobs.ask(
        "scale", "write", {**written, "head": wire.head_of(history), "limits": wire.limits_of(history)}
    )
    await all_of(node.join() for node in everybody)
    before = _info(server, "memory")["used_memory"]
    elapsed, spent, taken = [], [], 0.0
    for step in range(1, steps + 1):
        busy, began = _busy(server), time.perf_counter()
        committed = await all_of(node.report(step, world) for node in everybody)
        elapsed.append(1e3 * (time.perf_counter() - began))
        spent.append((_busy(server) - busy) / 1e3)
        assert committed.count(True) == 1
        taken = taken or _info(server, "memory")["used_memory"] - before
    for link in links:
        await link.close()
    return elapsed, spent, int(taken)


def _info(server: RedisServer, section: str) -> dict[str, float]:
    with server.client() as client:
        return client.info(section)  # type: ignore[return-value]


def _busy(server: RedisServer) -> float:
    """Microseconds that scripts have taken so far."""
    with server.client() as client:
        found = client.info("commandstats")
    return sum(float(one["usec"]) for name, one in found.items() if name in ("cmdstat_evalsha", "cmdstat_eval"))  # type: ignore[union-attr]


def plans(nodes: int, rounds: int) -> list[float]:
    """Seconds to plan a start from what all nodes hold: two steps of each rank, the newer one with a rank missing."""
    world, history = nodes * RANKS, History()
    history.open_epoch(TOKEN, world=world, parent=None, expected=0)
    inventories = []
    for number in range(nodes):
        name = f"node-{number:05}"
        ranks = range(number * RANKS, (number + 1) * RANKS)
        source = Source("memory", name, {"slot": 0})
        held = tuple(Held(shard(r, step, world), source) for r in ranks for step in (1, 2) if (r, step) != (3, 2))
        inventories.append(Inventory(name, LIFE, held, history.epochs(), 2))
    seconds = []
    for _ in range(rounds):
        began = time.perf_counter()
        assert plan_restore(history, inventories, world=world).checkpoint == CheckpointId(1, 1)
        seconds.append(time.perf_counter() - began)
    return seconds


def main() -> None:
    """Measure, print, exit 0: a goal not met is printed as not met."""
    options = arguments(__doc__ or "").parse_args()
    quick: bool = options.quick
    report = Report("scale")
    sizes = (4, 8, 16) if quick else (64, 512, 4096)
    goals = {512: 1000.0}
    with RedisServer(append_only=False) as server:
        for nodes in sizes:
            steps = 2 if quick else 9 if nodes < 4096 else 3
            elapsed, spent, taken = asyncio.run(commits(server, nodes, steps))
            how = f"{nodes} nodes report {RANKS} ranks each; {steps} steps, all daemons in one process"
            name = f"{nodes}x{RANKS}"
            report.add(f"commit_ms_{name}", median(elapsed), unit="ms", goal=goals.get(nodes), better="lower", how=how)
            share = "of that, time in the server's scripts"
            report.add(f"server_ms_{name}", median(spent), unit="ms", goal=None, better="lower", how=share)
    memory = "used_memory of the server after a commit, less that before the first report"
    goal = None if quick else 10.0
    report.add(
        f"redis_mb_per_checkpoint_{sizes[-1]}", (taken / 1e6, 0.0), unit="MB", goal=goal, better="lower", how=memory
    )
    found = median(plans(sizes[-1], 2 if quick else 5))
    planned = f"{sizes[-1] * RANKS} ranks, two steps of each, the newer one not whole"
    report.add(f"restore_plan_s_{sizes[-1]}", found, unit="s", goal=goal, better="lower", how=planned)
    if quick:
        report.note("--quick: too few nodes for the figures to mean anything")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
