"""Redis's CPU time for each node and step of a healthy job, and for rebuilding the job's state, for nodes.py.

Real daemons with eight ranks first train on the simulated site, which records their calls. Stand-ins then repeat those
through the real `RedisCoordinator`, whose own tasks send the heartbeats and read the job's stream. Redis is real,
without persistence, and has three TLS connections from each node. It gets one command at a time, which is its least
efficient case. The stand-ins share one copy of the node registry, which does not change while the job trains.

Two rates depend on the job's size, and come from the code that decides them: that of roster reports, and that of
announcements of undigested steps.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import resource
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import msgspec
import redis

sys.path.append(str(Path(__file__).resolve().parents[2]))

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, next_incarnation
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.node.reporter import announces_steps
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.coordination import redis_wire as wire
from baftd.coordination.calls import Propose
from baftd.coordination.node_cache import NodeCache
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.peers.certificate import make_certificate
from baftd.run.roster_link import RosterLink
from baftd.supervision.model.roster import Roster, RunReport
from scripts.bench._virtual_redis import TIMEOUT, VirtualAddress, VirtualLoop
from scripts.harness.redis_server import RedisServer, free_port

ROOT = Path(__file__).resolve().parents[2]
JOB = "gpt"
RANKS_PER_NODE = 8
LEASE = 10.0
TOKEN = FencingToken(1, "a" * 32)
INSTANCE = next_incarnation(None, 1)
POLICY = CommitPolicy(interval_fixed=False, copies=True, durable=True, durable_seconds=600.0)
REPLAYED_STEPS = 3
"""The first is a warm-up."""
SMALL_ROUNDS = 5
NOT_PERIODIC = ("job.report", "nodes.beat", "XREAD")
"""The kinds of call that are replayed with their recorded times, or that a coordinator makes by itself."""


@dataclass(frozen=True)
class Mix:
    """What the scenario `redis_mix` has recorded. The dicts are by node, in the order of their node ranks."""

    steps: int
    first_step: int
    step_seconds: float
    calls: dict[str, dict[str, int]]
    """The number of calls by kind and node."""
    reports: dict[str, list[tuple[float, str]]]
    """The time and the arguments of each call with rank reports, in hexadecimal."""
    roster_reports: dict[str, list[str]]

    def rate(self, kind: str, node: str) -> float:
        """Return a node's calls per second."""
        return self.calls[kind].get(node, 0) / (self.steps * self.step_seconds)


class Cost(NamedTuple):
    """Redis's CPU seconds for each node, and its memory in bytes."""

    step: float
    rebuild: float
    memory: float


def roster_interval(nodes: int) -> float:
    """Return the seconds between the reports of a `baftd run --nnodes` whose job is training."""
    roster, report = Roster(created_at=0.0, phase="running"), RunReport(instance="", nnodes=(nodes, nodes))
    return RosterLink._interval(cast(RosterLink, SimpleNamespace(roster=roster, report=report, error=None)))


class StandIn:
    """A node that does what one on the site did: the first like the first, and the others like the others in turn."""

    def __init__(self, number: int, nodes: int, mix: Mix, address: VirtualAddress, registry: NodeCache) -> None:
        first, *others = mix.reports
        self.info = NodeInfo(f"node-{number:04}", INSTANCE)
        clock = asyncio.get_running_loop().time
        self.coordinator = RedisCoordinator(
            address, policy=POLICY, lease=LEASE, random_bits=lambda: 1, clock=clock, time=clock
        )
        self.coordinator._nodes.cache = registry
        self._number = number
        self._nodes = nodes
        self._ranks = range(number * RANKS_PER_NODE, (number + 1) * RANKS_PER_NODE)
        self._mix = mix
        self._model = others[number % len(others)] if number else first
        self._random = random.Random(number)
        self._roster_reports = itertools.cycle(mix.roster_reports[self._model])
        self._last_memory_reports: list[dict[bytes, Any]] = []

    async def start(self) -> None:
        """Start the heartbeats at a random time within their interval, and join the job."""
        await asyncio.sleep(self._random.uniform(0, LEASE / 3))
        await self.coordinator.start(self.info, lambda job, event: None)
        await self.coordinator.join(JOB, None)
        await self._propose()

    async def train(self, seconds: float) -> None:
        """Make the calls of `seconds` of training."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        for at, call in sorted(self._schedule(seconds), key=lambda item: item[0]):
            await asyncio.sleep(began + at - loop.time())
            await call()

    async def rejoin(self, history: History) -> None:
        """Make the calls with which a daemon rebuilds the job's state in a new store."""
        await asyncio.sleep(self._random.uniform(0, LEASE / 3))
        await self.coordinator.view(JOB)
        inventory = ShardInventory(self.info.name, INSTANCE, (), history.epochs(), history.highest_step)
        await self.coordinator.join(JOB, inventory)
        await self._send_reports(self._last_memory_reports)
        await self._propose()

    def _schedule(self, seconds: float) -> Iterator[tuple[float, Callable[[], Awaitable[object]]]]:
        for at, arguments in self._mix.reports[self._model]:
            if at < seconds:
                yield at, partial(self._send_reports, wire.unpack(bytes.fromhex(arguments))[b"said"])
        coordinator = self.coordinator
        periodic: dict[str, Callable[[], Awaitable[object]]] = {
            "job.propose": self._propose,
            "job.tick": coordinator.tick,
            "job.view": partial(coordinator.view, JOB),
            "nodes.changes": coordinator.nodes,
            "roster.read": partial(coordinator.rosters.read, JOB),
            "roster.sync": self._sync_roster,
            "roster.turn": self._sync_roster,  # Redis decides which reports get a turn.
            "HGET": partial(coordinator.rosters.read_account, JOB),
            "SMEMBERS": coordinator.jobs,
        }
        for kind in sorted(self._mix.calls.keys() - NOT_PERIODIC):
            call, rate = periodic[kind], self._mix.rate(kind, self._model)
            if kind in ("roster.sync", "roster.turn"):
                rate *= roster_interval(len(self._mix.reports)) / roster_interval(self._nodes)
            calls = self._random.random()
            while calls < rate * seconds:
                yield calls / rate, call
                calls += 1

    async def _send_reports(self, recorded: Sequence[dict[bytes, Any]]) -> None:
        if memory_reports := [report for report in recorded if report[b"kind"] == b"memory"]:
            self._last_memory_reports = memory_reports
        world = self._nodes * RANKS_PER_NODE
        is_announcement = [(report[b"kind"], report[b"step"]) for report in recorded] == [(b"skip", 0)]
        if is_announcement and not any(announces_steps(rank, world) for rank in self._ranks):
            return
        sender = {"node": self.info.name, "incarnation": INSTANCE, "store": self.coordinator.store(JOB)}
        reports = [self._as_own(report) for report in recorded]
        verdicts = await self.coordinator._call(
            JOB, "report", **sender, epoch=TOKEN.epoch, start=TOKEN.incarnation, said=reports
        )
        assert {verdict for verdict, _ in verdicts} <= {b"pending", b"committed", b"dead"}, verdicts

    def _as_own(self, recorded: dict[bytes, Any]) -> dict[bytes, Any]:
        """Return a report for the corresponding rank of this node, which shares no tensors with other nodes."""
        report = recorded | {b"rank": self._ranks[recorded[b"rank"] % RANKS_PER_NODE]}
        if b"world" in report:
            report[b"world"] = self._nodes * RANKS_PER_NODE
        if report[b"kind"] == b"peer" and (replicating := self.coordinator._jobs.view(JOB).replicating):
            report[b"step"] = replicating.step  # The site may have selected another step before the recording began.
        if b"replicas" in report:
            prefix = self._number.to_bytes(4, "big")
            report[b"replicas"] = [(prefix + ranges[4:], digest) for ranges, digest in report[b"replicas"]]
        return report

    async def _propose(self) -> None:
        rank = self._random.choice(self._ranks)
        proposal = CadenceProposal(self.info.name, 1, 0, rank, "x" * 90, self._mix.first_step, self._mix.step_seconds)
        await self.coordinator.submit(JOB, Propose(TOKEN, INSTANCE, proposal))

    async def _sync_roster(self) -> None:
        report = msgspec.msgpack.decode(bytes.fromhex(next(self._roster_reports)), type=RunReport)
        await self.coordinator.rosters.sync(JOB, self.info.name, report, LEASE)


class CpuClock:
    """Reads Redis's CPU time as if real time passed like virtual time. Its idle loop costs time for each client."""

    def __init__(self, client: redis.Redis, idle_seconds: float) -> None:
        self._client = client
        began, before = time.monotonic(), self._used()
        time.sleep(idle_seconds)
        self._idle_share = (self._used() - before) / (time.monotonic() - began)

    def _used(self) -> float:
        cpu = cast(dict[str, float], self._client.info("cpu"))
        return cpu["used_cpu_user"] + cpu["used_cpu_sys"]

    def __call__(self) -> float:
        """Return the CPU seconds since an arbitrary moment."""
        return self._used() - self._idle_share * (time.monotonic() - asyncio.get_running_loop().time())


async def run_job(nodes: int, mix: Mix, address: VirtualAddress) -> Cost:
    """Train for a few steps, and then delete the job's keys, as a restart of Redis without persistence does."""
    client, registry = address.control, NodeCache()
    stand_ins = [StandIn(number, nodes, mix, address, registry) for number in range(nodes)]
    first = stand_ins[0].coordinator
    for node in stand_ins:  # Ahead of the rest, so that the shared view is built once.
        await node.coordinator._nodes.register(node.info)
    await first.open_epoch(
        JOB, TOKEN.incarnation, plan_restore(History(), []), world=nodes * RANKS_PER_NODE, expected=0
    )
    await first.rosters.write(JOB, None, Roster(created_at=0.0, version=1, tag="0" * 16))
    await first.nodes()
    try:
        await asyncio.gather(*(node.start() for node in stand_ins))
        cpu_seconds = CpuClock(client, idle_seconds=1.0)
        steps = min(REPLAYED_STEPS, mix.steps)

        async def measure_steps() -> float:
            await asyncio.sleep(mix.step_seconds)
            before = cpu_seconds()
            await asyncio.sleep((steps - 1) * mix.step_seconds)
            return (cpu_seconds() - before) / (steps - 1)

        measuring = asyncio.create_task(measure_steps())
        await asyncio.gather(measuring, *(node.train(steps * mix.step_seconds) for node in stand_ins))
        view, history = await first.view(JOB), await first.history(JOB)
        assert view.committed == CheckpointId(TOKEN.epoch, mix.first_step + steps - 1), view
        assert view.peer is not None, view
        memory = cast(dict[str, float], client.info("memory"))["used_memory"]

        client.delete(*cast(list[bytes], client.keys(f"baft:{{{JOB}}}:*")))
        before = cpu_seconds()
        await asyncio.gather(*(node.rejoin(history) for node in stand_ins))
        rebuild = cpu_seconds() - before
        assert (await first.view(JOB)).committed == view.committed
    finally:
        await asyncio.gather(*(node.coordinator.close() for node in stand_ins))
    return Cost(measuring.result() / nodes, rebuild / nodes, memory)


@contextmanager
def tls_server() -> Iterator[tuple[RedisServer, int, ssl.SSLContext]]:
    """Start a server with a certificate like that of `baftd init`. Yield it, its TLS port and a client's context."""
    certificate, port = make_certificate("127.0.0.1"), free_port()
    with tempfile.NamedTemporaryFile() as key:
        key.write(certificate.secret)
        key.flush()
        options = {"tls-port": str(port), "tls-cert-file": key.name, "tls-key-file": key.name, "tls-auth-clients": "no"}
        with RedisServer(append_only=False, tcp=True, options=options) as server:
            yield server, port, ssl.create_default_context(cadata=certificate.public)


def measure_cost(nodes: int, mix: Mix, *, tls: bool = True) -> Cost:
    """Run a job of this size with a new server."""
    with (
        tls_server() as (server, tls_port, context),
        server.client(timeout=TIMEOUT) as client,
        closing(VirtualLoop()) as loop,
    ):
        port = tls_port if tls else server.port
        address = VirtualAddress(server.url, port=port, control=client, tls=context if tls else None)
        return loop.run_until_complete(run_job(nodes, mix, address))


def record_mix(quick: bool) -> Mix:
    """Run real daemons on the site."""
    command = [sys.executable, "-m", "tests.site", "brief_redis_mix" if quick else "redis_mix", "--trace"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return Mix(**json.loads(next(line for line in lines if line.startswith("figures ")).removeprefix("figures ")))


def measure(quick: bool) -> dict[str, float]:
    """Return `redis_cpu_growth`, Redis's share of a core at the larger size, and the figures behind them."""
    small, large = (4, 16) if quick else (16, 2048)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    mix = record_mix(quick)
    rounds = [measure_cost(small, mix) for _ in range(1 if quick else SMALL_ROUNDS)]
    costs = {small: Cost(*map(statistics.median, zip(*rounds, strict=True))), large: measure_cost(large, mix)}
    plain = measure_cost(large, mix, tls=False)
    calls = sum(sum(by_node.values()) for by_node in mix.calls.values())
    figures = {
        "redis_cpu_growth": costs[large].step / costs[small].step,
        "redis_core_share": costs[large].step * large / mix.step_seconds,
        "redis_core_share_without_tls": plain.step * large / mix.step_seconds,
        f"redis_mb_{large}_without_tls": plain.memory / 1e6,
        "redis_calls_per_node_and_step": calls / len(mix.reports) / mix.steps,
        f"redis_mb_{large}": costs[large].memory / 1e6,
    }
    for nodes, cost in costs.items():
        figures[f"redis_us_per_node_and_step_{nodes}"] = cost.step * 1e6
        figures[f"redis_rebuild_us_per_node_{nodes}"] = cost.rebuild * 1e6
    return figures
