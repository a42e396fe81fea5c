"""Telling a value that the user has chosen from a default.

Two released timeouts count only time without progress unless they are set. Add no more settings of this kind.
"""

from __future__ import annotations

from baftd.settings.table import SETTINGS, Settings


def is_explicit(settings: Settings, name: str) -> bool:
    """Return whether a setting was given in a flag, a variable or a file, or was changed in code."""
    return name in settings.origins or getattr(settings, name) != getattr(Settings(), name)


def describe_value(settings: Settings, name: str) -> str:
    """Return a setting's value for people, which unlike `Settings.shown` need not be valid input."""
    if name in ("durable_timeout", "declare_timeout") and not is_explicit(settings, name):
        return SETTINGS[name].default_text.replace("`", "")
    return settings.shown(name)
