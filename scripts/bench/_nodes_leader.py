"""The rendezvous leader's CPU time for one resume of a large job, for nodes.py.

The leader is a real daemon with a real Redis. This process stands in for all nodes that have ranks, each with its own
encrypted connections in both directions. They report as daemons do, have two steps in slots and as replicas, and load
at once. They send no heartbeats, so their leases are long.
"""

from __future__ import annotations

import asyncio
import resource
import secrets
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import zmq
import zmq.asyncio
from msgspec import structs

sys.path.append(str(Path(__file__).resolve().parents[2]))

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address, RedisLink
from baftd.coordination.redis_nodes import NodeRegistry
from baftd.daemon.recovery.inventory_request import pack_requested
from baftd.errors import Unreachable
from baftd.wire import codec, node_codec
from baftd.wire.keys import NodeKeys, allow_shared_key, make_keys
from baftd.wire.link import HeartbeatConfig, Link
from baftd.wire.links import LISTEN_BACKLOG
from baftd.wire.messages import Ack
from baftd.wire.messages.job_reports import JobReport
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.messages.nodes.rendezvous import RankPresence, RendezvousReply, RendezvousRequest
from baftd.wire.messages.nodes.restore import LoadShardsReply, LoadShardsRequest
from scripts.bench._cpu import process_cpu_seconds
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import RedisServer

JOB = "gpt"
LEADER = "leader"
RANKS_PER_NODE = 8
STEPS_PER_EPOCH = 100
LEASE = 3600.0
TIMEOUT = 600.0
"""Seconds for a resume, and for each exchange within it, since one process answers for all nodes."""


@dataclass(frozen=True)
class Cost:
    """What one resume takes."""

    cpu_seconds: float
    """The leader's, in all of its threads."""
    bytes_per_node: int
    """The most that one node sends and receives in the survey and the load."""
    reports_per_node: float
    reconnections: int
    """How often the leader has dropped a connection, for example because it took too long over a handshake."""


def make_epochs(count: int, world: int) -> tuple[EpochMetadata, ...]:
    """Return the history of a job whose every attempt has resumed from the one before."""
    epochs = []
    for number in range(1, count + 1):
        parent = CheckpointId(number - 1, (number - 1) * STEPS_PER_EPOCH) if number > 1 else None
        epochs.append(EpochMetadata(FencingToken(number, f"{number:032x}"), world, parent))
    return tuple(epochs)


class StandIns:
    """The nodes of a job that has crashed in its epoch number `epochs`."""

    def __init__(self, nodes: int, epochs: int, keys: NodeKeys) -> None:
        self.names = [f"node-{index:04d}" for index in range(nodes)]
        self.world = nodes * RANKS_PER_NODE
        self.epochs = make_epochs(epochs, self.world)
        self.step = epochs * STEPS_PER_EPOCH
        self.traffic: Counter[str] = Counter()
        self.reports = 0
        self.reconnections = 0
        self._keys = keys
        self._ranks = {name: range(i * RANKS_PER_NODE, (i + 1) * RANKS_PER_NODE) for i, name in enumerate(self.names)}
        self._attempt_id = secrets.token_hex(16)
        self._context = zmq.asyncio.Context()
        self._context.max_sockets = 4 * nodes + 64
        self._router = self._context.socket(zmq.ROUTER)
        self._router.curve_server = True
        self._router.curve_secretkey = keys.secret
        self._router.backlog = LISTEN_BACKLOG
        self._router.bind("tcp://127.0.0.1:0")

    def close(self) -> None:
        """Close all sockets."""
        self._context.destroy(linger=0)

    async def register(self, url: str) -> NodeInfo:
        """Store the nodes and the job's history in Redis, and return the leader's entry."""
        link = RedisLink(Address(url), clock=time.monotonic, timeout=TIMEOUT)
        leader = next(lease.info for lease in await NodeRegistry(link, lease=LEASE, time=None).all())
        entry = replace(leader, incarnation="1" * 32, control=self._router.getsockopt_string(zmq.LAST_ENDPOINT))
        coordinator = RedisCoordinator(
            Address(url), policy=CommitPolicy(), lease=LEASE, random_bits=lambda: 1, clock=time.monotonic
        )
        await coordinator.start(replace(entry, name=self.names[0]), lambda job, instruction: None)
        await coordinator.join(JOB, self._inventory(self.names[0]))
        await coordinator.close()
        for name in self.names:
            await NodeRegistry(link, lease=LEASE, time=None).register(replace(entry, name=name))
        await link.close()
        return leader

    def _inventory(self, node: str) -> ShardInventory:
        shards = []
        for step in (self.step - 1, self.step):
            for rank in self._ranks[node]:
                replicated_rank = (rank + RANKS_PER_NODE) % self.world
                shards.append(StoredShard(self._shard(rank, step), ShardAddress("memory", node, {"slot": step % 2})))
                shards.append(StoredShard(self._shard(replicated_rank, step), ShardAddress("peer", node, {"copy": 0})))
        return ShardInventory(node, "1" * 32, tuple(shards), self.epochs, self.step)

    def _shard(self, rank: int, step: int) -> ShardMetadata:
        digest = rank.to_bytes(16, "big")
        token = self.epochs[-1].token
        return ShardMetadata(token, rank, self.world, step, step, digest, digest, 1 << 33, replicas=((digest, digest),))

    async def serve(self) -> None:
        """Answer the leader's requests to any of the nodes."""
        while True:
            identity, data = await self._router.recv_multipart()
            request = node_codec.decode_node_request([data])
            reply = codec.encode(structs.replace(self._answer(request), id=request.id))
            self.traffic[request.to] += len(data) + len(reply)
            await self._router.send_multipart([identity, reply])
            await asyncio.sleep(0)

    def _answer(self, request: NodeRequest) -> NodeReply:
        if isinstance(request, InventoryRequest):
            inventories = [pack_requested(self._inventory(request.to), request)] if request.shards else []
            report = JobReport(job=JOB, state="failed", epoch=len(self.epochs), world=self.world, present=[])
            return InventoryReply(inventories=inventories, reached=self.step, report=report)
        return LoadShardsReply(accepts_subset=True) if isinstance(request, LoadShardsRequest) else Ack()

    async def resume(self, node: str, leader: NodeInfo, delay: float) -> None:
        """After `delay` seconds, report one node's ranks until they may train."""
        await asyncio.sleep(delay)
        link = self._connect(leader)
        ranks = [RankPresence(rank=rank, pid=1, state="resumes") for rank in self._ranks[node]]
        report = RendezvousRequest(
            node=node, job=JOB, incarnation=self._attempt_id, world=self.world, ranks=ranks, complete=False
        )
        try:
            while report.known != "trains":
                try:
                    reply = await link.request(report, TIMEOUT, asyncio.get_running_loop().time() + TIMEOUT)
                except Unreachable:
                    self.reconnections += 1
                    link.close("the leader has not answered")
                    await asyncio.sleep(1.0)
                    link = self._connect(leader)
                    continue
                self.reports += 1
                if not isinstance(reply, RendezvousReply) or reply.phase == "failed":
                    raise RuntimeError(f"the resume of {node} failed: {reply}")
                if reply.phase == "ready":
                    report.ranks = [structs.replace(rank, state="loaded") for rank in ranks]
                report.known = reply.phase
                report.complete = report.complete or not reply.missing
        finally:
            link.close("the resume has ended")

    def _connect(self, leader: NodeInfo) -> Link:
        dealer = self._context.socket(zmq.DEALER)
        dealer.curve_serverkey = dealer.curve_publickey = bytes.fromhex(self._keys.public)
        dealer.curve_secretkey = self._keys.secret
        return Link(dealer, leader, HeartbeatConfig(timeout=TIMEOUT, connect_timeout=TIMEOUT))


@contextmanager
def _leader_daemon() -> Iterator[tuple[Daemon, str, NodeKeys]]:
    """Yield a running daemon, the URL of its Redis, and the key that all nodes share."""
    with RedisServer(tcp=True) as server:
        dirs = RunDirs(node=LEADER, redis=server.url, node_lease="10 min")
        try:
            keys = make_keys(dirs.state / ".keys")
            allow_shared_key(dirs.state / ".keys" / "allowed", keys.public)
            with Daemon(dirs, listen="127.0.0.1:0", bulk_listen="127.0.0.1:0") as daemon:
                yield daemon, server.url, keys
        finally:
            dirs.close()


def measure_resume(nodes: int, *, epochs: int = 1, arrival_seconds: float = 0.0) -> Cost:
    """Resume a job whose nodes arrive evenly within `arrival_seconds`."""

    async def run(daemon: Daemon, url: str, keys: NodeKeys) -> Cost:
        stand_ins = StandIns(nodes, epochs, keys)
        serving = asyncio.ensure_future(stand_ins.serve())
        resumes: list[asyncio.Task[None]] = []
        try:
            leader = await stand_ins.register(url)
            before = process_cpu_seconds(daemon.pid)
            gap = arrival_seconds / nodes
            for index, name in enumerate(stand_ins.names):
                resumes.append(asyncio.ensure_future(stand_ins.resume(name, leader, index * gap)))
            await asyncio.wait_for(asyncio.gather(*resumes), TIMEOUT)
            seconds = process_cpu_seconds(daemon.pid) - before
        finally:
            await cancel_and_wait(serving, *resumes)
            stand_ins.close()
        if f"event=restore_plan job={JOB} step={stand_ins.step} " not in daemon.log:
            raise RuntimeError(f"the job has not resumed from step {stand_ins.step}: {daemon.log[-2000:]}")
        return Cost(seconds, max(stand_ins.traffic.values()), stand_ins.reports / nodes, stand_ins.reconnections)

    with _leader_daemon() as started:
        return asyncio.run(run(*started))


def measure(quick: bool) -> dict[str, float]:
    """Return `leader_cpu_growth`, the effect of earlier restarts, and the figures behind both."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))  # Each node takes six descriptors.
    few, middle, many = (8, 16, 32) if quick else (64, 256, 2048)
    arrival_seconds = 0.0 if quick else 20.0
    costs = {nodes: measure_resume(nodes, arrival_seconds=arrival_seconds) for nodes in (few, middle, many)}
    after_restarts = measure_resume(middle, epochs=1000, arrival_seconds=arrival_seconds)
    figures = {
        "leader_cpu_growth": (costs[many].cpu_seconds / many) / (costs[few].cpu_seconds / few),
        "leader_restart_1000_growth": after_restarts.cpu_seconds / costs[middle].cpu_seconds,
        f"leader_cpu_seconds_{middle}_restart_1000": after_restarts.cpu_seconds,
        f"leader_bytes_per_node_{middle}_restart_1000": after_restarts.bytes_per_node,
    }
    for nodes, cost in costs.items():
        figures[f"leader_cpu_seconds_{nodes}"] = cost.cpu_seconds
        figures[f"leader_bytes_per_node_{nodes}"] = cost.bytes_per_node
        figures[f"leader_reports_per_node_{nodes}"] = cost.reports_per_node
        figures[f"leader_reconnections_{nodes}"] = cost.reconnections
    return figures
