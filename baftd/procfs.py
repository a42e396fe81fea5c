"""Read process information from /proc."""

from __future__ import annotations

__all__ = ["start_time", "stat_fields"]


def start_time(pid: int) -> int | None:
    """Return when a process started, in clock ticks since boot (stat field 22), or None if it does not exist."""
    fields = stat_fields(pid)
    return None if fields is None else int(fields[19])


def stat_fields(pid: int) -> list[bytes] | None:
    """Return the fields of /proc/<pid>/stat from the third on, or None if there is no such process."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            text = file.read()
    except (FileNotFoundError, ProcessLookupError):
        return None
    # The command name is in parentheses and may itself contain spaces and parentheses.
    return text[text.rindex(b")") + 2 :].split()
