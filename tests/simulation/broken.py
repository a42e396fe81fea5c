"""Variants of the state machines that each violate one rule. The simulation must detect every one.

They test the simulation itself. Production code has no switch for any of them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from baftd.checkpoint.commit.cadence import CADENCE_MARGIN, CadenceAgreement
from baftd.checkpoint.commit.events import ReportedShard
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import Effects, Record
from baftd.checkpoint.model.reports import RestoreReport, ShardReport, SkipReport
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.allocator import SlotAllocator
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.node_state import NodeState
from baftd.checkpoint.node.slots import DispositionReason, Lineage, Slot, SlotTable
from baftd.checkpoint.recovery.planner import RestorePlan, plan_restore
from tests.simulation import broken_parity as parity
from tests.simulation import broken_replication as copies
from tests.simulation.cluster import Rules

__all__ = ["BROKEN", "Broken", "NoStore"]


def _node(**components: type) -> type[NodeStateMachine]:
    return type("Node", (NodeStateMachine,), components)


def _coordinator(agreement: type[CadenceAgreement]) -> type[JobCoordinator]:
    return type("Coordinator", (JobCoordinator,), {"agreement_class": agreement})


class FreeByCount(SlotTable):
    """Keeps the two newest steps, committed or not."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        if slot.state is not SlotState.VERIFIED or slot.shard is None or slot.persisting:
            return super().reason(slot, lineage, view)
        newest = sorted((s.shard.checkpoint for s in self.verified_slots() if s.shard is not None), reverse=True)[:2]
        return DispositionReason.WAITING if slot.shard.checkpoint in newest else DispositionReason.UNREPORTED


class RotateReported(SlotTable):
    """Reuses the slot of a reported step whose outcome is still unknown."""

    def reason_from_view(self, shard: ShardMetadata, slot: Slot, lineage: Lineage, view: JobView) -> DispositionReason:
        found = super().reason_from_view(shard, slot, lineage, view)
        return DispositionReason.UNREPORTED if found is DispositionReason.WAITING else found


class NoRestorePin(SlotTable):
    """Does not pin the checkpoint that the current attempt resumed from."""

    def reason_from_view(self, shard: ShardMetadata, slot: Slot, lineage: Lineage, view: JobView) -> DispositionReason:
        found = super().reason_from_view(shard, slot, lineage, view)
        return DispositionReason.LEFT if found is DispositionReason.RESTORE else found


class NoPersistPin(SlotTable):
    """A slot that a durable write reads is not pinned."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        found = super().reason(slot, lineage, view)
        if found is DispositionReason.PERSIST and slot.shard is not None and view is not None:
            return self.reason_from_view(slot.shard, slot, lineage, view)
        return found


class NewestCommittedIsFree(SlotTable):
    """The newest committed step may be overwritten."""

    def reason_from_view(self, shard: ShardMetadata, slot: Slot, lineage: Lineage, view: JobView) -> DispositionReason:
        found = super().reason_from_view(shard, slot, lineage, view)
        return DispositionReason.UNREPORTED if found is DispositionReason.COMMITTED else found


class OwnRanksOnly(SlotAllocator):
    """Frees the restored checkpoint's shards of ranks outside the current world size."""

    def _can_free(self, table: SlotTable, slot: Slot, view: JobView) -> bool:
        return super()._can_free(table, slot, view) or self._is_outside_world(table.rank)


class NothingIsRemoved(SlotAllocator):
    """Keeps the slots of ranks that the current attempt does not have."""

    def _is_outside_world(self, rank: int) -> bool:
        return False

    _has_moved = _is_outside_world


class MovedStay(SlotAllocator):
    """Slots of ranks that have moved to another node stay."""

    def _has_moved(self, rank: int) -> bool:
        return False


class ReclaimFromStale(NodeStateMachine):
    """Takes slots away from fenced processes that still live."""

    def _change_token(self, out: Any) -> None:
        super()._change_token(out)
        for rank, table in self.tables.items():
            for slot in table:
                if slot.state is SlotState.FILLING:
                    self._state.clear(rank, slot, out)


class IgnoresFencingEpoch(NodeState):
    """Looks for a step's shard by the step number alone."""

    def find_slot(self, rank: int, checkpoint: CheckpointId) -> Slot | None:
        table = self.tables.get(rank)
        return (
            next((s for s in table.verified_slots() if s.step == checkpoint.step), None) if table is not None else None
        )


class NoFence(JobCoordinator):
    """Accepts reports with a stale fencing token."""

    def report(self, report: ShardReport, now: float) -> Any:
        head = self.history.token
        if head is not None and report.shard.token.epoch <= head.epoch:
            report = replace(report, shard=replace(report.shard, token=head))
        return super().report(report, now)


class NoIncarnation(JobCoordinator):
    """Counts the reports of a node instance that has since lost its memory."""

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[Any]:
        return []


class NoStore(JobCoordinator):
    """Accepts reports that were addressed to an earlier store."""

    def _validate_message(self, message: Any, token: FencingToken, rank: int, world: int | None) -> Any:
        return super()._validate_message(replace(message, store=self.store), token, rank, world)


class NeverAborts(JobCoordinator):
    """Never aborts a step."""

    def _update_progress(self, rank: int, passed: int, held: tuple[int, ...], reason: str) -> list[Any]:
        super()._update_progress(rank, passed, held, reason)
        for state in self._steps.values():
            state.abort_reason = None
        return []

    def _rank_that_missed(self, step: int) -> int | None:
        return None


class IgnoresHeldSteps(JobCoordinator):
    """Applies a skip only to its own step, so a lost skip leaves that step pending forever."""

    def report(self, report: ShardReport, now: float) -> Any:
        return super().report(replace(report, passed=-1, held=()), now)

    def skip(self, skipped: SkipReport, now: float) -> Any:
        held = tuple(range(skipped.step))
        return super().skip(replace(skipped, passed=skipped.step, held=held), now)

    def _holds(self, rank: int, step: int) -> bool:
        return True


class AlmostAll(JobCoordinator):
    """Commits when one rank is missing."""

    def _is_complete(self, step: Any) -> bool:
        return len(step.memory) >= max(1, self._world - 1)


class CountedByLoaders(JobCoordinator):
    """Commits a restored checkpoint once the ranks have loaded it, without checking who holds its shards."""

    def restored(self, restored: RestoreReport, now: float) -> Any:
        if self.history.head is not None and restored.rank == self._world - 1 and self._committed is None:
            places = dict.fromkeys(range(self._world), (restored.node, restored.incarnation))
            return Effects((), tuple(self._commit(restored.checkpoint, places)))
        return super().restored(restored, now)


class AnyWorld(JobCoordinator):
    """Resumes from a checkpoint of another world size without `reshard`."""

    def plan(self, inventories: Sequence[ShardInventory], **kwargs: Any) -> RestorePlan:
        return super().plan(inventories, **{**kwargs, "reshard": True})


class SkipsOtherWorldSizes(JobCoordinator):
    """Skips checkpoints of another world size in favor of an older step."""

    def plan(self, inventories: Sequence[ShardInventory], **kwargs: Any) -> RestorePlan:
        world = kwargs.get("world")
        if world is None or kwargs.get("reshard"):
            return super().plan(inventories, **kwargs)
        own = [
            replace(inventory, shards=tuple(held for held in inventory.shards if held.shard.world == world))
            for inventory in inventories
        ]
        return super().plan(own, **kwargs)


class ReplicasUnchecked(JobCoordinator):
    """Does not compare replicas."""

    def _find_mismatched_replica(self, step: Any, part: ReportedShard) -> ReportedShard | None:
        return None


class PlansUnchecked(JobCoordinator):
    """Commits a step without comparing the deduplication plans of its shards."""

    def report(self, report: ShardReport, now: float) -> Any:
        return super().report(replace(report, shard=replace(report.shard, plan=b"")), now)


class OffersAnyPlan(JobCoordinator):
    """Plans a restore without comparing the deduplication plans of the shards."""

    def plan(self, inventories: Sequence[ShardInventory], **kwargs: Any) -> RestorePlan:
        bare = [
            replace(
                inventory,
                shards=tuple(StoredShard(replace(held.shard, plan=b""), held.source) for held in inventory.shards),
            )
            for inventory in inventories
        ]
        return super().plan(bare, **kwargs)


class ByStepNumber(JobCoordinator):
    """Identifies a checkpoint by its step number alone."""

    def plan(self, inventories: Sequence[ShardInventory], **kwargs: Any) -> RestorePlan:
        newest: dict[int, FencingToken] = {}
        for inventory in inventories:
            for held in inventory.shards:
                token = newest.get(held.shard.step)
                if token is None or held.shard.token.epoch > token.epoch:
                    newest[held.shard.step] = held.shard.token
        renamed = [
            replace(
                inventory,
                shards=tuple(
                    StoredShard(
                        replace(held.shard, token=newest[held.shard.step], root_digest=b"", replicas=()), held.source
                    )
                    for held in inventory.shards
                ),
            )
            for inventory in inventories
        ]
        plan = plan_restore(self.history, renamed, **kwargs)
        real = {
            (held.shard.step, held.shard.rank, held.source.node, str(held.source.place)): held
            for inventory in inventories
            for held in inventory.shards
        }
        sources = {
            rank: real[(held.shard.step, rank, held.source.node, str(held.source.place))]
            for rank, held in plan.sources.items()
        }
        return replace(plan, sources=sources)


class QuarantineForgotten(JobCoordinator):
    """Offers quarantined checkpoints again."""

    def plan(self, inventories: Sequence[ShardInventory], **kwargs: Any) -> RestorePlan:
        history = self.history.replay(self.history.to_records())
        history._quarantined.clear()
        bare = [
            replace(
                inventory,
                shards=tuple(StoredShard(replace(h.shard, replicas=()), h.source) for h in inventory.shards),
            )
            for inventory in inventories
        ]
        return plan_restore(history, bare, **kwargs)


class SilentZero(JobCoordinator):
    """Begins at step 0 when nothing can be restored."""

    def plan(self, inventories: Sequence[ShardInventory], **kwargs: Any) -> RestorePlan:
        try:
            return super().plan(inventories, **kwargs)
        except Exception:  # noqa: BLE001 - the rule under test is that this error is not swallowed
            return RestorePlan(None, None, 0, 0, {}, (), 0)


class ManifestEarly(JobCoordinator):
    """Reports a checkpoint as durable before its manifest is written."""

    def report(self, report: ShardReport, now: float) -> Any:
        done = super().report(report, now)
        if self._durable.pending is None or not self._durable.pending.parts:
            return done
        self._durable.pending.complete = True
        early = self.manifest_written(self._durable.pending.checkpoint, now)
        return Effects((*done.records, *early.records), (*done.actions, *early.actions))


class AtOnce(CadenceAgreement):
    """Applies a new cadence from the newest reported step, which some ranks have already passed."""

    def _margin(self) -> int:
        return 0


class MarginInSteps(CadenceAgreement):
    """A changed cadence begins a few steps ahead, although one boundary can pass many more."""

    def _margin(self) -> int:
        return CADENCE_MARGIN


class OmitsEarlierCadence(CadenceAgreement):
    """Publishes a new cadence without the schedule that applies until it begins."""

    def change(self, *args: Any) -> tuple[Record, ...]:
        records = super().change(*args)
        self.cadence = replace(self.cadence, earlier=())
        return records


class NoLineage(History):
    """Nothing is ever abandoned."""

    def _includes(self, epoch: int, step: int) -> bool:
        return epoch in self._epochs


class ForgetfulNode(NodeStateMachine):
    """Does not resend unacknowledged reports."""

    def _send_unacked(self, out: Any) -> None:
        return


class NoRejoin(NodeStateMachine):
    """Does not report the job's history to a wiped coordinator."""

    def inventory(self) -> ShardInventory:
        return replace(super().inventory(), epochs=(), highest_step=0)


def _no_grants(record: Record) -> bool:
    return bool(record["k"] != "grant")


def _no_epochs(record: Record) -> bool:
    return str(record["k"]) not in ("epoch", "highest")


@dataclass(frozen=True)
class Broken:
    """A variant that breaks one rule, the violation it must cause, and the faults most likely to expose it."""

    rules: Rules
    expected: str
    stress: tuple[str, ...] = ()
    first: int = 0
    """The first seed to try, for violations that few seeds reach."""


_STUCK = "does not (commit|make durable) anything"

BROKEN: Mapping[str, Broken] = {
    "free by count instead of by commit": Broken(
        Rules(node=_node(table_class=FreeByCount)), "invariant 5: .* has lost"
    ),
    "reported steps are overwritten before their outcome is known": Broken(
        Rules(node=_node(table_class=RotateReported)), "invariant [35]"
    ),
    "the newest committed step may be overwritten": Broken(
        Rules(node=_node(table_class=NewestCommittedIsFree)), "invariant 5: .* has lost"
    ),
    "no restore pin": Broken(Rules(node=_node(table_class=NoRestorePin)), "invariant 5: .* has lost"),
    "only shards of the current ranks are pinned": Broken(
        Rules(node=_node(allocator_class=OwnRanksOnly)), "invariant 5: .* has lost", ("reshard", "_all")
    ),
    "slots of removed ranks stay": Broken(
        Rules(node=_node(allocator_class=NothingIsRemoved)), "leak: .*", ("reshard", "_all")
    ),
    "slots of ranks that have moved stay": Broken(Rules(node=_node(allocator_class=MovedStay)), "leak: .*"),
    "a checkpoint counts by the ranks that loaded it": Broken(
        Rules(coordinator=CountedByLoaders), "invariant 3: .* shards", ("reshard", "_all")
    ),
    "another world size is accepted without reshard": Broken(
        Rules(coordinator=AnyWorld), "are accepted for", ("reshard", "_all")
    ),
    "checkpoints of another world size are skipped": Broken(
        Rules(coordinator=SkipsOtherWorldSizes), "are accepted for|nothing was offered", ("reshard", "_all")
    ),
    "no persist pin": Broken(Rules(node=_node(table_class=NoPersistPin)), "invariant 1: .* pinned and being read"),
    "slots of stale processes are given to others": Broken(
        Rules(node=ReclaimFromStale), "invariant 1: .* granted", ("_all", "_rank")
    ),
    "grants are not in the journal": Broken(
        Rules(keep_records=_no_grants), "invariant 1|bytes that are not", ("_daemon", "_both")
    ),
    "epochs are not in the node's manifest": Broken(
        Rules(keep_records=_no_epochs), "invariant 15|the history ends at epoch", ("_wipe", "_daemon", "_machine")
    ),
    "identity by step number alone": Broken(
        Rules(node=_node(state_class=IgnoresFencingEpoch), coordinator=ByStepNumber),
        "loaded bytes that are not state",
        ("_all",),
    ),
    "nothing is abandoned": Broken(Rules(history=NoLineage), "was abandoned and is offered again", ("_all",)),
    "memory commits ignore the node instance ID": Broken(
        Rules(coordinator=NoIncarnation), "invariant 3: .* memory is known to be gone", ("_machine",)
    ),
    "no fence at the coordinator": Broken(Rules(coordinator=NoFence), "invariant [39]", ("_all", "_rank")),
    "no step is aborted": Broken(Rules(coordinator=NeverAborts), _STUCK, ("loss",)),
    "a lost skip stays lost": Broken(Rules(coordinator=IgnoresHeldSteps), _STUCK, ("loss", "_daemon")),
    "commit with a rank missing": Broken(Rules(coordinator=AlmostAll), "invariant 3: .* shards"),
    "replicas are not compared": Broken(Rules(coordinator=ReplicasUnchecked), "invariant 3: .* replicas differ"),
    "plans are not compared": Broken(Rules(coordinator=PlansUnchecked), "invariant 3: .* different plans", ("plans",)),
    "shards of different plans are offered": Broken(
        Rules(coordinator=OffersAnyPlan), "is offered although .* different plans", ("plans", "_all")
    ),
    "quarantine is forgotten": Broken(
        Rules(coordinator=QuarantineForgotten), "replicas differ|invariant 13", ("_all", "_coordinator")
    ),
    "a silent start at step 0": Broken(Rules(coordinator=SilentZero), "invariant 15", ("_machine", "_all")),
    "durable before the manifest is written": Broken(Rules(coordinator=ManifestEarly), "invariant 4"),
    "reports are not repeated": Broken(Rules(node=ForgetfulNode), _STUCK, ("loss",)),
    "a changed cadence applies at once": Broken(
        Rules(coordinator=_coordinator(AtOnce)), "ranks disagree", ("_cadence",)
    ),
    "a changed cadence omits the earlier schedule": Broken(
        Rules(coordinator=_coordinator(OmitsEarlierCadence)), "ranks disagree", ("_cadence",)
    ),
    "only a multiple of the interval is due": Broken(
        Rules(is_due=lambda cadence, step, _: cadence.is_due(step)), "interval of .* is not kept", ("strides",)
    ),
    "the margin of a changed cadence ignores the stride": Broken(
        Rules(coordinator=_coordinator(MarginInSteps)), "ranks disagree", ("strides", "_cadence")
    ),
    "a wiped coordinator learns nothing": Broken(
        Rules(node=NoRejoin), "invariant 15|the history ends|" + _STUCK, ("_wipe",)
    ),
    "the newest replicated step is freed": Broken(
        Rules(node=_node(table_class=copies.CopiedIsFree)), "lost its own", ("copies",)
    ),
    "the step that is being replicated is freed": Broken(
        Rules(node=_node(table_class=copies.CopyingIsFree)), "lost its own|not replicate", ("copies",)
    ),
    "a replicated step is freed after a coordinator restart": Broken(
        Rules(node=_node(table_class=copies.DeadIsFree)), "lost its own", ("copies", "_coordinator", "_wipe")
    ),
    "replica holders are not notified of peer commits": Broken(
        Rules(node=copies.HoldersNotNotified), "lost rank", ("copies", "late"), first=846
    ),
    "replicas overwrite the oldest buffer": Broken(
        Rules(buffer_for=copies.oldest_buffer), "lost rank", ("copies", "_all")
    ),
    "all replicas are freed when one is superseded": Broken(
        Rules(can_free=copies.obsolete_too_early), "lost rank", ("copies",)
    ),
    "a wiped coordinator forgets the replicated step": Broken(
        Rules(node=copies.ReplicatedStepNotReported), "newest replicated", ("copies", "_wipe")
    ),
    "peer commit with a rank missing": Broken(
        Rules(coordinator=copies.SomeCopies), "counts as replicated", ("copies",)
    ),
    "replicas of lost nodes count": Broken(
        Rules(coordinator=copies.CountsLostNodes), "counts as replicated", ("copies", "_machine")
    ),
    "replicas of another step count": Broken(
        Rules(coordinator=copies.CopiesByStepNumber), "counts as replicated", ("copies", "loss")
    ),
    "failed replication stays pending": Broken(
        Rules(coordinator=copies.IgnoresReplicationFailure), "not replicate", ("parity", "_daemon")
    ),
    "parity of several steps": Broken(
        Rules(agreement=parity.AnyStep, parity=parity.AnyParity), "no parity of|cannot be rebuilt", ("parity",)
    ),
    "parity before all members have proposed the group": Broken(
        Rules(agreement=parity.AtOnce, parity=parity.AnyParity), "cannot be rebuilt", ("parity",)
    ),
    "parity overwrites the oldest buffer": Broken(
        Rules(buffer_for=copies.oldest_buffer), "lost its parity", ("parity", "_all")
    ),
    "parity of different attempts is not distinguished": Broken(
        Rules(parity_in_use=parity.any_attempt), "lost its parity", ("parity", "_all")
    ),
    "parity is freed when it is superseded": Broken(
        Rules(can_free=copies.obsolete_too_early), "lost its parity", ("parity",)
    ),
}
"""Description of the broken rule -> its variant. Random runs rarely expose `NoStore`: see test_races.py."""
