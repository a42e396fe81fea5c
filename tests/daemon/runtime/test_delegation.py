"""Who asks all nodes on behalf of the others, and how equal questions are combined."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.runtime.context import BackgroundTasks
from baftd.daemon.runtime.delegation import SharedRounds, rank_candidates, round_spacing
from baftd.daemon.runtime.fanout import ask_delegates, find_delegates, sample_peers
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.delegates import SpreadEnd


def lease(name: str, *, stopped: bool = False) -> NodeLease:
    return NodeLease(NodeInfo(name, "0" * 32), True, 0.0, stopped)


CLUSTER = [lease(f"n{index}") for index in range(64)]


def context_of(node, cluster, leader):
    async def nodes(*, max_age):
        return NodeView(cluster)

    return SimpleNamespace(
        node=node,
        leaders={"job": leader},
        roster=lambda job: None,
        settings=SimpleNamespace(node_lease=10),
        coordinator=SimpleNamespace(nodes=nodes),
    )


@pytest.mark.parametrize("size", [1, 2, 4, 64])
def test_a_node_is_its_own_last_delegate_in_a_cluster_of_any_size(size) -> None:
    leader = f"n{size - 1}"
    delegates = asyncio.run(find_delegates(context_of("n0", CLUSTER[:size], leader), "job"))
    assert (delegates[0], delegates[-1]) == (leader, "n0")
    assert len(set(delegates)) == len(delegates)


@pytest.mark.parametrize("size", [64, 512])
def test_only_the_leader_is_in_the_sample_of_many_nodes(size) -> None:
    cluster = [lease(f"n{index}") for index in range(size)]
    askers = Counter()
    for node in (member.info.name for member in cluster):
        sample = asyncio.run(sample_peers(context_of(node, cluster, "n9"), "job", 3))
        assert len(set(sample) - {node}) == 3
        askers.update(sample)
    assert askers.pop("n9") == size - 1
    assert max(askers.values()) <= 12


def test_a_single_node_does_not_wait_between_rounds() -> None:
    assert round_spacing(1) == 0 < round_spacing(2)


def test_the_leader_goes_first_and_other_jobs_nodes_last() -> None:
    first = rank_candidates(CLUSTER, "job", "n9", {"n7", "n8", "n9"})
    assert first[0] == "n9"
    assert set(first[1:3]) == {"n7", "n8"}
    stopped = [lease(node.info.name, stopped=node.info.name == "n9") for node in CLUSTER]
    assert rank_candidates(stopped, "job", "n9", {"n7", "n8", "n9"})[:-1] == first[1:]


def test_a_call_gets_the_result_of_a_round_that_begins_after_it() -> None:
    async def body() -> None:
        rounds, begun, release = SharedRounds(BackgroundTasks(None, None)), asyncio.Event(), asyncio.Event()
        numbers = iter(range(10))

        async def work() -> int:
            number = next(numbers)
            begun.set()
            if number == 0:
                await release.wait()
            return number

        early = asyncio.gather(*(rounds.join("key", 0.01, work) for _ in range(50)))
        await begun.wait()
        assert await asyncio.gather(*(rounds.join("key", 0.01, work) for _ in range(50))) == [1] * 50
        release.set()
        assert await early == [0] * 50

    asyncio.run(asyncio.wait_for(body(), 20))


def test_a_round_outlives_its_caller_but_not_the_daemon() -> None:
    async def body() -> None:
        tasks, begun, ended = BackgroundTasks(None, None), asyncio.Event(), asyncio.Event()

        async def work() -> None:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

        caller = asyncio.ensure_future(SharedRounds(tasks).join("key", 0.0, work))
        await begun.wait()
        caller.cancel()
        await asyncio.wait([caller])
        assert not ended.is_set()
        await tasks.close()
        assert ended.is_set()

    asyncio.run(asyncio.wait_for(body(), 20))


def test_the_daemon_can_stop_while_a_round_waits_for_its_turn() -> None:
    async def body() -> None:
        loop, escaped, tasks = asyncio.get_running_loop(), [], BackgroundTasks(None, None)
        loop.set_exception_handler(lambda loop, details: escaped.append(details))
        rounds, timers = SharedRounds(tasks), []
        loop.call_later = lambda delay, callback: timers.append(callback)
        await rounds.join("key", 60.0, lambda: asyncio.sleep(0))
        del loop.call_later
        waiting = asyncio.ensure_future(rounds.join("key", 60.0, lambda: asyncio.sleep(0)))
        for _ in range(3):
            await asyncio.sleep(0)
        await tasks.close()
        (end_spacing,) = timers
        loop.call_soon(end_spacing)
        await asyncio.wait([waiting])
        await asyncio.sleep(0)
        assert waiting.cancelled()
        assert not escaped

    asyncio.run(asyncio.wait_for(body(), 20))


def ask(*behaviors: str, **options) -> list[str]:
    """Ask delegates that are named after what they do, and return those that were asked."""
    asked = []

    async def answer(node: str, message: object, *, timeout: float) -> Ack:
        asked.append(node)
        if node == "hangs":
            await asyncio.Event().wait()
        if node != "answers":
            raise {"down": Unreachable, "refuses": Degraded}[node](node)
        return Ack()

    context, request = SimpleNamespace(node="own", ask=answer), SpreadEnd(node="own", job="job")
    asyncio.run(asyncio.wait_for(ask_delegates(context, behaviors, request, Ack, 60, hedge_after=0.05, **options), 20))
    return asked


def test_the_next_delegate_stands_in_for_one_that_is_down_or_hangs() -> None:
    assert ask("down", "hangs", "down", "answers", "refuses") == ["down", "hangs", "down", "answers"]
    with pytest.raises(Unreachable):
        ask("down", "down")
    with pytest.raises(Degraded):
        ask("refuses", "answers")
    assert ask("refuses", "answers", skip_on=BaftError) == ["refuses", "answers"]
