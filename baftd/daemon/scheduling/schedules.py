"""Reconstruction of a job's pipeline schedule from what each rank reports when it registers.

A rank knows only its own operations. If all ranks of its pipeline are on this node, the schedule is assembled from
their reports; otherwise it is built from the schedule's name. Data-parallel replicas of a pipeline have the same
pipeline ranks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from baftd.checkpoint.model.metadata import Record
from baftd.errors import BaftError, FormatError, UsageError
from baftd.pipeline.events import unpack_order
from baftd.pipeline.operations import Schedule
from baftd.pipeline.schedules import build
from baftd.wire.messages import ScheduleSaid

__all__ = ["schedule_record", "schedule_said", "schedules_of"]

MOST = 1 << 20
"""Upper limit on the operations of all ranks of a schedule. 64 stages with 1,024 micro-batches have 131,072."""


def schedules_of(said: Mapping[int, ScheduleSaid]) -> dict[int, tuple[Schedule | None, str]]:
    """Return (schedule, "") or (None, reason) for each rank in `reported`, which holds this node's ranks.

    Invalid reports never raise. The largest schedules take about a second, so call this from a worker thread.
    """
    built: dict[_Family, tuple[Schedule | None, str]] = {}
    found = {}
    for rank, own in said.items():
        shape = _family(own)
        if shape not in built:
            try:
                built[shape] = _schedule(shape, said), ""
            except BaftError as error:
                built[shape] = None, str(error)
        schedule, problem = built[shape]
        if schedule is not None and own.place >= own.ranks:
            schedule, problem = None, f"invalid pipeline rank: expected less than {own.ranks}, got {own.place}."
        found[rank] = schedule, problem
    return found


class _Family(NamedTuple):
    """The values shared by all ranks of a pipeline and of its data-parallel replicas."""

    name: str
    ranks: int
    stages: int
    micro: int
    pieces: int


def _family(said: ScheduleSaid) -> _Family:
    return _Family(said.name, said.ranks, said.stages, said.micro, said.pieces)


def _schedule(family: _Family, said: Mapping[int, ScheduleSaid]) -> Schedule:
    if not 0 < family.ranks <= family.stages:
        raise UsageError(
            f"invalid pipeline: expected 1 <= ranks <= stages, got {family.ranks} ranks and {family.stages} stages."
        )
    if family.stages * max(1, family.micro) * max(1, family.pieces) * 3 > MOST:
        raise UsageError(f"pipeline too large to analyze: {family.stages} stages and {family.micro} micro-batches.")
    by_pipeline_rank = {
        one.place: one for _, one in sorted(said.items(), reverse=True) if _family(one) == family and one.order
    }
    if any(place not in by_pipeline_rank for place in range(family.ranks)):
        return _named(family)
    stage_rank = [-1] * family.stages
    for place in range(family.ranks):
        for stage in by_pipeline_rank[place].own:
            if stage >= family.stages or stage_rank[stage] != -1:
                raise UsageError(
                    f"pipeline rank {place} claims stage {stage}, which does not exist or belongs to another rank."
                )
            stage_rank[stage] = place
    if -1 in stage_rank:
        raise UsageError(f"no rank claims stage {stage_rank.index(-1)} of {family.stages}.")
    orders = [unpack_order(by_pipeline_rank[place].order) for place in range(family.ranks)]
    if sum(map(len, orders)) > MOST:
        raise UsageError(f"pipeline too large to analyze: {sum(map(len, orders))} operations.")
    try:
        sends = _named(family).sends
    except UsageError:
        return Schedule.of_orders(family.name, orders, stage_rank)
    return Schedule.of_orders(family.name, orders, stage_rank, sends)


def _named(family: _Family) -> Schedule:
    """Build a schedule from its name alone. Raises `UsageError` for an unknown name."""
    if family.stages % family.ranks:
        raise UsageError(
            f"{family.stages} stages do not divide evenly among {family.ranks} ranks, and not all ranks are on this "
            "node."
        )
    return build(family.name, family.ranks, family.micro, family.stages // family.ranks, family.pieces)


KEPT_ORDER = 1 << 18
"""A longer operation order is not journaled; after a daemon restart, only the schedule's name is used."""


def schedule_record(said: ScheduleSaid | None) -> Record | None:
    """Convert a reported schedule to a journal record."""
    if said is None:
        return None
    return {
        "name": said.name,
        "ranks": said.ranks,
        "place": said.place,
        "stages": said.stages,
        "own": list(said.own),
        "micro": said.micro,
        "order": said.order if len(said.order) <= KEPT_ORDER else b"",
        "pieces": said.pieces,
        "idle": said.idle,
    }


def schedule_said(record: object) -> ScheduleSaid | None:
    """Convert a journal record to a reported schedule. Raises `FormatError`."""
    if record is None:
        return None
    if not isinstance(record, dict):
        raise FormatError(f"invalid schedule record: expected a dict, got {type(record).__name__}")
    try:
        return ScheduleSaid(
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
