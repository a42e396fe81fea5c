"""Fork and exit hooks for sessions. See `sigterm` for termination by signal.

A forked child, such as a data loader worker, inherits descriptors and mappings but no threads. Its sessions are
disabled immediately, so that it cannot keep a lock or connection alive after the trainer dies. At process exit, all
sessions leave and their threads are joined before the interpreter shuts down.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from typing import Protocol

from baft_client.process import sigterm
from baft_client.process.exit_reason import UNFINISHED_EXIT, current_error, describe_error
from baft_client.process.run_reporter import RunReporter

__all__ = ["active_sessions", "register", "unregister"]


class ManagedSession(sigterm.Terminable, Protocol):
    """The session methods that the hooks call."""

    job: str
    rank: int
    world: int
    run_reporter: RunReporter

    def _record_data_restore(self, seconds: float) -> None:
        """Add to the time that the process has spent on returning to its data position."""

    def abandon_in_child(self) -> None:
        """Release inherited resources in a forked child."""

    def leave(self, reason: str = "") -> None:
        """End the session at process exit."""


_sessions: weakref.WeakSet[ManagedSession] = weakref.WeakSet()
_hooked = False
_finalized_pid = 0


def active_sessions() -> list[ManagedSession]:
    """Return the active sessions of this process."""
    return list(_sessions)


def has_attached() -> bool:
    """Return whether this process, or the one that forked it, has ever had a session."""
    return _hooked


def register(session: ManagedSession) -> None:
    """Apply the fork and exit hooks to `session` until it is unregistered."""
    global _hooked, _finalized_pid
    _sessions.add(session)
    # A process that `multiprocessing` has forked skips `atexit`, so its normal exit would look like a death.
    if (util := sys.modules.get("multiprocessing.util")) is not None and _finalized_pid != os.getpid():
        _finalized_pid = os.getpid()
        util.Finalize(None, _after_process_target, exitpriority=0)
    if not _hooked:
        _hooked = True
        os.register_at_fork(after_in_child=_in_child)
        atexit.register(_at_exit)


def unregister(session: ManagedSession) -> None:
    """Unregister a session whose threads have stopped."""
    _sessions.discard(session)
    if not _sessions:
        sigterm.release()


def _in_child() -> None:
    sigterm.reset_in_child()
    for session in list(_sessions):
        session.abandon_in_child()
    _sessions.clear()


def _after_process_target() -> None:
    if sum(not thread.daemon for thread in threading.enumerate()) == 1:  # otherwise one of them may still train
        _at_exit()


def _at_exit() -> None:
    for session in list(_sessions):
        session.leave(describe_error(current_error()) or UNFINISHED_EXIT)
