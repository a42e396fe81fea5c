"""Compare an incident with the earlier ones of its run. This module has no I/O.

A suspect that fails again is *repeated*. One whose symptom appears on another node is *cleared*.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import takewhile

from msgspec.structs import replace

from baftd.supervision.failures import NodeFailure
from baftd.supervision.model.incident import MAX_SUSPECTS, History, Incident
from baftd.supervision.node_names import name_nodes

FEW_STEPS = 10
"""An attempt that makes no more steps has not recovered."""


def open_incidents(history: History, steps: int) -> list[Incident]:
    """Return the earlier incidents, unless an attempt with so many steps has overcome them."""
    if not history.incidents:
        return []
    has_come_much_further = steps > 4 * history.incidents[-1].steps + FEW_STEPS
    return [] if has_come_much_further else history.incidents


def compare_with_history(new: Incident, history: History) -> Incident:
    """Add what the earlier incidents say about this one."""
    if new.kind in ("lost", "diverged", "not_resumed", "not_resumable", "refused"):
        return new
    earlier = open_incidents(history, new.steps)
    if new.kind == "unhealthy":
        is_recurring = any(old.kind == new.kind and old.suspects == new.suspects for old in earlier)
        return replace(new, is_recurring=is_recurring)

    repeated = _repeated_suspects(new, history)
    if new.suspects:
        is_recurring = bool(repeated) and new.steps <= FEW_STEPS
    else:
        unexplained = [old for old in earlier if old.kind in ("hang", "unknown") and not old.suspects]
        was_probable = any(node in old.probable for old in unexplained for node in new.probable)
        is_recurring = was_probable or len(unexplained) >= 2
    new = replace(new, repeated=repeated, is_recurring=is_recurring)

    if new.kind == "hardware" and not new.is_shared:  # a replacement can be broken too
        return new
    if new.signature and (new.suspects or new.is_shared):
        return _compare_symptoms(new, earlier)
    return new


def ongoing_outage(history: History) -> Incident | None:
    """Return the newest error of several nodes from which no attempt has recovered."""
    for incident in reversed(history.incidents):
        if incident.kind == "shared_error":
            return incident
        if incident.steps > FEW_STEPS:
            break
    return None


def cleared_by_errors(causes: Iterable[NodeFailure], members: Mapping[str, int], earlier: list[Incident]) -> set[str]:
    """Return the earlier suspects whose error has followed their node rank, whatever has ended this attempt."""
    errors = (cause for cause in causes if cause.failure.source == "own")
    failing_nodes = {(members.get(error.node), error.symptom): error.node for error in errors}
    cleared = set()
    for old in earlier:
        if old.kind != "error":
            continue
        for suspect, node_rank in old.suspects.items():
            failing_node = failing_nodes.get((node_rank, old.signature))
            if failing_node is not None and failing_node != suspect:
                cleared.add(suspect)
    return cleared


def _repeated_suspects(new: Incident, history: History) -> tuple[str, ...]:
    if not history.incidents:
        return ()
    previous = history.incidents[-1]
    if previous.kind == "lost":
        return ()
    is_same_problem = bool(open_incidents(history, new.steps)) and previous.signature == new.signature
    if previous.is_shared and not is_same_problem:
        return ()
    return tuple(node for node in previous.suspects if node in new.suspects)


def _compare_symptoms(new: Incident, earlier: list[Incident]) -> Incident:
    """The same symptom clears a node if it follows its node rank, or if it is an error and the job is still down."""
    is_hang = new.kind == "hang"
    in_outage = [] if is_hang else _since_last_recovery(new, earlier)
    in_turn = [old for old in in_outage if _has_same_symptom(new, old)]
    at_same_rank = [old for old in earlier if _has_same_symptom(new, old) and _has_node_ranks_of(new, old)]
    related = in_turn + at_same_rank

    earlier_suspects = {node for old in related for node in old.suspects}
    cleared = sorted(earlier_suspects - new.suspects.keys())[:MAX_SUSPECTS]
    if not cleared and not any(old.is_shared for old in related):
        return new

    reason = new.reason
    symptom = "stall" if is_hang else "error"
    has_moved = any(old.suspects != new.suspects for old in at_same_rank)
    if len(new.suspects) == 1 and has_moved and new.kind != "unreachable":
        (node_rank,) = new.suspects.values()
        reason += f". The {symptom} has followed node rank {node_rank} to {name_nodes(new.suspects)}"
        reason += ", so the script or its data is the cause"
    elif cleared:
        reason += f". Before that, {name_nodes(cleared)} had the same {symptom}"
    kind = "shared_error" if new.kind == "error" else new.kind
    return replace(new, kind=kind, reason=reason, cleared=tuple(cleared), is_shared=True)


def _since_last_recovery(new: Incident, earlier: list[Incident]) -> list[Incident]:
    """Return the earlier incidents after which no attempt has recovered."""
    newest_first = earlier[::-1]
    short_attempts = list(takewhile(lambda incident: incident.steps <= FEW_STEPS, [new, *newest_first]))
    return newest_first[: len(short_attempts)]


def _has_same_symptom(new: Incident, old: Incident) -> bool:
    """A signature covers only the beginning of an error, which a hardware error can share with others."""
    return old.signature == new.signature and (old.kind == "hardware") == (new.kind == "hardware")


def _has_node_ranks_of(new: Incident, old: Incident) -> bool:
    return bool(old.suspects) and set(old.suspects.values()) <= set(new.suspects.values())
