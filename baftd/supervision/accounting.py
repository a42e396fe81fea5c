"""Keep a job's `Account`. This module has no I/O.

An entry costs the time from the last step before it until the job makes steps again or fails again, and the time that
its lost steps had taken. That includes the time until the job's next run, by the rules with which the daemons measure
a restart (`baftd.daemon.runtime.goodput`), so that both arrive at the same cost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Any

from msgspec.structs import asdict, replace

from baftd.checkpoint.recovery.planner import format_ranks
from baftd.supervision.failures import failures_in_order
from baftd.supervision.model.account import DIVERGED, END, MAX_STOP, PLANNED_KINDS, Account, Entry, Exit, Total
from baftd.supervision.model.incident import Action, BadState, Evidence, Incident, Progress, RankEvidence
from baftd.supervision.node_names import name_nodes
from baftd.text.display import encodable

MAX_ENTRIES, MAX_LINES, MAX_TEXT = 32, 4, 1000
"""These bound the roster, of which every node has a copy."""
RESTARTING, LEFT_OUT = "restarting", "left out until it passes"
"""The action until the next attempt starts, and that for an idle node's health check, which ends no attempt."""


def public_entry(entry: Entry) -> dict[str, Any]:
    """Return an entry as JSON output has it, including the fields that have their default."""
    is_failure = entry.kind not in (*PLANNED_KINDS, END)
    fields = asdict(entry)
    del fields["counted_until"]
    return {**fields, "is_failure": is_failure}


def add_entry(account: Account, now: float, kind: str, reason: str, **fields: Any) -> Entry:
    """Append an entry. Unless `fields` say otherwise, the job stands still for it, and is going to restart."""
    number, step = account.entries[-1].number + 1 if account.entries else 1, account.progress and account.progress.step
    fields = {"action": RESTARTING, **fields}
    entry = Entry(number=number, at=now, kind=kind, reason=_cut(reason, MAX_TEXT), step=step or 0, **fields)
    if _is_open(entry):
        _stop_counting(account)
        if kind != DIVERGED and account.diverged_from is not None:
            entry.diverged_steps = max(0, entry.step - account.diverged_from + 1)
    account.entries = [*account.entries[1 - MAX_ENTRIES :], entry]
    if kind != END:
        account.totals.setdefault(kind, Total()).count += 1
    return entry


def add_incident(account: Account, attempt: int, incident: Incident, lines: tuple[str, ...], action: Action) -> None:
    """Append an incident that has ended an attempt, with `summarize_evidence`. Call `on_attempt_end` first."""
    changes = {"evicted": action.evict, "set aside": action.set_aside, "readmitted": action.readmit}
    done = "; ".join([*(f"{verb} {name_nodes(nodes)}" for verb, nodes in changes.items() if nodes), RESTARTING])
    add_entry(
        account, incident.at, incident.kind, incident.reason, attempt=attempt, suspects=tuple(incident.suspects),
        evidence=lines, action=done, evicted=action.evict,
    )  # fmt: skip


def add_unhealthy(account: Account, now: float, attempt: int, node: str, problem: str) -> None:
    """Append an idle node's failed health check, at most once for each attempt."""
    this_run = takewhile(lambda one: one.kind != END, reversed(account.entries))
    if not any(node in one.suspects and one.attempt == attempt for one in this_run):
        add_entry(
            account, now, "unhealthy", f"node {node} failed the health check: {problem}", attempt=attempt,
            suspects=(node,), action=LEFT_OUT, steps_lost=0, seconds_lost=0.0,
        )  # fmt: skip


def add_end(account: Account, now: float, attempt: int, end: Exit) -> Entry:
    """Append the end of a run. Call `on_attempt_end` first."""
    complete_action(account, "not restarted")
    outcome = end.outcome or ("failed" if end.status else "finished")
    if outcome == "finished":
        _stop_counting(account)
    entry = add_entry(account, now, END, end.reason, attempt=attempt, action="", status=end.status, outcome=outcome)
    describe_save(entry, end)
    return entry


def describe_save(entry: Entry, end: Exit) -> None:
    """Add what a node has saved to the end of a run. A loss takes precedence."""
    if (text := _cut(end.saved.rstrip("."), MAX_TEXT)) and not entry.evidence:
        if entry.outcome == end.outcome == "terminated" and not (entry.action and end.is_safe):
            entry.status = end.status  # the entry is made at the signal, before the command has exited
        entry.action, entry.evidence = (entry.action or text, ()) if end.is_safe else ("", (text,))


def complete_action(account: Account, text: str) -> None:
    """Record what has become of the restart."""
    for entry in account.entries:
        if entry.action.endswith(RESTARTING):
            entry.action = entry.action.removesuffix(RESTARTING) + text


def on_attempt_end(
    account: Account, now: float, reported: Iterable[Progress | None] = (), findings: Iterable[BadState | None] = ()
) -> None:
    """Bring the costs of the earlier entries up to date, and start counting for the next."""
    known = sorted(filter(None, reported), key=lambda one: -one.last_at)
    # A node may have finished one more step than the others. The report of a lost one can be older still.
    recent = (one for one in known if one.job == known[0].job and one.step >= known[0].step - 1)
    progress = min(recent, key=lambda one: one.step, default=None)
    if progress is not None and progress.step > progress.first_step > 0:
        account.step_seconds = (progress.last_at - progress.first_at) / (progress.step - progress.first_step)
    on_progress(account, progress)
    _count_until(account, now)
    if progress is not None and (progress.last_at or not account.progress or account.progress.job == progress.job):
        account.progress = progress
    account.idle_since = (progress and progress.last_at) or now
    job = progress.job if progress is not None else None
    account.diverged_from = min((bad.step for bad in filter(None, findings) if bad.job == job), default=None)


def forget_step(account: Account) -> None:
    """Record that nobody knows how far the newest attempt has come."""
    if account.progress is not None:
        account.progress = replace(account.progress, step=0)


def on_progress(account: Account, progress: Progress | None) -> None:
    """Fill in the costs that the newest attempt has made known."""
    is_same_job = progress is not None and account.progress is not None and account.progress.job == progress.job
    if progress is None or not (is_same_job or progress.first_at):  # A script may first open jobs that have finished.
        return
    for index, entry in enumerate([one for one in account.entries if one.kind != END and one.steps_lost is None]):
        has_trained_elsewhere = progress.resumed > entry.step + 1
        if has_trained_elsewhere:
            entry.counted_until = None
        entry.step = max(entry.step if is_same_job and not index else 0, progress.resumed)
        steps_redone = entry.step - progress.resumed
        entry.diverged_steps = min(entry.diverged_steps, steps_redone)
        entry.diverged_seconds = round(entry.diverged_steps * account.step_seconds, 1)
        _add_divergence(account.totals, entry)
        entry.steps_lost = steps_redone - entry.diverged_steps
        account.totals[entry.kind].steps_lost += entry.steps_lost
        if entry.seconds_lost is not None:
            _charge(account, entry, entry.steps_lost * account.step_seconds)
    if progress.first_at:
        _count_until(account, _training_since(progress, account.step_seconds))
        _stop_counting(account)
        if account.started_at and account.first_steps is None:
            account.first_steps = progress


def carry_over(previous: Account | None, account: Account, resumed: Progress | None) -> Account:
    """Return the account of a run without a roster, with the entries of the job's earlier runs.

    Args:
        previous: The account that it replaces, which can be of the same run, and of any of its nodes.
        account: What the run has reported.
        resumed: From where its first attempt has resumed, if it has. That tells what the last incident has cost.
    """
    if previous is None:
        return account
    earlier, step_seconds = previous.earlier, previous.earlier_step_seconds
    is_earlier_run = all(entry.at < account.started_at for entry in previous.entries)
    has_trouble = any(entry.kind != END or entry.outcome == "failed" for entry in previous.entries)
    if is_earlier_run and has_trouble:
        earlier = [*earlier, *(_detach(entry, previous) for entry in previous.entries)]
        step_seconds = previous.step_seconds
    own_times = {entry.at for entry in account.entries}
    entries = [*{entry.at: replace(entry) for entry in earlier if entry.at not in own_times}.values()][-MAX_ENTRIES:]
    carried = Account(entries=entries, totals=sum_entries(entries), progress=resumed, step_seconds=step_seconds)
    carried.idle_since = account.started_at
    on_progress(carried, resumed)
    ends = [entry.at for entry in account.entries if entry.kind != END]
    if account.first_steps is not None:
        ends.append(_training_since(account.first_steps, step_seconds))
    if ends:
        _count_until(carried, min(ends))
        _stop_counting(carried)
    return replace(account, earlier=entries, earlier_step_seconds=step_seconds)


def _detach(entry: Entry, account: Account) -> Entry:
    """Return an entry whose cost can be completed without its account. Only a run that has vanished leaves it open."""
    is_uncounted = entry.kind != END and entry.seconds_lost is None
    return replace(entry, counted_until=account.idle_since) if is_uncounted else entry


def sum_entries(entries: Iterable[Entry], totals: Mapping[str, Total] | None = None) -> dict[str, Total]:
    """Return the totals of the entries by kind, added to `totals`."""
    sums = {kind: replace(total) for kind, total in (totals or {}).items()}
    for entry in entries:
        if entry.kind != END:
            total = sums.setdefault(entry.kind, Total())
            total.count += 1
            total.steps_lost += entry.steps_lost or 0
            total.seconds_lost += entry.seconds_lost or 0.0
            if entry.steps_lost is not None:
                _add_divergence(sums, entry)
    return sums


def _add_divergence(totals: dict[str, Total], entry: Entry) -> None:
    """Count the divergence that has preceded an entry, if there was one, like an incident of its own."""
    if entry.diverged_steps:
        total = totals.setdefault(DIVERGED, Total())
        total.count += 1
        total.steps_lost += entry.diverged_steps
        total.seconds_lost = round(total.seconds_lost + entry.diverged_seconds, 1)


def _training_since(progress: Progress, step_seconds: float) -> float:
    """Return when an attempt would have begun its first step, had that taken the usual time."""
    return progress.first_at - (progress.first_step - progress.resumed) * step_seconds


def _is_open(entry: Entry) -> bool:
    """Return whether the job's idle time counts toward the entry."""
    return entry.kind != END and (entry.seconds_lost is None or entry.counted_until is not None)


def _count_until(account: Account, until: float) -> None:
    """Charge the idle time up to `until` to the open entries."""
    for entry in filter(_is_open, account.entries):
        since = account.idle_since if entry.counted_until is None else entry.counted_until
        idle = max(0.0, until - since)
        entry.counted_until = max(since, until)
        if entry.seconds_lost is None:
            _charge(account, entry, idle + (entry.steps_lost or 0) * account.step_seconds)
        elif entry.kind in PLANNED_KINDS and idle > MAX_STOP:  # The job was stopped on purpose, and left so.
            entry.counted_until = None
        else:
            _charge(account, entry, idle)


def _stop_counting(account: Account) -> None:
    for entry in account.entries:
        entry.counted_until = None


def _charge(account: Account, entry: Entry, seconds: float) -> None:
    total = account.totals[entry.kind]
    entry.seconds_lost = round((entry.seconds_lost or 0.0) + round(seconds, 1), 1)
    total.seconds_lost = round(total.seconds_lost + round(seconds, 1), 1)


def summarize_evidence(incident: Incident, evidence: Mapping[str, Evidence]) -> tuple[str, ...]:
    """Return a few lines of evidence, with that against the suspects first."""
    lines = [(node, "stopped reporting") for node in incident.suspects if incident.kind == "lost"]
    for node, one in evidence.items():
        lines += [(node, f"health check: {one.health}")] * bool(one.health)
        if incident.kind == "hang":
            lines += [(node, line.strip()) for line in format_positions(one.ranks)[:2]]
        if one.bad_state is not None and not lines:
            lines.append((node, f"step {one.bad_state.step} is bad, and step {one.bad_state.good_step} was good"))
    firsts = {one.node: one.failure.summary for one in reversed(failures_in_order(evidence))}
    lines += [(node, text) for node, text in sorted(firsts.items()) if node in (incident.suspects or firsts)]
    lines.sort(key=lambda line: line[0] not in incident.suspects)
    return tuple(_cut(f"{node}: {text}", MAX_TEXT // 3) for node, text in lines[:MAX_LINES])


def format_positions(ranks: Sequence[RankEvidence]) -> list[str]:
    """Return one line for each set of ranks in the same place."""
    places: dict[str, list[int]] = {}
    for rank in ranks:
        place = "in " + " < ".join(rank.stack) if rank.stack else "no stack"
        place += f"; collectives entered: {sum(rank.collectives.values())}" if rank.collectives else ""
        places.setdefault(f"after step {rank.step}, {place}", []).append(rank.rank)
    return [f"  {format_ranks(group)}: {place}" for place, group in places.items()]


def _cut(text: str, limit: int) -> str:
    return encodable(text if len(text) <= limit else f"{text[: limit - 3]}...")
