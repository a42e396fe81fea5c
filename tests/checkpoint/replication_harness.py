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
    """One rank on one node, and the coordinator. The test decides when the node's messages are delivered."""

    def __init__(self) -> None:
        self.coordinator = JobCoordinator("job", store=STORE, policy=CommitPolicy(copies=True))
        self.node = NodeStateMachine("job", "n0", NODE)
        self.coordinator.join("n0", NODE, None, 0.0)
        self.commands: list[NodeCommand] = []
        """The commands that the node issued in response to the coordinator's replies."""
        self.granted_early = False
        """The slot for the next step was granted while the last one was still being filled."""
        self.start()

    def start(self, parent: CheckpointId | None = None) -> None:
        """Start a new attempt from `parent`, or by default from the committed step."""
        core = self.coordinator
        plan = RestorePlan(parent or core.committed, None, 0, 1, {}, (), core.history.highest_step)
        core.open_epoch(f"{core.history.epoch + 1:032x}", plan, world=1, expected=core.history.epoch, now=0.0)
        self.node.joined(core.view)
        assert core.token is not None
        self.token = core.token
        effects = self.node.register(0, WRITER, self.token, world=1, tree_digest=b"tree", slots=range(5))
        self.grant = next(action for action in effects.actions if isinstance(action, GrantSlot))

    def step(self, number: int) -> CheckpointId:
        """The rank takes a snapshot, which is committed."""
        slot, generation = self.grant.slot, self.grant.generation
        shard = ShardMetadata(self.token, 0, 1, number, number, b"tree", b"%d" % number, 1)
        begun = self.node.begin(0, WRITER, self.token, number, slot, generation)
        sealed = self.node.seal(0, WRITER, shard, slot, generation, digested=True)
        self.granted_early = any(isinstance(action, GrantSlot) for action in begun.actions)
        actions = [*begun.actions, *sealed.actions]
        for report in reports(sealed.actions):
            reply_actions = self.node.apply_reply(self.deliver(report)).actions
            actions += reply_actions
            self.commands += reply_actions
        self.grant = [action for action in actions if isinstance(action, GrantSlot)][-1]
        return shard.checkpoint

    def load(self) -> None:
        """Report that the rank has loaded the attempt's restored step."""
        (message,) = [
            action for action in self.node.restored(0, self.token).actions if isinstance(action, SendRestored)
        ]
        self.coordinator.restored(message.restored, 0.0)
        self.node.apply_view(self.coordinator.view)

    def deliver(self, report: ShardReport) -> CoordinatorReply:
        """Deliver a report to the coordinator, and return its reply."""
        effects = self.coordinator.report(report, 0.0)
        return next(action for action in effects.actions if isinstance(action, CoordinatorReply))


def reports(actions: tuple[object, ...]) -> list[ShardReport]:
    return [action.report for action in actions if isinstance(action, SendReport)]
