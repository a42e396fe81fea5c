"""The assignment of tensor ranges to a job's ranks, for `baftd plan`, built from the registrations on this node.

Registrations are kept in memory. After a daemon restart they are read from the shard headers in the slots.
"""

from __future__ import annotations

from collections.abc import Mapping

from baftd.checkpoint.model.records import Record, token_from_record
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, UsageError
from baftd.wire.messages import LayoutReply, LayoutRequest, RankLayout

__all__ = ["describe_layout"]


async def describe_layout(context: DaemonContext, jobs: Mapping[str, LocalJob], message: LayoutRequest) -> LayoutReply:
    """Answer a `LayoutRequest`. Raises `UsageError` if no rank of the job has registered on this node.

    The reply describes the newest attempt that has registered ranks, which after a crash is the crashed one.
    """
    job = jobs.get(message.job)
    records = _latest_registrations(job) if job is not None else {}
    if job is None or not records:
        raise UsageError(
            f"no rank of job {message.job} has registered its tensors on node {context.node}.",
            hint="Ranks register at their first step boundary; `baftd status` shows the running jobs.",
        )
    first = next(iter(records.values()))
    epoch, world = token_from_record(first["token"]).epoch, int(first["world"])
    interval, stall_seconds = context.settings.interval, _stall_seconds(job, epoch)
    reply = LayoutReply(
        job=job.name,
        epoch=epoch,
        world=world,
        layout=b"",
        ranks=[_rank_layout(job, record, stall_seconds.get(rank, 0.0)) for rank, record in sorted(records.items())],
        missing=[rank for rank in range(world) if rank not in records],
        slots=context.slots,
        memory_limit=context.settings.memory_limit,
        available_memory=await context.workers.urgent(context.available_memory, job.name),
        optional_memory=await context.workers.urgent(lambda: context.memory.available(job.name, optional=True)),
        durable=context.tier is not None,
        interval_steps=interval.steps if interval is not None else 0,
        interval_seconds=interval.seconds if interval is not None else 0.0,
        overhead_budget=context.settings.overhead_budget,
    )
    if reply.missing:
        reply.problem = f"{format_ranks(reply.missing)} of {world} have not registered their tensors yet."
        if context.coordinator.is_multi_node:
            reply.problem = (
                f"the daemon of node {context.node} knows only its own ranks, not {format_ranks(reply.missing)} of "
                f"{world}. Plan a multi-node job from parameters (--preset, --layers) or a file (--layout)."
            )
        return reply
    tensors, unknown = await context.workers.urgent(_registered_tensors, job, records)
    if unknown:
        reply.problem = (
            f"the daemon was restarted after {format_ranks(unknown)} registered their tensors: the layout is available "
            "again after the next snapshot."
        )
        return reply
    try:
        reply.layout = await context.workers.urgent(_encode, tensors, reply)
    except BaftError as error:
        reply.problem = str(error)[:4000]
    return reply


def _encode(tensors: Mapping[int, list[TensorEntry]], reply: LayoutReply) -> bytes:
    from baftd.checkpoint.sharding.layout import Layout, RankPosition  # imports NumPy, which most daemons never need

    # Drop axes that only some ranks have, such as experts on one stage: they do not locate the other ranks.
    axes = set.intersection(*(set(r.coordinates) for r in reply.ranks))
    places = [
        RankPosition(r.rank, tuple(r.stages), {axis: at for axis, at in r.coordinates.items() if axis in axes}, r.node)
        for r in reply.ranks
    ]
    return Layout.of_entries(tensors, places, world=reply.world).encode()


def _latest_registrations(job: LocalJob) -> dict[int, Record]:
    """Return the layout records of the newest attempt that has any."""
    tokens = {rank: token_from_record(record["token"]) for rank, record in job.layouts.items()}
    newest = max(tokens.values(), key=lambda token: token.epoch, default=None)
    return {rank: job.layouts[rank] for rank, token in tokens.items() if token == newest}


def _stall_seconds(job: LocalJob, epoch: int) -> dict[int, float]:
    """Return each rank's stall time per snapshot, as measured in `epoch`."""
    timings = job.planner.attempt_timings
    if timings is None or timings.epoch != epoch:
        return {}
    return {rank: timings.governor.profile(rank).held for rank in timings.setups}


def _rank_layout(job: LocalJob, record: Record, stall_seconds: float) -> RankLayout:
    rank = int(record["rank"])
    return RankLayout(
        rank=rank,
        node=job.context.node,
        small_room=int(record.get("room", 0)),
        image_bytes=int(record.get("capacity", 0)),
        slots=sum(slot.is_backed and slot.index in record["slots"] for slot in job.machine.tables.get(rank) or ()),
        stages=[int(stage) for stage in record.get("stages", ())],
        coordinates={str(axis): int(index) for axis, index in record.get("axes", {}).items()},
        held_seconds=stall_seconds,
    )


def _registered_tensors(job: LocalJob, records: Mapping[int, Record]) -> tuple[dict[int, list[TensorEntry]], list[int]]:
    """Return each rank's registered tensors, and the ranks for which they are unknown. Blocks to read headers."""
    tensors: dict[int, list[TensorEntry]] = {}
    unknown: list[int] = []
    for rank, record in records.items():
        found = job.files.known_layout(rank, bytes(record["tree"]))
        if found is None:
            unknown.append(rank)
        else:
            tensors[rank] = list(found.registered)
    return tensors, unknown
