"""Read from a job's layout records how this node has adapted its snapshots to the memory or the overhead budget."""

from __future__ import annotations

from baftd.checkpoint.health.equality import describe_per_rank
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.records import token_from_record
from baftd.daemon.job.local_job import LocalJob

__all__ = ["recorded_adaptation", "recorded_text"]


def recorded_text(job: LocalJob, token: FencingToken | None, key: str) -> str:
    """Return a text that `DedupHandler.layout_fields` added to any layout record of the attempt, or ""."""
    records = (record for record in job.layouts.values() if key in record)
    return next((str(record[key]) for record in records if token_from_record(record["token"]) == token), "")


def recorded_adaptation(job: LocalJob) -> str:
    """Describe how this node has adapted the newest attempt's snapshots, or return "" if it has not."""
    reason, shortage = recorded_text(job, job.token, "dedup_reason"), recorded_text(job, job.token, "shortage")
    per_rank = describe_per_rank(patterns) if (patterns := job.equality.state.per_rank) else ""
    return "; ".join(filter(None, (reason and f"replicas are deduplicated: {reason}", per_rank, shortage)))
