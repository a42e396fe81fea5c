"""Compare the digests of tensors that several ranks have saved in full, on this node or on two nodes.

The coordinator compares one digest per group of tensors (`ShardMetadata.replicas`). This module decides which ranks it
compares, and finds the tensors behind a differing digest.

The key of a group of optimizer state ends with the group's digest in the attempt's first commit. Ranks that were equal
then have the same key, and must stay equal. Ranks that differed are never compared, and nodes need not agree on that.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import replace
from itertools import combinations

from baftd.checkpoint.health.equality import Difference
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.recovery.salvage import tensor_digests
from baftd.checkpoint.serialization.fingerprints import differing, tensor_id
from baftd.checkpoint.serialization.shard import ShardMap, digest
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import REQUEST_TIMEOUT, ask_nodes, live_peers
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.verify_slot import GROUP_BYTES
from baftd.wire.cluster_timing import round_seconds
from baftd.wire.messages import WireToken
from baftd.wire.messages.equality import DigestQuery, DigestReport
from baftd.wire.messages.nodes.inventory import DigestReply, DigestRequest

RECENT_SHARDS = 16
"""Shards per rank whose digests are kept, because the slots of a quarantined step are reused at once."""
MAX_REPORTED = 4

Tensors = dict[bytes, tuple[str, bytes]]
"""The name and digest of each stable range, by tensor ID."""


def tensors_of(layout: ShardMap, shard: ShardMetadata) -> Tensors:
    """Return the ranges of a verified shard that other ranks may hold too."""
    places = (one for one in layout.placements if one.entry.kind == "stable" and one.entry.ranges is not None)
    return {tensor_id(one.entry): (one.entry.name, digest(tensor_digests(shard.digests, one))) for one in places}


def differing_names(one: Tensors, other: Tensors) -> set[str]:
    """Return the tensors that two ranks have both saved, with different bytes."""
    return {one[key][0] for key in differing(one, other)}


def groups_differ(one: ShardMetadata, other: ShardMetadata) -> bool:
    """Return whether two shards of one step differ in a common group, whether or not they have to be equal."""
    return bool(differing(*({key[:GROUP_BYTES]: value for key, value in shard.replicas} for shard in (one, other))))


class ReplicaDigests:
    """The digests of this node's recent shards in one attempt. Use only on the event loop."""

    def __init__(self, context: DaemonContext, job: str, files: SlotFiles) -> None:
        self._context = context
        self._job = job
        self._files = files
        self._recent: dict[int, deque[ShardMetadata]] = defaultdict(lambda: deque(maxlen=RECENT_SHARDS))
        self._baselines: dict[int, ShardMetadata] = {}
        """Each rank's first committed shard with its current groups."""
        self._reported: dict[tuple[int, int], Tensors] = {}
        """By step and rank, the tensors that other nodes have asked for. All of them ask for the same two ranks."""

    def add(self, shard: ShardMetadata, committed: ShardMetadata | None) -> ShardMetadata:
        """Keep a verified shard, and return it with the keys of its baseline. `committed` is the rank's last commit."""
        if committed is not None and not self._recent[shard.rank]:  # the daemon has restarted
            self._baselines[shard.rank] = committed
        if baseline := self._baselines.get(shard.rank):
            keys = {key[:GROUP_BYTES]: key for key, _ in baseline.replicas}
            pairs = tuple((keys.get(key[:GROUP_BYTES], key), value) for key, value in shard.replicas)
            shard = replace(shard, replicas=pairs)
        self._recent[shard.rank].append(shard)
        return shard

    def on_commit(self, step: int) -> bool:
        """Return True if the step is the first to commit some rank's optimizer state, and so becomes its baseline."""
        is_first = False
        for rank, shard in self._shards(step).items():
            known = self._baselines.get(rank)
            has_state = any(key[GROUP_BYTES:] == value[GROUP_BYTES:] for key, value in shard.replicas)
            if has_state and shard.updates and (known is None or known.tree_digest != shard.tree_digest):
                self._baselines[rank], is_first = shard, True
        return is_first

    def _shards(self, step: int) -> dict[int, ShardMetadata]:
        kept = (self._baselines.values(), *self._recent.values())
        return {shard.rank: shard for shards in kept for shard in shards if shard.step == step}

    def _tensors(self, shard: ShardMetadata) -> Tensors:
        layout = self._files.layouts.get(shard.tree_digest)
        return {} if layout is None else tensors_of(layout, shard)

    def report(self, query: DigestQuery, per_rank: list[str]) -> DigestReport:
        """Answer another daemon."""
        shards = self._shards(query.step)
        groups = [(rank, key, value) for rank, shard in shards.items() for key, value in shard.replicas]
        if query.rank is None or query.rank not in shards:
            return DigestReport(groups, {}, per_rank)
        asked = (query.step, query.rank)
        tensors = self._reported[asked] = self._reported.get(asked) or self._tensors(shards[query.rank])
        if len(self._reported) > MAX_REPORTED:
            del self._reported[min(self._reported)]
        return DigestReport(groups, tensors, per_rank)

    def differing_here(self, step: int) -> set[str]:
        """Return the tensors that differ between any two ranks of this node."""
        tensors = map(self._tensors, self._shards(step).values())
        return {name for pair in combinations(tensors, 2) for name in differing_names(*pair)}

    def conflict_here(self, step: int) -> Difference | None:
        """Return a difference between two ranks of this node that the coordinator requires to be equal, if any."""
        for one, other in combinations(self._shards(step).values(), 2):
            if differing(dict(one.replicas), dict(other.replicas)):
                names = differing_names(self._tensors(one), self._tensors(other))
                return Difference(step, (one.rank, other.rank), names) if names else None
        return None

    async def compare(self, token: WireToken, step: int, one: tuple[int, str], other: tuple[int, str]) -> Difference:
        """Compare two (rank, node) pairs. The result has no names if a node cannot tell."""
        found = []
        for rank, node in (one, other):
            reports = await self._ask([node], DigestQuery(token, step, rank))
            found.append(reports[node].tensors if reports else {})
        return Difference(step, (one[0], other[0]), differing_names(*found))

    async def differing_anywhere(self, token: WireToken, step: int) -> set[str]:
        """Return tensors, or patterns for them, that differ between ranks on any nodes. Raises `Unreachable`."""
        roster = self._context.roster(self._job)
        nodes = roster.members if roster is not None else [self._context.node, *await live_peers(self._context)]
        reports = await self._ask(nodes, DigestQuery(token, step))
        first: dict[bytes, tuple[bytes, tuple[int, str]]] = {}
        for node, report in reports.items():
            if report.per_rank:
                return set(report.per_rank)
            for rank, key, value in report.groups:
                expected, holder = first.setdefault(key[:GROUP_BYTES], (value, (rank, node)))
                if value != expected:
                    return set((await self.compare(token, step, holder, (rank, node))).names)
        return set()

    async def _ask(self, nodes: list[str], query: DigestQuery) -> dict[str, DigestReport]:
        request = DigestRequest(node=self._context.node, job=self._job, query=query)
        timeout = REQUEST_TIMEOUT + round_seconds(len(nodes))
        answers = await ask_nodes(self._context, nodes, request, DigestReply, timeout)
        answers.log_errors(self._context, self._job)
        return {node: reply.report for node, reply in answers.replies.items() if reply.report is not None}
