"""Determine this rank's pipeline stages from a schedule or `attach(parallel=)`, and the schedule's operation order."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from baft_client.snapshot.controller import ScheduleInfo
from baft_torch._layout.layout import JobLayout
from baftd.errors import UsageError
from baftd.scheduling.events import EventKind, pack_order

__all__ = ["Pipeline", "describe_schedule", "stages_of"]

KINDS = {
    "FORWARD": EventKind.FORWARD,
    "FULL_BACKWARD": EventKind.BACKWARD,
    "BACKWARD_INPUT": EventKind.INPUT_GRAD,
    "BACKWARD_WEIGHT": EventKind.WEIGHT_GRAD,
    "REDUCE_GRAD": EventKind.REDUCE,
}
"""Event kinds by the name of torch's `_ComputationType`, whose values differ between releases."""
TRANSFERS = frozenset(
    {"SEND_F", "RECV_F", "SEND_B", "RECV_B", "UNSHARD", "RESHARD", "WAIT_SEND_F", "WAIT_SEND_B", "WAIT_REDUCE_GRAD"}
)
"""Names of `_ComputationType` that are communication, not computation."""
MAX_ORDER_BYTES = 1 << 20
"""Maximum size in bytes of a packed operation order in one message."""


@dataclass(frozen=True)
class Pipeline:
    """This rank's pipeline stages. `stages` maps `id(module)` to a stage index, and is empty without a pipeline."""

    stages: Mapping[int, int] = field(default_factory=dict)
    count: int = 0
    """Total number of stages, or 0 if there is no pipeline or the number is unknown."""
    stage_ranks: int | None = 1
    """Number of ranks that hold this rank's stage (the world size without a pipeline), or None if unknown."""

    def stage_of(self, module: nn.Module) -> int | None:
        """Return the stage of a module passed to attach(), or None."""
        return self.stages.get(id(module))

    @classmethod
    def from_modules(cls, modules: Sequence[nn.Module], schedule: Any, layout: JobLayout) -> Pipeline:
        """Find this rank's stages. Raise UsageError if the schedule has none or they conflict with `parallel`."""
        if schedule is not None:
            return cls._from_schedule(schedule, layout)
        parallel = layout.parallel
        if parallel is None or parallel.pp == 1:
            return cls(stage_ranks=layout.world)
        numbers = parallel.stages(layout.rank)
        if len(modules) != len(numbers):
            raise UsageError(
                f"attach(parallel=) assigns {len(numbers)} pipeline stages to this rank (pp {parallel.pp}, vpp "
                f"{parallel.vpp}), but got {len(modules)} modules.",
                hint="Pass attach() the list of model chunks in stage order, or pass schedule=.",
            )
        stages = {id(module): number for module, number in zip(modules, numbers, strict=True)}
        return cls(stages, parallel.virtual_stages, layout.world // parallel.pp)

    @classmethod
    def _from_schedule(cls, schedule: Any, layout: JobLayout) -> Pipeline:
        stages = [stage for stage in stages_of(schedule) if isinstance(getattr(stage, "submod", None), nn.Module)]
        if not stages:
            raise UsageError(
                f"no pipeline stage found in the schedule of type {type(schedule).__name__}.",
                hint="Pass a torch.distributed.pipelining schedule, or omit schedule=.",
            )
        numbers = {id(stage.submod): int(stage.stage_index) for stage in stages}
        size = getattr(stages[0], "group_size", None)
        pipeline_rank = getattr(stages[0], "group_rank", None)
        parallel = layout.parallel
        if parallel is not None and size is not None:
            expected = layout.coordinates["pp"]
            if size != parallel.pp or (pipeline_rank is not None and pipeline_rank != expected):
                raise UsageError(
                    f"pipeline mismatch: this is rank {pipeline_rank} of {size} in the schedule's group, but "
                    f"attach(parallel=) implies rank {expected} of pp {parallel.pp}.",
                    hint="Correct pp= or order= (the fastest-varying axis comes first).",
                )
        ranks = layout.world // size if size and layout.world % size == 0 else None
        return cls(numbers, int(getattr(stages[0], "num_stages", 0) or 0), ranks)


def stages_of(schedule: Any) -> list[Any]:
    """Return this rank's stages in a torch.distributed.pipelining schedule, or [] if none are found."""
    found = getattr(schedule, "_stages", None) or [getattr(schedule, "_stage", None)]
    return [stage for stage in found if hasattr(stage, "stage_index")]


def describe_schedule(schedule: Any) -> ScheduleInfo | None:
    """Describe a schedule for the daemon, or return None if it has no stages.

    `order` is empty if torch has no operation table or an inconsistent one. The order is then derived from the
    schedule's name.
    """
    stages = stages_of(schedule)
    if not stages:
        return None
    own = [int(stage.stage_index) for stage in stages]
    micro = int(getattr(schedule, "_n_microbatches", 0) or 0)
    pipeline_rank = int(getattr(stages[0], "group_rank", 0) or 0)
    return ScheduleInfo(
        name=type(schedule).__name__,
        ranks=int(getattr(stages[0], "group_size", 0) or 0),
        place=pipeline_rank,
        stages=int(getattr(stages[0], "num_stages", 0) or 0),
        own=own,
        micro=micro,
        order=_order(schedule, pipeline_rank, own, micro),
    )


def _order(schedule: Any, pipeline_rank: int, own: Sequence[int], micro: int) -> bytes:
    table = getattr(schedule, "pipeline_order_with_comms", None) or getattr(schedule, "pipeline_order", None)
    row = table.get(pipeline_rank) if isinstance(table, Mapping) else None
    operations = None if row is None else _operations(row)
    if not operations or {stage for _, stage, _ in operations} != set(own):
        return b""
    operations = _numbered_from_zero(operations, micro)
    if not _is_complete(operations, own, micro):
        return b""
    packed = pack_order(operations)
    return packed if len(packed) <= MAX_ORDER_BYTES else b""


def _operations(row: Sequence[Any]) -> list[tuple[EventKind, int, int]] | None:
    """Convert a row of torch's table to (kind, stage, micro-batch) tuples in execution order.

    Overlapped pairs are listed one after the other. Return None if the row has an unknown action type.
    """
    operations: list[tuple[EventKind, int, int]] = []
    for action in row:
        if action is None:
            continue
        inner = getattr(action, "sub_actions", None)
        if inner:
            nested = _operations(inner)
            if nested is None:
                return None
            operations.extend(nested)
            continue
        action_type = str(getattr(action.computation_type, "name", action.computation_type))
        if action_type in KINDS:
            micro = action.microbatch_index
            operations.append((KINDS[action_type], int(action.stage_index), -1 if micro is None else int(micro)))
        elif action_type not in TRANSFERS:
            return None
    return operations


def _numbered_from_zero(found: list[tuple[EventKind, int, int]], micro: int) -> list[tuple[EventKind, int, int]]:
    """Fix Schedule1F1B's table (torch 2.13), which numbers the last stage's forwards from 1 but runs them from 0."""
    numbers = [number for kind, _, number in found if kind is EventKind.FORWARD]
    if numbers != list(range(1, micro + 1)):
        return found
    return [(kind, stage, number - (kind is EventKind.FORWARD)) for kind, stage, number in found]


def _is_complete(found: list[tuple[EventKind, int, int]], own: Sequence[int], micro: int) -> bool:
    """Return True if each micro-batch has one forward and one backward (full or split) on every local stage."""
    all_micro_batches = list(range(micro))

    def micro_batches_of(kind: EventKind, stage_index: int) -> list[int]:
        return sorted(number for each, stage, number in found if each is kind and stage == stage_index)

    for stage_index in own:
        weights = micro_batches_of(EventKind.WEIGHT_GRAD, stage_index)
        if (
            micro_batches_of(EventKind.FORWARD, stage_index) != all_micro_batches
            or micro_batches_of(EventKind.INPUT_GRAD, stage_index) != weights
        ):
            return False
        if sorted(micro_batches_of(EventKind.BACKWARD, stage_index) + weights) != all_micro_batches:
            return False
    return True
