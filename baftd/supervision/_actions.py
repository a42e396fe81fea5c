"""Decide what `baftd run` does about an incident, and what the run remembers of it. This module has no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from baftd.checkpoint.model._incident import Action, Evidence, History, Incident, Progress
from baftd.errors import Degraded, UsageError
from baftd.supervision._diagnosis import open_incidents
from baftd.supervision._trials import add_trial, forget_trials

MAX_INCIDENTS, MAX_PLACES = 8, 32


@dataclass(frozen=True)
class Rule:
    """The response to one kind of incident.

    Attributes:
        evicts_after: A suspect is replaced once it has ended this many attempts in a row. 0 stands for never.
        is_excused: Whether the attempt is left out of a crash loop, unless the incident is recurring.
        if_recurring: What an unattended run does when restarts do not help: "try spares", "retry" or "stop".
        unattended: What the setting would do while the incident lasts.
        status: The exit status if the run ends with it, unless that is the command's.
    """

    evicts_after: int = 0
    is_excused: bool = False
    if_recurring: str = "retry"
    unattended: str = ""
    status: int = 0


RULES = {
    "hang": Rule(evicts_after=2, if_recurring="try spares", unattended="restarts a job that hangs"),
    "hardware": Rule(evicts_after=1),
    "unhealthy": Rule(is_excused=True),
    "error": Rule(evicts_after=2),
    "shared_error": Rule(if_recurring="try spares"),
    "lost": Rule(is_excused=True),
    "diverged": Rule(
        is_excused=True, if_recurring="stop", unattended="goes back to the last good step", status=Degraded.exit_code
    ),
    "not_resumed": Rule(status=UsageError.exit_code),
    "unknown": Rule(if_recurring="try spares"),
}


def respond(
    incident: Incident, evidence: Mapping[str, Evidence], history: History, *, spares: int = 0, surplus: int = 0
) -> Action:
    """Return the action for an incident that has ended an attempt, and add both to `history`.

    Args:
        incident: The diagnosis.
        evidence: That of the members, in the order of their node ranks.
        history: The history from which the incident was diagnosed.
        spares: How many usable nodes have no node rank.
        surplus: How many nodes the job can do without, if necessary by shrinking.
    """
    rule, earlier = RULES[incident.kind], open_incidents(history, incident.steps)
    unattended, expired = any(one.unattended for one in evidence.values()), {one.expired for one in evidence.values()}
    learn(evidence, history)
    forget_trials(incident, history)
    new_place = incident.place if "learned" in expired and not incident.is_tolerated else None
    action = Action(readmit=incident.cleared, keeps_trying=unattended and history.has_trained)

    is_singled_out = len(incident.suspects) == 1 and not incident.is_shared
    if rule.evicts_after == 1:
        action = replace(action, evict=tuple(incident.suspects)[: surplus if incident.repeated else spares])
    elif rule.evicts_after and is_singled_out:
        if new_place is None or new_place[0]:  # rank 0 may have long work in several places
            action = replace(action, evict=incident.repeated[:surplus])
    elif incident.is_recurring and rule.if_recurring == "try spares" and action.keeps_trying:
        action = add_trial(action, incident, evidence, history, spares)

    bad = next((one.bad_state for one in evidence.values() if one.bad_state), None)
    if bad is not None and rule.if_recurring == "stop":
        history.bad_steps[bad.job] = bad.step
        if incident.is_recurring:
            action = replace(action, stop=f"going back has not helped: {incident.reason}. {bad.advice}".rstrip(". "))
        else:
            action = replace(action, advice=f"going back to step {bad.good_step}, the last good one.")
    elif incident.kind == "not_resumed":
        action = replace(action, stop=incident.reason)
    elif new_place is not None:
        history.places = [*history.places[1 - MAX_PLACES :], new_place]
        advice = (
            "if that was long work, such as an evaluation, wrap it in ckpt.paused(). Another stall at that line may "
            "last an hour before the job restarts, unless you pass --hang-timeout."
        )
        action = replace(action, advice=advice)

    is_excused = action.is_excused or bool(action.evict) or (rule.is_excused and not incident.is_recurring)
    history.action = replace(action, is_excused=is_excused, status=rule.status)
    history.incidents = [*(replace(one, reason="", cleared=()) for one in earlier[1 - MAX_INCIDENTS :]), incident]
    history.counts[incident.kind] = history.counts.get(incident.kind, 0) + 1
    return history.action


def learn(evidence: Mapping[str, Evidence], history: History) -> None:
    """Add the progress and the timing of an attempt to `history`, however it has ended."""
    nodes = evidence.values()
    has_trained = any(one.steps for one in nodes)
    history.has_trained |= has_trained
    if has_trained and not any(one.not_resumed for one in nodes):
        history.interrupted = ""
    history.slowest_start = max([history.slowest_start, *(one.start_seconds for one in nodes)])
    # A node's gaps include the pauses of the other nodes.
    gap = min((one.longest_gap for one in nodes if one.longest_gap), default=0.0)
    history.longest_gap = max(history.longest_gap, gap)
    if any(one.expired == "start" for one in nodes):
        history.expired_starts += 1
    elif has_trained:
        history.expired_starts = 0


def on_operator_restart(history: History, reached: Progress | None) -> None:
    """Note that the code may have changed. Earlier failures then say little, and it may not resume the same job."""
    history.incidents, history.tried, history.bad_steps = [], {}, {}
    if history.has_trained and reached is not None and reached.step and not reached.is_finished:
        history.interrupted = reached.job


def unproven_evictions(history: History) -> list[str]:
    """Return the nodes to readmit if the run ends in a crash loop, which evicting them has not prevented."""
    if history.action.stop:
        return []
    return [node for one in history.incidents if one.kind in ("error", "hang") for node in one.repeated]
