"""Keep a job's `Account`. This module has no I/O."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from baftd.checkpoint.model._account import END, PLANNED_KINDS, Entry


def public_entry(entry: Entry) -> dict[str, Any]:
    """Return an entry as JSON output has it, with all of its fields."""
    is_failure = entry.kind not in (*PLANNED_KINDS, END)
    return {**asdict(entry), "is_failure": is_failure}
