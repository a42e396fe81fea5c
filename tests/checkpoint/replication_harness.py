"""A node state machine wired to a coordinator, for the replication tests."""

from __future__ import annotations

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.ids import CheckpointId, WriterId, next_incarnation
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.reports import CoordinatorReply, ShardReport
from baftd.checkpoint.node.commands import (
    GrantSlot,
    NodeCommand,
    SendReport,
    SendRestored,
)
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.recovery.planner import RestorePlan

STORE, NODE = next_incarnation(None, 1), next_incarnation(None, 2)
WRITER = WriterId(1, 1)


class Job:
    """One rank on one node, and the coordinator. What the node says arrives when it is told to."""

    def __init__(self) -> None:
        self.coordinator = JobCoordinator("job", store=STORE, policy=CommitPolicy(copies=True))
        self.node = NodeStateMachine("job", "n0", NODE)
        self.coordinator.join("n0", NODE, None, 0.0)
        self.orders: list[NodeCommand] = []
        """That came with answers."""
        self.ahead = False
        """The slot for the next step was granted while the last one was still being filled."""
        self.start()

    def start(self, parent: CheckpointId | None = None) -> None:
        """A new start of the job, from what is committed, or from that."""
        core = self.coordinator
        plan = RestorePlan(parent or core.committed, None, 0, 1, {}, (), core.history.highest_step)
        core.open_epoch(f"{core.history.epoch + 1:032x}", plan, world=1, expected=core.history.epoch, now=0.0)
        self.node.joined(core.view)
        assert core.token is not None
        self.token = core.token
        ready = self.node.register(0, WRITER, self.token, world=1, tree_digest=b"tree", slots=range(5))
        self.grant = next(order for order in ready.actions if isinstance(order, GrantSlot))

    def step(self, number: int) -> CheckpointId:
        """The rank takes a snapshot, which is committed."""
        slot, generation = self.grant.slot, self.grant.generation
        shard = ShardMetadata(self.token, 0, 1, number, number, b"tree", b"%d" % number, 1)
        begun = self.node.begin(0, WRITER, self.token, number, slot, generation)
        sealed = self.node.seal(0, WRITER, shard, slot, generation, digested=True)
        self.ahead = any(isinstance(order, GrantSlot) for order in begun.actions)
        announced = [*begun.actions, *sealed.actions]
        for report in reports(sealed.actions):
            answered = self.node.apply_reply(self.say(report)).actions
            announced += answered
            self.orders += answered
        self.grant = [order for order in announced if isinstance(order, GrantSlot)][-1]
        return shard.checkpoint

    def load(self) -> None:
        """The rank has loaded what the start begins from."""
        (said,) = [order for order in self.node.restored(0, self.token).actions if isinstance(order, SendRestored)]
        self.coordinator.restored(said.restored, 0.0)
        self.node.apply_view(self.coordinator.view)

    def say(self, report: ShardReport) -> CoordinatorReply:
        """The coordinator hears it; its answer."""
        ready = self.coordinator.report(report, 0.0)
        return next(order for order in ready.actions if isinstance(order, CoordinatorReply))


def reports(announced: tuple[object, ...]) -> list[ShardReport]:
    return [order.report for order in announced if isinstance(order, SendReport)]
