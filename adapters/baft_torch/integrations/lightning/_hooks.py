"""Wrap methods of Lightning's objects for the duration of one `fit()`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, TypeAlias

from baft_torch._loader import _override

__all__ = ["MethodHooks", "Warn"]

Warn: TypeAlias = Callable[[str, str], None]
"""Logs a warning, given its event name and message."""


class MethodHooks(ExitStack):
    """A set of wrapped methods. `close()` restores the originals."""

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Replace a method of one instance with `wrapper`, which receives the original as its first argument."""
        self.callback(_override(owner, name, partial(wrapper, getattr(owner, name))))
