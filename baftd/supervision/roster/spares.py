"""Decide which of a roster's healthy nodes may take a node rank, and in which order. This module has no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from baftd.supervision.model.roster import Roster, RunReport, Unavailability
from baftd.supervision.trials import penalties
from baftd.text.display import join_limited

RELAUNCH_TIME = 600.0
"""Seconds for which a spare that has replaced a signaled member still counts as a spare of that member's launch. An
operator who stops the members one by one causes such replacements."""
PREPARATION_TIME = 10.0
"""Seconds by which a spare must have waited longer than another to count as better prepared."""
CUT_OFF = "its daemon has no contact with the other nodes. Check its firewall, and run `baftd doctor` on it"


def update_availability(roster: Roster, reports: Mapping[str, RunReport], now: float) -> None:
    """Set `unavailable` and `spare_since`, given the reports of the roster's nodes."""
    previous = roster.unavailable
    staying = {node: report for node, report in reports.items() if not report.is_leaving}
    leaving = Unavailability("leaving", "its `baftd run` is exiting")
    roster.unavailable = dict.fromkeys(sorted(reports.keys() - staying.keys()), leaving)

    roster.shares_with = _jobs_sharing_devices(roster, staying)
    if roster.attempts:
        for node, report in staying.items():
            if others := [job for job in report.busy_with if job not in roster.shares_with]:
                roster.unavailable[node] = Unavailability("busy", f"job {join_limited(others)} is using its devices")

    present = {node: report for node, report in staying.items() if node not in roster.lost}
    for node in _other_launch(roster, present, now):
        why = f"it belongs to a launch with another command. Launch it again, or accept it with `baftd readmit {node}`"
        roster.unavailable[node] = Unavailability("other_launch", why)

    for node in _cut_off_spares(roster, staying):
        roster.unavailable[node] = Unavailability("cut_off", CUT_OFF)

    for node, cause in roster.unavailable.items():
        if cause.kind != "leaving" and cause != previous.get(node):
            roster.log(now, f"node {node} gets no node rank: {cause.reason}.")
    _update_spare_since(roster, reports, now)


def _cut_off_spares(roster: Roster, reports: Mapping[str, RunReport]) -> list[str]:
    """Return the spares that would fail an attempt. A job that lacks nodes tries them anyway, rather than wait."""
    usable = roster.usable()
    spares = set(usable).difference(roster.members)
    cut_off = [node for node in sorted(spares) if node in reports and reports[node].is_cut_off]
    missing = max(0, roster.sizes[0] - (len(usable) - len(cut_off)))
    return cut_off[missing:]


def find_reserves(roster: Roster, reports: Mapping[str, RunReport]) -> list[str]:
    """Return the nodes that baftd itself keeps out, but may try before a run gives up. The most promising is first."""
    evicted = {node for node, eviction in roster.evicted.items() if not eviction.is_drain}
    cut_off = {node for node, cause in roster.unavailable.items() if cause.kind == "cut_off"}
    unfit = {*roster.unhealthy, *roster.lost, *(roster.unavailable.keys() - cut_off)}
    reserves = [node for node in (evicted | cut_off) - unfit if node in reports and node in roster.nodes]
    unreachable = roster.evicted_as_unreachable()
    return sorted(reserves, key=lambda node: (reports[node].is_cut_off, node in unreachable, node))


def _jobs_sharing_devices(roster: Roster, reports: Mapping[str, RunReport]) -> list[str]:
    """Return the jobs that may use a node's devices without making it unavailable."""
    jobs = set(roster.shares_with)
    if roster.attempts == 1:  # The first members are where the user has put them.
        for node in reports.keys() & roster.members:
            jobs.update(reports[node].shares_with, reports[node].busy_with)
    else:
        for report in reports.values():
            jobs.update(report.shares_with)
    return sorted(jobs)


def _update_spare_since(roster: Roster, reports: Mapping[str, RunReport], now: float) -> None:
    checked = {node for node, report in reports.items() if report.host}
    if roster.attempts:
        checked.difference_update(roster.members)
    roster.spare_since = {node: roster.spare_since.get(node, now) for node in roster.usable() if node in checked}


def _other_launch(roster: Roster, reports: Mapping[str, RunReport], now: float) -> list[str]:
    """Return the nodes that must not train with the others because of their command.

    Nodes may have arguments of their own, so differing commands prove nothing. A new launch has begun only if all
    members have exited, and a node has joined with a command that none had. It takes over once it has enough nodes.
    """
    launch = roster.launch
    instances = {report.instance for report in reports.values()}
    launch.outdated = [instance for instance in launch.outdated if instance in instances]
    launch.accepted = [instance for instance in launch.accepted if instance in instances]

    excluded = _nodes_running(launch.outdated, reports)
    accepted = _nodes_running(launch.accepted, reports)
    old = _nodes_running(launch.commands, reports) - excluded
    new = reports.keys() - old - excluded
    has_new_command = bool({reports[node].command for node in new} - set(launch.commands.values()))
    have_members_exited = bool(launch.members) and instances.isdisjoint(launch.members)
    if have_members_exited and has_new_command:
        usable = set(roster.usable())
        min_nodes = roster.sizes[0]
        can_new_launch_train = len((new | accepted) & usable) >= min_nodes
        can_old_launch_train = len(old & usable) >= min_nodes
        if can_old_launch_train and not can_new_launch_train:
            return sorted((excluded | new) - accepted)
        excluded |= old
        has_taken_over = roster.phase == "running" and (old - accepted).isdisjoint(roster.members)
        if not has_taken_over:
            return sorted(excluded - accepted)
        launch.members = []
        launch.outdated = sorted(reports[node].instance for node in excluded - accepted)
    _record_launch(roster, reports, old, now)
    return sorted(excluded - accepted)


def _nodes_running(instances: Collection[str], reports: Mapping[str, RunReport]) -> set[str]:
    """Return the nodes whose `baftd run` is one of `instances`."""
    return {node for node, report in reports.items() if report.instance in instances}


def _record_launch(roster: Roster, reports: Mapping[str, RunReport], old: set[str], now: float) -> None:
    """Record the current launch's members and commands. `old` are the nodes whose commands were recorded before."""
    launch = roster.launch
    has_settled = roster.plan != "left" or now >= roster.started_at + RELAUNCH_TIME or old.isdisjoint(roster.members)
    if roster.phase == "running" and (has_settled or not launch.members):
        launch.members = [roster.nodes[node] for node in roster.members]
    instances = {report.instance for report in reports.values()}
    if launch.members and instances.issuperset(launch.members):
        launch.commands = {
            report.instance: report.command for report in reports.values() if report.instance not in launch.outdated
        }


def by_preference(roster: Roster, nodes: Iterable[str], members: Collection[str]) -> list[str]:
    """Order the candidates for a node rank: members, spares that have fetched shards, and those with slots."""
    penalty, since = penalties(roster.history, roster.set_aside, members), roster.spare_since
    first, last = min(since.values(), default=0.0), max(since.values(), default=0.0)

    def key(node: str) -> tuple[int, bool, bool, int, float, str]:
        doubt, lag = penalty.get(node, 0), (since.get(node, last) - first) // PREPARATION_TIME
        return doubt * (node in roster.set_aside), node not in members, node not in roster.successors, doubt, lag, node

    return sorted(nodes, key=key)
