"""Decide which node runs `--on-incident` for an entry of a roster's account. This module has no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from baftd.supervision.model.account import END
from baftd.supervision.model.roster import Roster, RunReport


def name_notifiers(
    roster: Roster, reports: Iterable[RunReport], responsive: Mapping[str, RunReport], *, after: int
) -> None:
    """Choose a node for each entry `after` that number, and another if that one falls silent before it has begun."""
    able = {node: one for node, one in responsive.items() if one.notified is not None and one.state != "left"}
    begun = {one.instance: one.notified or () for one in reports}
    assigned, roster.notifiers = roster.notifiers, {}
    for entry in roster.account.entries:
        instance = assigned.get(entry.number, "")
        if entry.number in begun.get(instance, ()) or not (instance or entry.number > after):
            continue
        # After the end of a run, silence does not mean that the command has not run.
        if instance and (entry.kind == END or not able or any(one.instance == instance for one in able.values())):
            roster.notifiers[entry.number] = instance
        elif able:
            _, _, node = min((one.is_leaving, node in entry.suspects, node) for node, one in able.items())
            roster.notifiers[entry.number] = able[node].instance
