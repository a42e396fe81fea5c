"""The rendezvous leader's work for many nodes, in virtual time."""

from __future__ import annotations

import asyncio
import selectors
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from baftd.daemon.job.rendezvous import NODE_TIMEOUT, Rendezvous
from baftd.daemon.recovery.leader import RendezvousLeader
from baftd.wire.messages.nodes.rendezvous import RankPresence, RendezvousReply, RendezvousRequest

ATTEMPT = "a" * 32


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer."""

    now = 0.0

    def __init__(self) -> None:
        loop = self

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> list[Any]:
                loop.now += (timeout or 0.0) + 1e-9  # A wait that rounds to nothing must end too.
                return []

        super().__init__(Selector())

    def time(self) -> float:
        return self.now


class Gathering:
    """A real leader whose nodes arrive within 20 s, and whose restore takes `restore_seconds`."""

    def __init__(self, nodes: int, *, restore_seconds: float = 1.0, ranks_per_node: int = 2) -> None:
        self.loop = VirtualLoop()
        self.nodes = nodes
        self.reports = 0
        self.silent_after: dict[int, float] = {}
        self.seconds_per_report = 0.0
        """The leader's time for reading a report. The others wait in its socket meanwhile."""
        self._socket = asyncio.Lock()
        self._ranks_per_node = ranks_per_node
        rendezvous = Rendezvous("gpt", node="n0", gather_wait=300.0, restore_wait=60.0, several_nodes=True)
        job: Any = SimpleNamespace(name="gpt", closed=False, token=None, rendezvous=rendezvous)
        self._tasks: list[asyncio.Task[None]] = []

        def start(work: Any, name: str) -> asyncio.Task[None]:
            self._tasks.append(self.loop.create_task(work))
            return self._tasks[-1]

        async def open_job(name: str) -> Any:
            return job

        class Leader(RendezvousLeader):
            async def _restore_with_retries(self, job: Any, spec: Any) -> None:
                await asyncio.sleep(restore_seconds)
                rendezvous.mark_ready(ATTEMPT, self._context.clock())

        coordinator = SimpleNamespace(is_multi_node=True, health=lambda: SimpleNamespace(reachable=False))
        context: Any = SimpleNamespace(
            clock=self.loop.time, coordinator=coordinator, tasks=SimpleNamespace(start=start), node="n0", leaders={}
        )
        self._leader = Leader(context, None, open_job)  # type: ignore[arg-type]

    async def _report(self, index: int) -> RendezvousReply | None:
        await asyncio.sleep(20.0 * index / self.nodes)
        first = index * self._ranks_per_node
        ranks = range(first, first + self._ranks_per_node)
        request = RendezvousRequest(
            node=f"n{index}", job="gpt", incarnation=ATTEMPT, world=self.nodes * len(ranks), complete=False
        )
        while self.loop.now < self.silent_after.get(index, 1000.0):
            state: Any = "loaded" if request.known == "ready" else "resumes"
            request.ranks = [RankPresence(rank=rank, pid=1, state=state) for rank in ranks]
            await asyncio.sleep(0.01)  # The network.
            if self.seconds_per_report:
                async with self._socket:
                    await asyncio.sleep(self.seconds_per_report)
            reply = await self._leader.handle_report(request.node, request)
            self.reports += 1
            if reply.phase in ("trains", "failed"):
                return reply
            request.known = reply.phase
            request.complete = request.complete or not reply.missing
        return None

    def run(self) -> list[RendezvousReply]:
        """Return the last reply of each node that has not fallen silent."""

        async def run() -> list[RendezvousReply | None]:
            replies = await asyncio.gather(*map(self._report, range(self.nodes)))
            await asyncio.gather(*self._tasks)
            return replies

        try:
            return [reply for reply in self.loop.run_until_complete(run()) if reply is not None]
        finally:
            self.loop.close()


def count_lines(work: Callable[[], object]) -> int:
    """Return the number of lines that `work` executes in the two modules of the rendezvous."""
    count = 0

    def trace(frame: Any, event: str, argument: Any) -> Any:
        nonlocal count
        count += 1
        return trace if frame.f_code.co_filename.endswith(("/rendezvous.py", "/leader.py")) else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return count


def test_the_work_per_node_does_not_grow() -> None:
    few, many = (count_lines(Gathering(nodes).run) / nodes for nodes in (8, 48))
    assert many < 1.2 * few


def test_the_unchanged_reports_of_a_large_job_leave_time_for_its_restore() -> None:
    gathering = Gathering(800, restore_seconds=30.0, ranks_per_node=1)
    assert {reply.phase for reply in gathering.run()} == {"trains"}
    assert gathering.reports / gathering.loop.now < 250
    assert gathering.loop.now < 51.0  # No change has waited for a poll.


def test_the_leader_does_not_blame_nodes_for_its_own_stall() -> None:
    gathering = Gathering(4, restore_seconds=60.0)

    def stall() -> None:
        gathering.loop.now += 2 * NODE_TIMEOUT

    gathering.loop.call_later(25.0, stall)
    assert {reply.phase for reply in gathering.run()} == {"trains"}


def test_the_leader_does_not_blame_nodes_whose_reports_it_has_yet_to_read() -> None:
    gathering = Gathering(2048, ranks_per_node=1)
    gathering.seconds_per_report = 0.01
    assert {reply.phase for reply in gathering.run()} == {"trains"}


def test_a_silent_node_fails_the_attempt_in_time() -> None:
    gathering = Gathering(4)
    gathering.silent_after[0] = 5.0
    gathering.silent_after[3] = 0.0  # It never arrives, so the attempt keeps gathering.
    errors = {reply.error.message for reply in gathering.run() if reply.error}
    assert errors == {"job gpt: ranks 0-1 on node n0: the node's daemon stopped responding."}
    assert gathering.loop.now < 5.0 + NODE_TIMEOUT + 1.0


def test_an_error_that_all_nodes_receive_names_few_of_them() -> None:
    rendezvous = Rendezvous("gpt", node="n0", gather_wait=300.0, restore_wait=60.0)
    for rank in range(100):
        rendezvous.report_ranks(ATTEMPT, 101, f"n{rank}", [RankPresence(rank=rank, pid=1, state="resumes")], 0.0)
    rendezvous.check(2 * NODE_TIMEOUT, None)
    assert "and 92 more: the node's daemon stopped responding" in str(rendezvous.phase(ATTEMPT, 0.0).error)


REPORTS = st.tuples(st.integers(0, 2), st.dictionaries(st.integers(0, 2), st.sampled_from(["here", "resumes"])))


@given(st.lists(REPORTS, min_size=1, max_size=12))
def test_the_missing_ranks_follow_the_last_report_of_each_node(reports: list[tuple[int, dict[int, Any]]]) -> None:
    rendezvous = Rendezvous("gpt", node="n0", gather_wait=300.0, restore_wait=60.0)
    arrived: dict[int, set[int]] = {}
    for node, states in reports:
        members = [RankPresence(rank=3 * node + index, pid=1, state=state) for index, state in states.items()]
        rendezvous.report_ranks(ATTEMPT, 9, f"n{node}", members, 0.0)
        arrived[node] = {member.rank for member in members if member.state == "resumes"}
        missing = set(range(9)).difference(*arrived.values())
        assert rendezvous.phase(ATTEMPT, 0.0).missing == tuple(sorted(missing))
        assert rendezvous.has_gathered == (not missing)
