"""Have one daemon, the job's *delegate*, ask all nodes a question that each of them would otherwise ask.

When a job is preempted, every node has the same questions at the same time. Each sends its own to the delegate, which
combines equal ones into rounds and replies with a summary. This needs neither Redis nor an election: any daemon can be
a delegate, and nodes that choose different ones only cause more requests.

Clusters of every size work this way. Each node is its own last choice, and on a single node its only one.
"""

from __future__ import annotations

import asyncio
import heapq
import zlib
from collections.abc import Awaitable, Callable, Container, Hashable, Iterable
from typing import Any, TypeVar

from baftd.checkpoint.model.membership import NodeLease, running_nodes
from baftd.daemon.runtime.context import BackgroundTasks
from baftd.wire.cluster_timing import round_seconds

MAX_CANDIDATES = 8
"""The delegates that a node tries before it becomes its own."""
SPACING_PER_NODE = 0.005
MAX_SPACING = 1.0
"""Seconds between the starts of two rounds for the same question."""
MIN_POLLING_SPACING = 0.25

T = TypeVar("T")


def rank_candidates(leases: Iterable[NodeLease], seed: str, leader: str, members: Container[str]) -> list[str]:
    """Return the first running nodes of an order that is the same wherever the arguments are.

    Args:
        seed: Shuffles the nodes that are equal in the other respects.
        leader: The node that has led the job's rendezvous, or "". It goes first, because it knows the job's nodes.
        members: The job's nodes, as far as they are known. They go before those of other jobs.
    """

    def order(node: str) -> tuple[bool, bool, int]:
        scattered = zlib.crc32(f"{node} {seed}".encode())  # Neighbors by name tend to fail together.
        return node != leader, node not in members, scattered

    return heapq.nsmallest(MAX_CANDIDATES, (node.name for node in running_nodes(leases)), key=order)


def round_spacing(nodes: int) -> float:
    """Return the least seconds between the starts of rounds. It bounds the requests that the others receive."""
    others = max(nodes - 1, 0)
    return min(SPACING_PER_NODE * others, MAX_SPACING)


def polling_spacing(nodes: int) -> float:
    """Return the same for a question that all nodes keep asking. Its rounds must not overlap in the largest jobs."""
    return max(MIN_POLLING_SPACING, round_seconds(nodes))


class SharedRounds:
    """Combines equal calls. Each gets the result of a round that began after it, so no answer is stale.

    Rounds may overlap, since one that waits for an unresponsive node must not delay the next. A round outlives
    its callers, but not the daemon.
    """

    def __init__(self, tasks: BackgroundTasks) -> None:
        self._tasks = tasks
        self._next: dict[Hashable, asyncio.Future[Any]] = {}
        self._spacing: dict[Hashable, asyncio.Event] = {}
        """Set once the next round may start."""

    async def join(self, key: Hashable, spacing: float, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of the next round for `key`, which runs the `work` of its first caller."""
        if key not in self._next:
            self._next[key] = self._tasks.start_shared(self._run(key, spacing, work))
        result: T = await asyncio.shield(self._next[key])
        return result

    async def _run(self, key: Hashable, spacing: float, work: Callable[[], Awaitable[T]]) -> T:
        if key in self._spacing:
            await self._spacing[key].wait()
        del self._next[key]
        self._spacing[key] = asyncio.Event()
        asyncio.get_running_loop().call_later(spacing, lambda: self._spacing.pop(key).set())
        return await work()
