"""Stand-ins for the nodes of `baftd run --nnodes`, which use the real store, script and decisions in virtual time."""

import hashlib
import time
from collections import Counter
from functools import partial
from types import SimpleNamespace

from msgspec.structs import replace

from baftd.coordination.redis_link import Address, RedisLink
from baftd.coordination.redis_rosters import RedisRosters
from baftd.coordination.roster_access import RosterAccess
from baftd.supervision.model.incident import Evidence, Failure, RankEvidence
from baftd.supervision.model.roster import RunReport
from baftd.supervision.roster.rules import advance

JOB, LEASE, RANKS_PER_NODE = "gpt", 10, 8
STACK = ("all_reduce (distributed_c10d.py:2810)", "backward (_tensor.py:648)", "train_step (train.py:212)")


def count_bytes(value):
    if isinstance(value, list):
        return sum(map(count_bytes, value))
    return len(value) if isinstance(value, bytes) else 0


class _CountingLink:
    """Counts what one node receives, apart from the reports that it gets when it decides."""

    def __init__(self, link):
        self._link = link
        self.received = 0

    def __getattr__(self, name):
        return getattr(self._link, name)

    async def evaluate(self, *arguments):
        reply = await self._link.evaluate(*arguments)
        self.received += count_bytes(reply[3:-1])
        return reply


class Node:
    def __init__(self, cluster, index):
        self.index, self.name = index, f"node-{index:04}"
        self.link = _CountingLink(cluster.link)
        self.store = RedisRosters(self.link, lambda: cluster.now)
        self.access = RosterAccess(SimpleNamespace(rosters=self.store), LEASE, lambda job, text: None)
        instance = hashlib.sha256(self.name.encode()).hexdigest()[:16]
        self.report = RunReport(instance=instance, nnodes=(cluster.size,) * 2, command="0123456789ab", unattended=True)
        self.roster = None

    def update(self, **fields):
        self.report = replace(self.report, run=self.roster.run, generation=self.roster.generation, **fields)


class Cluster:
    """Each node reports once per round. `costs` has the number of "turns" and the CPU seconds of the slowest one."""

    def __init__(self, url, size):
        self.link = RedisLink(Address(url), clock=time.monotonic)
        self.now, self.size = 1000.0, size
        self.nodes = [Node(self, index) for index in range(size)]
        self.costs = Counter()

    @property
    def roster(self):
        return max((node.roster for node in self.nodes if node.roster), key=lambda roster: roster.revision)

    async def sync(self, node):
        began = time.process_time()
        stored = await node.store.sync(JOB, node.name, node.report, LEASE)
        if stored.observation is not None:
            stored = await node.access.update(JOB, stored, partial(advance, seen=stored.observation, lease=LEASE))
            self.costs["turns"] += 1
            self.costs["slowest_turn"] = max(self.costs["slowest_turn"], time.process_time() - began)
        node.roster = stored.roster

    async def round(self, nodes=None):
        nodes = nodes or self.nodes
        for node in nodes:
            self.now += 1.0 / len(nodes)
            await self.sync(node)

    async def until(self, phase):
        for _ in range(30):
            await self.round()
            if all(node.roster and node.roster.phase == phase for node in self.nodes):
                return
        raise AssertionError(f"the roster is {self.roster.phase}, not {phase}")

    async def join(self, waves):
        for wave in range(1, waves + 1):
            await self.round(self.nodes[: self.size * wave // waves])
        await self.until("forming")

    async def start(self):
        for node in self.nodes:
            node.update(state="ready", host=f"10.0.{node.index // 250}.{node.index % 250}", port=29500, evidence=None)
        await self.until("running")
        for node in self.nodes:
            node.update(state="running")
        await self.round()
        await self.round()

    def evidence(self, node, *, failure=None, **fields):
        first = node.index * RANKS_PER_NODE
        ranks = tuple(
            RankEvidence(
                rank=rank, pid=4000 + rank, step=100, is_still=True, stack=STACK, collectives={"0": 9000 + bool(rank)},
                collectives_at_boundary={"0": 8990}, lines=(300, 212, 648), lines_at_boundary=(300, 220), place=(300,),
                failure=failure,
            )
            for rank in range(first, first + RANKS_PER_NODE)
        )  # fmt: skip
        return Evidence(ranks=ranks, world=self.size * RANKS_PER_NODE, steps=100, unattended=True, **fields)

    async def hang(self):
        for node in self.nodes:
            node.update(evidence=self.evidence(node, is_late=True))
        for _ in range(4):
            await self.round()

    async def crash(self, culprit):
        for node in self.nodes:
            source = "own" if node is culprit else "peer"
            failure = Failure(at=self.now, summary=f"a rank raised OSError: {source}", source=source)
            node.update(state="ended", status=1, evidence=self.evidence(node, failure=failure))
        await self.until("forming")

    def take_received(self):
        """Return the bytes of rosters that the median node has received since the last call."""
        received = sorted(node.link.received for node in self.nodes)
        for node in self.nodes:
            node.link.received = 0
        return received[len(received) // 2]
