"""Find the code that a script adds to a framework's own checkpoints.

Overridden save methods and save hooks write files, so a snapshot cannot run them. Integrations name them in a warning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from functools import partial

__all__ = ["NOT_SAVED", "callable_name", "describe_overrides", "is_own", "saved_names"]

NOT_SAVED = "state_not_saved"
"""The log event for state that a framework's own checkpoint may hold and baftd's does not."""

_OWN_PACKAGES = ("baft_client", "baft_mindspore", "baft_torch")


def describe_overrides(value: object, pattern: str, packages: Collection[str]) -> str:
    """Describe the checkpoint methods of `value` that other code has replaced. Return "" if there are none.

    Args:
        value: An instance of a framework's class, or of a subclass.
        pattern: A regular expression that is found in the names of the framework's save and load methods.
        packages: The framework's top-level packages.
    """

    def is_stock(each: object) -> bool:
        return _package(each) in packages or is_own(each)

    classes = type(value).__mro__
    methods = {name for kind in filter(is_stock, classes) for name in vars(kind) if re.search(pattern, name)}
    replaced = {
        name
        for owner in (value, *classes)
        for name, method in vars(owner).items()
        if name in methods and callable(method) and not (is_stock(method) and (owner is value or is_stock(owner)))
    }
    if not replaced:
        return ""
    names = ", ".join(f"{name}()" for name in sorted(replaced))
    return f"{type(value).__name__} overrides {names}, which baftd does not call, so any state added there is not saved"


def saved_names(extra: Mapping[str, object]) -> set[object]:
    """Return the keys of `extra` and of its dicts. A framework's entry with one of these names counts as saved."""
    return {*extra, *(key for value in extra.values() if isinstance(value, dict) for key in value)}


def is_own(function: object) -> bool:
    """Return True if baftd defines `function`."""
    return _package(function) in _OWN_PACKAGES


def _package(value: object) -> str:
    return str(getattr(value, "__module__", "")).partition(".")[0]


def callable_name(function: object) -> str:
    """Return the name of a function, method, partial or callable object."""
    while isinstance(function, partial):
        function = function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))
