"""Derive which losses a job survives from where its nodes have put their replicas. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping

from baftd.checkpoint.redundancy.fault_tolerance import fault_tolerance
from baftd.checkpoint.redundancy.placement import name_order
from baftd.checkpoint.redundancy.replica_plan import ReplicaPlan
from baftd.wire.messages.job_reports import JobReport, Survival


def find_survival(reports: Mapping[str, JobReport]) -> Survival | None:
    """Combine the reports of a running attempt, by node. Claim nothing unless they account for all of its ranks."""
    nodes = sorted(reports, key=name_order)
    placed = {node: placement for node in nodes if (placement := reports[node].placement) is not None}
    problem = next((f"on {node}: {one.problem}"[:4000] for node, one in placed.items() if one.problem), "")
    ranks = sum(len(reports[node].ranks) for node in placed)
    holders = {holder for one in placed.values() for holder in one.holders}
    if not placed or ranks < max(report.world for report in reports.values()) or not holders <= placed.keys():
        exposed = sorted({one.domain for one in placed.values() if one.problem})
        return Survival(fatal_domains=exposed, problem=problem) if problem else None
    plan = ReplicaPlan(
        "auto",
        peers={node: dict.fromkeys(one.holders, 0) for node, one in placed.items()},
        groups=tuple((node, *one.holders) for node, one in placed.items() if one.parity),
    )
    fatal_sets = fault_tolerance(placed, plan, max_failures=len(placed)).fatal_sets
    position = {node: index for index, node in enumerate(placed)}
    spans = [[position[node] for node in lost] for lost in fatal_sets]
    labels = [{placed[node].domain for node in lost} for lost in fatal_sets]
    fatal = {domain for domains in labels if len(domains) == 1 for domain in domains} - {""}
    return Survival(
        nodes=len(fatal_sets[0]) - 1,
        neighbors=min(max(span) - min(span) for span in spans),
        domains=sorted({one.domain for one in placed.values()} - fatal - {""}),
        fatal_domains=sorted(fatal),
        unlabeled=[node for node, one in placed.items() if not one.domain],
        problem=problem,
    )
