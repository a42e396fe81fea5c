"""Decide for all members which launch an attempt belongs to, and how it uses the compile cache. No I/O.

If only some nodes compile, the others wait for them in a collective, and XLA's autotuner waits for the others.
"""

from __future__ import annotations

from collections.abc import Mapping

from baftd.supervision.model.roster import CachePlan, Roster, RunReport


def plan_cache(roster: Roster, members: Mapping[str, RunReport]) -> CachePlan:
    """Return the plan for the attempt that is starting. Call this before the roster's `request` is cleared."""
    run_id = roster.cache.run_id
    if not run_id or _is_new_launch(roster, members) or _has_operator_acted(roster, members):
        run_id = roster.attempt_id
    for node, report in members.items():
        if report.cache_problem:
            return CachePlan(run_id=run_id, problem=f"on node {node}, {report.cache_problem}")
    return CachePlan(run_id=run_id, problem="")


def identify_launch(roster: Roster, members: Mapping[str, RunReport]) -> tuple[str, str]:
    """Return `launch_id` and `revision_id` for the attempt that is starting. Call this together with `plan_cache`.

    A node that replaces a preempted one gets a new cache, but continues the launch.
    """
    has_survivor = any(report.instance in roster.launch.members for report in members.values())
    if not has_survivor and _is_new_launch(roster, members):
        return roster.attempt_id, roster.attempt_id
    return roster.launch_id, roster.attempt_id if _has_operator_acted(roster, members) else roster.revision_id


def _is_new_launch(roster: Roster, members: Mapping[str, RunReport]) -> bool:
    """Return whether the job was launched again. A spare that is left over keeps the roster's run alive meanwhile."""
    instances = {report.instance for report in members.values()}
    has_newcomer = not instances.issubset(roster.launch.commands)
    has_survivor = not instances.isdisjoint(roster.launch.members)
    replaces_failed_node = has_survivor and not roster.is_planned
    return has_newcomer and not replaces_failed_node


def _has_operator_acted(roster: Roster, members: Mapping[str, RunReport]) -> bool:
    is_rolled_back = roster.plan == "rollback" or any(report.is_restored for report in members.values())
    return is_rolled_back or roster.request is not None
