"""Decode a stored roster into its current form, so that no other code needs to know which release wrote it.

A roster stays in Redis between runs and across upgrades. Release 0.4.0 kept neither a `History` nor an `Account`, and
what it recorded in their place is converted here. The result depends only on the stored bytes, because the nodes
exchange patches against it. It is stored with the roster's next change.
"""

from __future__ import annotations

from msgspec import Struct, field, msgpack

from baftd.supervision.accounting import add_end
from baftd.supervision.model.account import Exit, Total
from baftd.supervision.model.incident import Incident
from baftd.supervision.model.roster import Roster
from baftd.supervision.rank_errors import signature


class _Blame(Struct):
    unconfirmed: dict[str, int] = {}
    """The nodes whose eviction has not helped yet, with their former node ranks."""


class _RetiredFields(Struct):
    """The stored fields that `Roster` lacks and that still matter."""

    blame: _Blame = field(default_factory=_Blame)


def decode_roster(packed: bytes) -> Roster:
    """Return the roster that any release has stored. Raises `msgspec.DecodeError`."""
    roster = msgpack.decode(packed, type=Roster)
    _migrate_blame(roster, msgpack.decode(packed, type=_RetiredFields).blame)
    _migrate_failures(roster)
    _migrate_result(roster)
    return roster


def _migrate_blame(roster: Roster, blame: _Blame) -> None:
    """Turn the evictions that might still have been undone into incidents."""
    for node in sorted(blame.unconfirmed.keys() & roster.evicted.keys()):
        error = roster.evicted[node].reason.partition("(")[2][:-1]
        suspects = {node: blame.unconfirmed[node]}
        incident = Incident(kind="error", reason=error, suspects=suspects, repeated=(node,), signature=signature(error))
        roster.history.incidents.append(incident)


def _migrate_failures(roster: Roster) -> None:
    """Count the failures of a run that kept no account. Their causes and costs were not recorded."""
    if roster.failures and not roster.account.totals:
        roster.account.totals["unknown"] = Total(count=roster.failures)


def _migrate_result(roster: Roster) -> None:
    """Add the end of a run that has only a `result` to the account."""
    run, status, reason = roster.result
    has_result = roster.phase == "over" and 0 < run == roster.run
    if has_result and not roster.has_end_entry:
        ended_at = max((at for _, at, _ in roster.events), default=roster.created_at)
        end = Exit(status=status, reason=reason if status else "the command has succeeded")
        add_end(roster.account, ended_at, roster.attempts, end)
        roster.has_end_entry = True
