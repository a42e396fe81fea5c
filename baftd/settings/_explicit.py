"""Telling a value that the user has chosen from a default."""

from __future__ import annotations

from baftd.settings.table import Settings


def is_explicit(settings: Settings, name: str) -> bool:
    """Return whether a setting was given in a flag, a variable or a file, or was changed in code."""
    return name in settings.origins or getattr(settings, name) != getattr(Settings(), name)
