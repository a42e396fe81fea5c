"""The progress of a job's ranks on all nodes, which `baftd run` needs to tell a hang from a pause."""

from __future__ import annotations

from collections.abc import Mapping

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import REQUEST_TIMEOUT
from baftd.daemon.runtime.gatherer import ask_gatherer
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.wire.messages.gathering import RanksQuery, RanksSummary
from baftd.wire.messages.operator import RankProgress

__all__ = ["notable_ranks", "rank_progress"]


async def rank_progress(
    context: DaemonContext, jobs: Mapping[str, LocalJob], name: str | None
) -> list[RankProgress] | None:
    """Return the live trainers of the job's current attempt, or None if this node does not know that attempt.

    Raises:
        Unreachable: The coordinator does not respond.
    """
    job = jobs.get(name or "")
    if job is None or job.token is None:
        return None
    replies = await SnapshotRequester(context, jobs).collect_states(job.name, job.token)
    return [
        RankProgress(rank.rank, node, rank.finished_step, rank.waiting, rank.silent)
        for node, reply in replies.items()
        for rank in reply.ranks
    ]


async def notable_ranks(context: DaemonContext, job: LocalJob | None) -> list[RankProgress] | None:
    """Like `rank_progress`, but return only `RanksSummary.notable`."""
    if job is None or job.token is None:
        return None
    query = RanksQuery(wire_token(job.token), REQUEST_TIMEOUT)
    return (await ask_gatherer(context, job.name, query, RanksSummary)).notable
