"""Fork and exit hooks for sessions. See `sigterm` for termination by signal.

A forked child, such as a data loader worker, inherits descriptors and mappings but no threads. Its sessions are
disabled immediately, so that it cannot keep a lock or connection alive after the trainer dies. At process exit, all
sessions leave and their threads are joined before the interpreter shuts down.
"""

from __future__ import annotations

import atexit
import os
import weakref
from typing import Protocol

from baft_client.process import sigterm

__all__ = ["forget", "living", "register"]


class Living(sigterm.Ends, Protocol):
    """The session methods that the hooks call."""

    def abandon_in_child(self) -> None:
        """Release inherited resources in a forked child."""

    def leave(self, reason: str = "") -> None:
        """End the session at process exit."""


_living: weakref.WeakSet[Living] = weakref.WeakSet()
_hooked = False


def living() -> list[Living]:
    """Return the active sessions of this process."""
    return list(_living)


def register(session: Living) -> None:
    """Apply the fork and exit hooks to `session` until it is unregistered."""
    global _hooked
    _living.add(session)
    if not _hooked:
        _hooked = True
        os.register_at_fork(after_in_child=_in_child)
        atexit.register(_at_exit)


def forget(session: Living) -> None:
    """Unregister a session whose threads have stopped."""
    _living.discard(session)
    if not _living:
        sigterm.release()


def _in_child() -> None:
    sigterm.in_child()
    for session in list(_living):
        session.abandon_in_child()
    _living.clear()


def _at_exit() -> None:
    for session in list(_living):
        session.leave("the process is exiting")
