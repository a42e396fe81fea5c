"""The node state machine's handling of a dead rank's standby snapshot."""

from __future__ import annotations

import pytest

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.ids import FencingToken, WriterId, next_incarnation
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import GrantSlot, SalvageSlot
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import SlotHeaderInfo


@pytest.mark.parametrize(("step", "begun", "copied"), [(57, False, 0), (57, True, 1000), (50, False, 1000)])
def test_only_a_started_copy_is_trusted(step: int, begun: bool, copied: int) -> None:
    """The control page reports a finished copy. A due step is trusted too, since its `Begin` can be lost."""
    coordinator = JobCoordinator("job", store=next_incarnation(None, 1), policy=CommitPolicy(interval=50))
    token, writer, tree = FencingToken(1, "ab" * 16), WriterId(100, 1), bytes(16)
    coordinator.open_epoch(token.incarnation, coordinator.plan([], fresh=True), world=2, expected=0, now=0.0)
    node = NodeStateMachine("job", "node", next_incarnation(None, 2))
    node.joined(coordinator.view)
    registered = node.register(0, writer, token, world=2, tree_digest=tree, slots=[0, 1])
    (grant,) = [command for command in registered.actions if isinstance(command, GrantSlot)]
    if begun:
        node.begin(0, writer, token, step, grant.slot, grant.generation)
    shard = ShardMetadata(
        token=token, rank=0, world=2, step=step, updates=step, tree_digest=tree, root_digest=bytes(16),
        image_length=2000, small_length=10,
    )  # fmt: skip
    header = SlotHeaderInfo(SlotState.FILLING, grant.generation, shard, writer, has_boundary_digest=True, copied=1000)
    commands = node.writer_dead(writer, {(0, grant.slot): header}).actions
    assert [command.copied for command in commands if isinstance(command, SalvageSlot)] == [copied]
