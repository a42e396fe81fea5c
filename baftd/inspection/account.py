"""Describe a job's `Account` in the same words for `baftd status`, `baftd nodes` and the web page."""

from __future__ import annotations

from typing import Any, NamedTuple

from msgspec import to_builtins

from baftd.supervision.accounting import public_entry, sum_entries
from baftd.supervision.model.account import END, Account, Entry
from baftd.text.display import format_age, pluralize


class Row(NamedTuple):
    """An entry in words. `reason`, `evidence` and `action` can quote the user's text."""

    at: float
    cause: str
    is_failure: bool
    step: int
    reason: str
    evidence: tuple[str, ...]
    action: str
    cost: str


def final_entry(account: Account | None) -> Entry | None:
    """Return the newest entry if it ends a run."""
    return account.entries[-1] if account and account.entries and account.entries[-1].kind == END else None


def has_moved_on(account: Account | None, job: str) -> bool:
    """Return whether the script has gone on to another job, so that its fate is not that of a finished `job`."""
    return account is not None and account.progress is not None and account.progress.job != job


def public_account(account: Account | None) -> dict[str, Any] | None:
    """Return an account as JSON output has it."""
    if account is None:
        return None
    return {
        "entries": [public_entry(entry) for entry in account.entries],
        "totals": to_builtins(account.totals),
        "earlier": [public_entry(entry) for entry in account.earlier],
    }


def all_entries(account: Account | None) -> list[Entry]:
    """Return the entries of the newest run and of the earlier ones, oldest first."""
    return [*account.earlier, *account.entries] if account is not None else []


def describe_entry(entry: Entry) -> Row:
    """Put an entry into words, without the evidence that its reason quotes."""
    cause = f"run {entry.outcome}" if entry.kind == END else entry.kind
    is_failure = public_entry(entry)["is_failure"] or cause in ("run failed", "run vanished")
    action = "; ".join(filter(None, (entry.action.rstrip("."), f"exit status {entry.status}" if entry.status else "")))
    cost = _format_cost(entry.steps_lost, entry.seconds_lost)
    if entry.diverged_steps and entry.steps_lost is not None:
        cost += f", after a divergence that cost {_format_cost(entry.diverged_steps, entry.diverged_seconds)}"
    evidence = tuple(line for line in entry.evidence if line.split(": ", 1)[-1] not in entry.reason)
    return Row(entry.at, cause, is_failure, entry.step, entry.reason, evidence, action, cost)


def format_totals(account: Account) -> str:
    """Format the count and the cost of each cause, the most expensive first."""
    totals = sorted(sum_entries(account.earlier, account.totals).items(), key=lambda item: -item[1].seconds_lost)
    costs = {kind: _format_cost(one.steps_lost or None, one.seconds_lost or None) for kind, one in totals}
    return ", ".join(f"{kind} {one.count}" + (costs[kind] and f" (cost {costs[kind]})") for kind, one in totals)


def _format_cost(steps: int | None, seconds: float | None) -> str:
    parts = "" if steps is None else pluralize(steps, "step"), "" if seconds is None else format_age(seconds)
    return " and ".join(filter(None, parts))
