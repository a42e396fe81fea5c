"""Decide what `baftd run` does about an incident, and what the run remembers of it. This module has no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from baftd.errors import Degraded, UsageError
from baftd.supervision.diagnosis import find_bad_state, is_unattended
from baftd.supervision.failures import failures_in_order
from baftd.supervision.model.incident import Action, Evidence, History, Incident, Progress
from baftd.supervision.recurrence import open_incidents
from baftd.supervision.trials import add_trial, forget_trials, is_long_streak

MAX_INCIDENTS = 8
MAX_PLACES = 32
_LONG_WORK_ADVICE = (
    "if that was long work, such as an evaluation, wrap it in ckpt.paused(). Another stall at that line may "
    "last an hour before the job restarts, unless you pass --hang-timeout."
)


@dataclass(frozen=True)
class Rule:
    """The response to one kind of incident.

    Attributes:
        evicts_after: A single suspect is replaced once it has ended this many attempts in a row. 0 stands for never.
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
    "lost": Rule(is_excused=True),
    "hardware": Rule(evicts_after=1),
    "unhealthy": Rule(is_excused=True),
    "unreachable": Rule(evicts_after=2, if_recurring="try spares"),
    "error": Rule(evicts_after=2),
    "hang": Rule(evicts_after=2, if_recurring="try spares", unattended="restarts a job that hangs"),
    "shared_error": Rule(if_recurring="try spares"),
    "diverged": Rule(
        is_excused=True, if_recurring="stop", unattended="goes back to the last good step", status=Degraded.exit_code
    ),
    "unknown": Rule(if_recurring="try spares"),
    "not_resumable": Rule(status=UsageError.exit_code),
    "refused": Rule(status=UsageError.exit_code),
    "not_resumed": Rule(status=UsageError.exit_code),
}
"""In the order of the table of incidents in docs/run.md."""


def respond(
    incident: Incident,
    evidence: Mapping[str, Evidence],
    history: History,
    *,
    spares: int = 0,
    surplus: int = 0,
    idle: Collection[str] = (),
    reserves: Sequence[str] = (),
) -> Action:
    """Return the action for an incident that has ended an attempt, and add both to `history`.

    Args:
        incident: The diagnosis.
        evidence: That of the members, in the order of their node ranks.
        history: The history from which the incident was diagnosed.
        spares: How many usable nodes have no node rank.
        surplus: How many nodes the job can do without, if necessary by shrinking.
        idle: The job's nodes without a node rank for which a restore may wait.
        reserves: The nodes that are kept out of the job, in the order in which they may get a second chance.
    """
    rule = RULES[incident.kind]
    learn(evidence, history)
    forget_trials(incident, history)
    action = Action(readmit=incident.cleared, status=rule.status)
    if not _is_scripts_own_status(incident, evidence):
        action = replace(action, keeps_trying=is_unattended(evidence) and history.has_trained)
        action = _replace_nodes(action, incident, evidence, history, spares=spares, surplus=surplus)
        if action.keeps_trying and not (surplus or incident.is_shared) and is_long_streak(incident, history):
            action = _replace_with_reserves(action, incident, evidence, history, reserves)
    if incident.kind == "unreachable":  # These need no replacement.
        action = replace(action, evict=(*action.evict, *(node for node in incident.repeated if node in idle)))
    action = _stop_or_advise(action, incident, evidence, history)
    if action.evict or (rule.is_excused and not incident.is_recurring):
        action = replace(action, is_excused=True)
    _remember(incident, action, history)
    return action


def _is_scripts_own_status(incident: Incident, evidence: Mapping[str, Evidence]) -> bool:
    """Return whether the script has finished its training and chosen to fail. No outage or node is to blame then."""
    if incident.kind not in ("error", "shared_error", "unknown"):
        return False
    has_finished = all(report.progress is not None and report.progress.is_finished for report in evidence.values())
    failures = [failed for failed in failures_in_order(evidence) if failed.failure.source != "peer"]
    has_crashed = any(failed.is_of_rank or failed.failure.source or failed.failure.signal for failed in failures)
    return has_finished and bool(failures) and not has_crashed


def _replace_nodes(
    action: Action, incident: Incident, evidence: Mapping[str, Evidence], history: History, *, spares: int, surplus: int
) -> Action:
    """Add the evictions, or else a trial of spares."""
    rule = RULES[incident.kind]
    if incident.kind == "refused":
        return _replace_refusing_nodes(action, incident, history, spares)
    if rule.evicts_after == 1 and incident.is_shared:
        return add_trial(action, incident, evidence, history, spares)
    if rule.evicts_after == 1:
        limit = surplus if incident.repeated else spares  # the job shrinks only after a second failure
        return replace(action, evict=tuple(incident.suspects)[:limit])

    if incident.kind == "unreachable" and not incident.is_shared:
        return replace(action, evict=tuple(node for node in incident.repeated if node in evidence)[:surplus])

    is_singled_out = len(incident.suspects) == 1 and not incident.is_shared
    if rule.evicts_after and is_singled_out:
        place = _new_place(incident, evidence)
        if place is not None and place[0] == 0:  # rank 0 may have long work in several places
            return action
        return replace(action, evict=incident.repeated[:surplus])

    if incident.is_recurring and rule.if_recurring == "try spares" and action.keeps_trying:
        return add_trial(action, incident, evidence, history, spares)
    return action


def _replace_with_reserves(
    action: Action, incident: Incident, evidence: Mapping[str, Evidence], history: History, reserves: Sequence[str]
) -> Action:
    """Replace members that keep the job down. Each reserve gets one chance, so that a hopeless run still ends."""
    untried = [node for node in reserves if node not in history.second_chances]
    evict = _replace_nodes(action, incident, evidence, history, spares=0, surplus=len(untried)).evict
    chosen = untried[: len(evict)]
    history.second_chances = [*history.second_chances, *chosen]
    return replace(action, evict=evict, readmit=(*action.readmit, *chosen))


def _replace_refusing_nodes(action: Action, incident: Incident, history: History, spares: int) -> Action:
    """Give spares one try. A second refusal suggests that the first one's nodes were not the cause."""
    earlier = [old for old in history.incidents if old.kind == "refused"]
    if not earlier and len(incident.suspects) <= spares:
        return replace(action, evict=tuple(incident.suspects))
    return replace(action, readmit=tuple(node for old in earlier for node in old.suspects))


def _stop_or_advise(action: Action, incident: Incident, evidence: Mapping[str, Evidence], history: History) -> Action:
    """Add why the run ends or what the user should know, and note in `history` how to recognize a recurrence."""
    bad = find_bad_state(evidence)
    if bad is not None and RULES[incident.kind].if_recurring == "stop":
        history.bad_steps[bad.job] = bad.step
        history.is_sweep |= any(report.is_sweep for report in evidence.values())
        if incident.is_recurring:
            return replace(action, stop=f"going back has not helped: {incident.reason}. {bad.advice}".rstrip(". "))
        return replace(action, advice=f"going back to step {bad.good_step}, the last good one.")
    is_refused_for_good = incident.kind == "refused" and not action.evict
    if incident.kind in ("not_resumed", "not_resumable") or is_refused_for_good:
        return replace(action, stop=incident.reason)
    if (place := _new_place(incident, evidence)) is not None:
        history.places = [*history.places, place][-MAX_PLACES:]
        return replace(action, advice=_LONG_WORK_ADVICE)
    return action


def _new_place(incident: Incident, evidence: Mapping[str, Evidence]) -> tuple[int, tuple[int, ...]] | None:
    """Return the incident's place if the learned limit has ended an attempt there for the first time."""
    is_learned = any(report.expired == "learned" for report in evidence.values())
    return incident.place if is_learned and not incident.is_tolerated else None


def _remember(incident: Incident, action: Action, history: History) -> None:
    earlier = [replace(old, reason="", cleared=()) for old in open_incidents(history, incident.steps)]
    history.incidents = [*earlier, incident][-MAX_INCIDENTS:]
    history.action = action
    history.counts[incident.kind] = history.counts.get(incident.kind, 0) + 1


def learn(evidence: Mapping[str, Evidence], history: History) -> None:
    """Add the progress and the timing of an attempt to `history`, however it has ended."""
    nodes = evidence.values()
    has_trained = any(node.steps for node in nodes)
    history.has_trained |= has_trained
    if has_trained and not any(node.not_resumed for node in nodes):
        history.interrupted = ""
    history.slowest_start = max([history.slowest_start, *(node.start_seconds for node in nodes)])
    is_uncached = any(node.is_uncached for node in nodes)
    if has_trained:
        history.expects_compilation = False
        history.has_uncached_start |= is_uncached
    elif is_uncached and not history.has_uncached_start:  # the cache may have been discarded
        history.expects_compilation = True
    # A node's gaps include the pauses of the other nodes.
    gap = min((node.longest_gap for node in nodes if node.longest_gap), default=0.0)
    history.longest_gap = max(history.longest_gap, gap)
    if any(node.expired == "start" for node in nodes):
        history.expired_starts += 1
    elif has_trained:
        history.expired_starts = 0


def on_operator_restart(history: History, reached: Progress | None) -> None:
    """Note that the code may have changed. Earlier failures then say little, and it may not resume the same job."""
    history.incidents = []
    history.tried = {}
    history.second_chances = []
    history.bad_steps = {}
    history.is_sweep = False
    history.expects_compilation = True
    history.has_uncached_start = False
    if history.has_trained and reached is not None and reached.step and not reached.is_finished:
        history.interrupted = reached.job


def unproven_evictions(history: History) -> list[str]:
    """Return the nodes to readmit if the run ends in a crash loop, which evicting them has not prevented."""
    if history.action.stop:
        return []
    return [node for incident in history.incidents if incident.kind in ("error", "hang") for node in incident.repeated]
