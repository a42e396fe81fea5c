"""The work of an interim coordinator's host, for each of its members, does not depend on their number."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.ids import CheckpointId, next_incarnation
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.daemon.interim import host as host_module
from baftd.daemon.interim.host import InterimHost
from baftd.telemetry import get_logger
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.interim import InterimCall, InterimInvitation, InterimReply

STORE = next_incarnation(None, 1)
LEASE = 10.0


class Cluster:
    """A host whose clock and timer the test drives, and whose members answer every invitation."""

    def __init__(self, nodes: int) -> None:
        self.names = [f"node-{number:04}" for number in range(nodes)]
        self.now = 0.0
        self.invitations: list[tuple[str, InterimInvitation]] = []
        self.listings = 0
        self._pending: list[Coroutine[Any, Any, None]] = []
        machine = JobCoordinator("job", store=STORE, policy=CommitPolicy())
        machine.open_epoch("a" * 32, plan_restore(machine.history, []), world=nodes, expected=0, now=0.0)
        context: Any = SimpleNamespace(
            node=self.names[0],
            clock=lambda: self.now,
            log=get_logger("test"),
            settings=SimpleNamespace(node_lease=LEASE),
            tasks=SimpleNamespace(start=lambda work, name: self._pending.append(work)),
            ask=self._ask,
        )
        self.host = InterimHost(context, machine, self.names, self._known_nodes, may_return=lambda: True)
        self._pending.pop().close()

    def _known_nodes(self) -> list[NodeInfo]:
        self.listings += 1
        return [NodeInfo(name, STORE) for name in self.names]

    async def _ask(self, node: str, invitation: InterimInvitation, timeout: float) -> Ack:
        self.invitations.append((node, invitation))
        return Ack()

    async def wait(self, seconds: float) -> None:
        for _ in range(round(seconds / host_module.TIMER_INTERVAL)):
            self.now += host_module.TIMER_INTERVAL
            self.host._check_members(self.now)
            while self._pending:
                await self._pending.pop()

    async def call(self, node: str, *, cursor: int = 0, wait: bool = False) -> InterimReply:
        return await self.host.answer(node, InterimCall(node=node, job="job", store=STORE, cursor=cursor, wait=wait))


def run(test: Callable[[Cluster], Awaitable[None]], nodes: int) -> None:
    async def main() -> None:
        await asyncio.wait_for(test(Cluster(nodes)), 60)

    asyncio.run(main())


def test_a_damaged_durable_checkpoint_stays_damaged_in_an_outage() -> None:
    machine = JobCoordinator("job", store=STORE, policy=CommitPolicy())
    machine.open_epoch("a" * 32, plan_restore(machine.history, []), world=2, expected=0, now=0.0)
    damaged = (CheckpointId(1, 6),)
    view = replace(machine.view, damaged_durable=damaged)
    interim = host_module.seed_coordinator("job", CommitPolicy(), machine.history, [view], 1, 0.0)
    assert interim.view.damaged_durable == damaged


def test_first_invitations_do_not_list_the_nodes_for_each_member() -> None:
    async def test(cluster: Cluster) -> None:
        for node in cluster.names:
            await cluster.host.invite(node)
        assert [len(invitation.nodes) for _, invitation in cluster.invitations] == [1] * 32
        assert cluster.listings == 1

    run(test, 32)


def test_silent_members_get_all_addresses_in_turn() -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.wait(host_module.MAX_SILENCE)
        assert len(cluster.invitations) == host_module.MAX_REPEATED_INVITATIONS
        await cluster.wait(3.5)
        assert sorted(node for node, _ in cluster.invitations) == cluster.names
        assert {len(invitation.nodes) for _, invitation in cluster.invitations} == {32}

    run(test, 32)


def test_a_member_that_returns_ends_no_other_member_s_poll() -> None:
    async def test(cluster: Cluster) -> None:
        first, second, third = cluster.names
        await cluster.wait(LEASE)
        returned = await cluster.call(first)
        assert (len(returned.events), returned.lost) == (1, [second, third])
        await cluster.call(second)
        poll = asyncio.create_task(cluster.call(first, cursor=returned.cursor, wait=True))
        await asyncio.sleep(0)
        await cluster.call(third)
        for _ in range(10):
            await asyncio.sleep(0)
        assert not poll.done()
        assert (await poll).lost == []

    run(test, 3)


@pytest.mark.parametrize(("members", "lease", "expected"), [(16, 10, 0.5), (2048, 10, 2.048), (2048, 2, 0.5)])
def test_polls_last_longer_in_a_large_job_but_leave_time_to_renew_the_lease(
    members: int, lease: float, expected: float
) -> None:
    assert host_module.poll_timeout(members, lease) == pytest.approx(expected)
