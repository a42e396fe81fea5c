"""Try spares in place of members when no single node is clearly at fault. This module has no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from baftd.supervision.failures import failures_in_order
from baftd.supervision.model.incident import Action, Evidence, History, Incident
from baftd.supervision.recurrence import FEW_STEPS, open_incidents

SHARED_TRIALS = 2
"""How often each spare is tried against a symptom that several nodes have had. It is probably no node's fault."""
LONG_STREAK = 4
"""After so many incidents with the same suspects, a spare is tried anyway. An outage may have hidden a broken node."""
RETRIAL_PERIOD = 4
"""The incidents between two trials once all members have been tried. An outage may have spoiled their first trials."""


def forget_trials(incident: Incident, history: History) -> None:
    """Start over if the job has recovered since the last trial, or now has another symptom."""
    earlier = open_incidents(history, incident.steps)
    if not earlier or (incident.steps and incident.signature != earlier[-1].signature):
        history.tried = {}
    if not earlier:
        history.second_chances = []


def is_long_streak(incident: Incident, history: History) -> bool:
    """Return whether the same suspects have ended `LONG_STREAK` attempts in a row, none of which has recovered."""
    streak = [*history.incidents, incident][-LONG_STREAK:]
    has_recovered = any(old.steps > FEW_STEPS for old in streak)
    return incident.is_recurring and not has_recovered and _ends_in_streak(streak, incident)


def _ends_in_streak(incidents: Sequence[Incident], incident: Incident) -> bool:
    """Return whether the last `LONG_STREAK` of `incidents` all have the suspects of `incident`."""
    return [old.suspects for old in incidents[-LONG_STREAK:]] == [incident.suspects] * LONG_STREAK


def add_trial(
    action: Action, incident: Incident, evidence: Mapping[str, Evidence], history: History, spares: int
) -> Action:
    """Return `action` with the next trial. It readmits the nodes of earlier ones, which have not helped."""
    if history.interrupted and not incident.suspects:  # An operator's change is the likely cause.
        return action
    tried, trial = history.tried, _choose_trial(incident, evidence, history, spares)
    history.tried = tried | {node: rank for rank, node in enumerate(evidence) if node in trial}
    is_new = len(tried) < len(history.tried) and (not incident.suspects or len(tried) < SHARED_TRIALS * spares)
    # The limit of a start doubles each time, so trials must not prolong a run whose starts keep expiring.
    is_excused = is_new and not any(one.expired == "start" for one in evidence.values())
    return replace(action, set_aside=trial, readmit=(*action.readmit, *tried), is_excused=is_excused)


def penalties(history: History, set_aside: Collection[str], members: Collection[str]) -> dict[str, int]:
    """Return the nodes that yield a node rank to those with a lower penalty. A member on trial yields to all."""
    doubted = {*history.tried}.union(*(one.suspects for one in history.incidents))
    return dict.fromkeys(doubted.difference(members), 1) | {node: 2 + (node in members) for node in set_aside}


def _choose_trial(
    incident: Incident, evidence: Mapping[str, Evidence], history: History, spares: int
) -> tuple[str, ...]:
    """Return the members that change places with spares."""
    if incident.kind == "hardware":
        failed = (one.node for one in failures_in_order(evidence) if one.failure.source == "hardware")
        return _first_untried(failed, evidence, history, spares) or _try_again(evidence, history, spares)
    if not incident.suspects:
        untried = _first_untried(_by_suspicion(incident, evidence, history), evidence, history, spares)
        # Once every node rank has had its trial, a spare that stands in for a member may be broken itself.
        stand_ins = tuple(node for node in evidence if node not in history.tried)[:spares]
        return untried or stand_ins or _try_again(evidence, history, spares)

    if _ends_in_streak(history.incidents, incident) and len(incident.suspects) < len(evidence):
        return incident.repeated[:spares]
    has_trials_left = len(history.tried) < SHARED_TRIALS * spares
    if has_trials_left and len(incident.suspects) < max(2, len(evidence)):
        return tuple(node for node in incident.repeated if node not in history.tried)[:spares]
    return ()


def _try_again(evidence: Mapping[str, Evidence], history: History, spares: int) -> tuple[str, ...]:
    """Return the members whose turn it is for another trial, or none between two trials."""
    turn, since_turn = divmod(sum(history.counts.values()), RETRIAL_PERIOD)
    if since_turn or not evidence:
        return ()
    members = list(evidence)
    first = turn * spares % len(members)
    return tuple(members[first:] + members[:first])[:spares]


def _by_suspicion(incident: Incident, evidence: Mapping[str, Evidence], history: History) -> Iterator[str]:
    """Yield the members for an incident without suspects, the most likely cause first. A node can come up again."""
    newest_first = history.incidents[::-1]
    probable_before = [node for old in newest_first for node in old.probable]
    yield from (node for node in incident.probable if node in probable_before)
    yield from (node for old in newest_first for node in old.suspects)
    yield from incident.probable
    yield from probable_before
    yield from (failed.node for failed in failures_in_order(evidence))
    yield from evidence


def _first_untried(
    nodes: Iterable[str], evidence: Mapping[str, Evidence], history: History, count: int
) -> tuple[str, ...]:
    """Return the first members among `nodes` that have neither been tried nor stand in for a node that has."""
    tried_ranks = set(history.tried.values())
    untried = {node for rank, node in enumerate(evidence) if rank not in tried_ranks and node not in history.tried}
    return tuple(node for node in dict.fromkeys(nodes) if node in untried)[:count]
