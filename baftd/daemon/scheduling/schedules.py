"""Reconstruction of a job's pipeline schedule from what each rank reports when it registers.

A rank knows only its own operations. If all ranks of its pipeline are on this node, the schedule is assembled from
their reports; otherwise it is built from the schedule's name. Data-parallel replicas of a pipeline have the same
pipeline ranks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from baftd.checkpoint.model.records import Record
from baftd.errors import BaftError, FormatError, UsageError
from baftd.scheduling.events import unpack_order
from baftd.scheduling.operations import Schedule
from baftd.scheduling.schedules import build
from baftd.wire.messages import ScheduleInfo

__all__ = ["build_schedules", "schedule_from_record", "schedule_to_record"]

MAX_OPERATIONS = 1 << 20
"""Upper limit on the operations of all ranks of a schedule. 64 stages with 1,024 micro-batches have 131,072."""


def build_schedules(reported: Mapping[int, ScheduleInfo]) -> dict[int, tuple[Schedule | None, str]]:
    """Return (schedule, "") or (None, reason) for each rank in `reported`, which holds this node's ranks.

    Invalid reports never raise. The largest schedules take about a second, so call this from a worker thread.
    """
    built: dict[_PipelineShape, tuple[Schedule | None, str]] = {}
    found = {}
    for rank, own in reported.items():
        shape = _shape_of(own)
        if shape not in built:
            try:
                built[shape] = _assemble(shape, reported), ""
            except BaftError as error:
                built[shape] = None, str(error)
        schedule, problem = built[shape]
        if schedule is not None and own.place >= own.ranks:
            schedule, problem = None, f"invalid pipeline rank: expected less than {own.ranks}, got {own.place}."
        found[rank] = schedule, problem
    return found


class _PipelineShape(NamedTuple):
    """The values shared by all ranks of a pipeline and of its data-parallel replicas."""

    name: str
    ranks: int
    stages: int
    micro: int
    pieces: int


def _shape_of(reported: ScheduleInfo) -> _PipelineShape:
    return _PipelineShape(reported.name, reported.ranks, reported.stages, reported.micro, reported.pieces)


def _assemble(shape: _PipelineShape, reported: Mapping[int, ScheduleInfo]) -> Schedule:
    if not 0 < shape.ranks <= shape.stages:
        raise UsageError(
            f"invalid pipeline: expected 1 <= ranks <= stages, got {shape.ranks} ranks and {shape.stages} stages."
        )
    if shape.stages * max(1, shape.micro) * max(1, shape.pieces) * 3 > MAX_OPERATIONS:
        raise UsageError(f"pipeline too large to analyze: {shape.stages} stages and {shape.micro} micro-batches.")
    by_pipeline_rank = {
        one.place: one for _, one in sorted(reported.items(), reverse=True) if _shape_of(one) == shape and one.order
    }
    if any(place not in by_pipeline_rank for place in range(shape.ranks)):
        return _build_by_name(shape)
    stage_rank = [-1] * shape.stages
    for place in range(shape.ranks):
        for stage in by_pipeline_rank[place].own:
            if stage >= shape.stages or stage_rank[stage] != -1:
                raise UsageError(
                    f"pipeline rank {place} claims stage {stage}, which does not exist or belongs to another rank."
                )
            stage_rank[stage] = place
    if -1 in stage_rank:
        raise UsageError(f"no rank claims stage {stage_rank.index(-1)} of {shape.stages}.")
    orders = [unpack_order(by_pipeline_rank[place].order) for place in range(shape.ranks)]
    if sum(map(len, orders)) > MAX_OPERATIONS:
        raise UsageError(f"pipeline too large to analyze: {sum(map(len, orders))} operations.")
    try:
        sends = _build_by_name(shape).sends
    except UsageError:
        return Schedule.of_orders(shape.name, orders, stage_rank)
    return Schedule.of_orders(shape.name, orders, stage_rank, sends)


def _build_by_name(shape: _PipelineShape) -> Schedule:
    """Build a schedule from its name alone. Raises `UsageError` for an unknown name."""
    if shape.stages % shape.ranks:
        raise UsageError(
            f"{shape.stages} stages do not divide evenly among {shape.ranks} ranks, and not all ranks are on this node."
        )
    return build(shape.name, shape.ranks, shape.micro, shape.stages // shape.ranks, shape.pieces)


MAX_JOURNALED_ORDER_BYTES = 1 << 18
"""A longer operation order is not journaled; after a daemon restart, only the schedule's name is used."""


def schedule_to_record(reported: ScheduleInfo | None) -> Record | None:
    """Convert a reported schedule to a journal record."""
    if reported is None:
        return None
    return {
        "name": reported.name,
        "ranks": reported.ranks,
        "place": reported.place,
        "stages": reported.stages,
        "own": list(reported.own),
        "micro": reported.micro,
        "order": reported.order if len(reported.order) <= MAX_JOURNALED_ORDER_BYTES else b"",
        "pieces": reported.pieces,
        "idle": reported.idle,
    }


def schedule_from_record(record: object) -> ScheduleInfo | None:
    """Convert a journal record to a reported schedule. Raises `FormatError`."""
    if record is None:
        return None
    if not isinstance(record, dict):
        raise FormatError(f"invalid schedule record: expected a dict, got {type(record).__name__}")
    try:
        return ScheduleInfo(
            name=str(record["name"]),
            ranks=int(record["ranks"]),
            place=int(record["place"]),
            stages=int(record["stages"]),
            own=[int(stage) for stage in record["own"]],
            micro=int(record["micro"]),
            order=bytes(record["order"]),
            pieces=int(record.get("pieces", 1)),  # records of older daemons have neither
            idle=float(record.get("idle", 0)),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"invalid schedule record: missing or malformed field: {error!r}") from error
