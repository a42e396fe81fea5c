"""The exit status of a script whose last step is not durable.

Raising from `finish()` would skip the rest of the script, whose export may then be the only copy of the model. The
failure is therefore only recorded, and acted on when the process has nothing left to do:

1. The script ends, its threads are joined and its exit handlers run.
2. A script that has failed anyway keeps its own status.
3. Rank 0 waits for the other ranks' work (`ExitOrder`). They exit with 0, so that no launcher kills it or them.
4. It asks the daemon whether the step has become durable meanwhile, and otherwise exits with 5.

Notebooks and pytest have an exit status that is not the job's, and keep it. Under `baftd run`, nothing is recorded
here: it makes one more attempt to save the step, and has that status itself.
"""

from __future__ import annotations

import contextlib
import ctypes
import dis
import os
import sys
import threading
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from baft_client.process._exit_order import WORK_TIMEOUT, ExitOrder, SharedCounters
from baft_client.process.launcher import find_rank
from baftd.errors import BaftError, Degraded, RankError
from baftd.system.fast_exit import call_after_handlers, flush_output, has_crashed
from baftd.telemetry import get_logger
from baftd.wire.client import Connection
from baftd.wire.messages import ListReply, ListRequest

if TYPE_CHECKING:
    from baft_client.connection.session_state import Identity

__all__ = ["JobEnd", "SharedCounters", "on_attach", "record_saved", "record_unsaved"]

_QUERY_TIMEOUT = 30.0


class JobEnd(Struct, frozen=True):
    """The step that a job needs, as one rank's session has ended. `epoch` is 0 if it has never met a daemon."""

    identity: Identity
    epoch: int
    step: int
    socket: Path


def _is_failure(error: BaseException | None) -> bool:
    """Return whether a script that ends with `error` has a nonzero status."""
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    return error is not None


class _OwnStatus:
    """Watches for the exception that leaves the main thread's outermost frame.

    Python tells exit handlers nothing about `SystemExit`, and ignores what they raise.
    """

    def __init__(self) -> None:
        self._is_raising_failure = False
        self._has_failed = False

    @property
    def has_failed(self) -> bool:
        """Whether the script is known to have ended with a nonzero status."""
        return self._has_failed or has_crashed()

    def watch(self) -> None:
        """Start watching, unless a debugger does. This slows down Python code, so a healthy job must not call it."""
        if sys.gettrace() is not None or threading.current_thread() is not threading.main_thread():
            return
        frame = sys._getframe()
        while frame.f_back is not None:
            frame = frame.f_back
        frame.f_trace, frame.f_trace_lines = self._trace, False
        sys.settrace(_ignore_call)

    def unwatch(self) -> None:
        """Undo `watch`."""
        if sys.gettrace() is _ignore_call:
            sys.settrace(None)

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "exception":
            self._is_raising_failure = _is_failure(argument[1])
        elif event == "return":  # also the event of a frame that an exception leaves
            has_returned = dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN")
            self._has_failed |= self._is_raising_failure and not has_returned
            self.unwatch()
        return self._trace


def _ignore_call(frame: FrameType, event: str, argument: Any) -> None:
    """Trace no other frame. Python calls a frame's trace function only while a global one is set."""


def _replace_exit_status(status: int) -> None:
    """Have the process exit with `status`, after the interpreter has shut down as usual and all output is flushed."""
    libc = ctypes.CDLL(None)
    register = libc["__cxa_atexit"]  # unlike `atexit`, it passes an argument
    register(libc._exit, ctypes.c_void_p(status), None)
    register(libc.fflush, None, None)  # the last handler runs first


class _ProcessExit:
    """The unsaved jobs of this process."""

    def __init__(self) -> None:
        self.unsaved: dict[str, JobEnd] = {}
        self.order = ExitOrder()
        self.own_status = _OwnStatus()
        self.has_joined_attempt = False

    def conclude(self, *, has_failed: bool = False) -> bool:
        """Return whether the process must exit with `Degraded`. Call this when it has no more work."""
        ends = [end for end in self.unsaved.values() if end.identity.rank == 0]
        if self.unsaved:
            flush_output()
        if has_failed or self.own_status.has_failed or all(map(_has_become_durable, ends)):
            self.order.leave()
            return False
        log = get_logger("client")
        with contextlib.suppress(KeyboardInterrupt):  # it only ends the wait
            self.order.leave_last(partial(log.warning, "waiting", phase="other ranks are still working"))
        ends = [end for end in ends if not _has_become_durable(end)]
        for end in ends:
            log.error("unsaved_exit", job=end.identity.job, step=end.step, status=Degraded.exit_code)
        return bool(ends)


_process: _ProcessExit | None = None


def on_attach(attempt_id: str, world: int) -> None:
    """Prepare for a failure of this session, or of another rank's."""
    global _process
    if _is_hosted():
        return
    if _process is None:
        _process = _ProcessExit()
        _install(_process)
    if world > 1 and not _process.has_joined_attempt:
        _process.has_joined_attempt = True
        _process.order.join(attempt_id)


def record_unsaved(end: JobEnd, counters: SharedCounters | None) -> None:
    """Record that a job has ended without its last step."""
    if _process is not None:
        _process.unsaved[end.identity.job] = end
        if end.identity.rank == 0:
            _process.own_status.watch()
        if counters is not None:
            _process.order.join_remote(counters, end.identity.incarnation, end.identity.world)


def record_saved(job: str, step: int, *, has_trained: bool) -> None:
    """Record that a later session has made `step` durable. If it has only read the job, that step must be as new."""
    if _process is not None and job in _process.unsaved and (has_trained or step >= _process.unsaved[job].step):
        del _process.unsaved[job]
        if not _process.unsaved:
            _process.own_status.unwatch()


def _is_hosted() -> bool:
    """Return whether an interactive session or a test runs the job. Some libraries merely import pytest."""
    is_test = "pytest" in sys.modules and "PYTEST_CURRENT_TEST" in os.environ
    return is_test or hasattr(sys, "ps1") or bool(sys.flags.inspect)


def _install(process: _ProcessExit) -> None:
    with contextlib.suppress(RankError):  # `attach` was given the rank instead
        if find_rank(os.environ).world > 1:  # the launcher's other processes may train other jobs
            process.order.join(str(os.getppid()))
    multiprocessing = sys.modules.get("multiprocessing")
    is_child = multiprocessing is not None and multiprocessing.parent_process() is not None
    if is_child and "--multiprocessing-fork" not in sys.orig_argv:  # forked, and not spawned
        sys.modules["multiprocessing.util"].Finalize(None, _exit_forked, [process], exitpriority=-sys.maxsize)
    else:
        call_after_handlers(partial(_exit, process))


def _exit(process: _ProcessExit) -> None:
    if process.conclude():
        _replace_exit_status(Degraded.exit_code)


def _exit_forked(process: _ProcessExit) -> None:
    """End a process that `multiprocessing` has forked. It would only join its threads, and then call `os._exit`."""
    if not process.unsaved:
        return
    for thread in threading.enumerate():
        if not thread.daemon and thread is not threading.current_thread():
            thread.join(WORK_TIMEOUT)
    if process.conclude(has_failed=_is_failure(sys.exc_info()[1])):
        os._exit(Degraded.exit_code)


def _has_become_durable(end: JobEnd) -> bool:
    try:
        with Connection(end.socket, connect_timeout=1.0) as connection:
            reply = connection.request(ListRequest(job=end.identity.job), _QUERY_TIMEOUT)
    except BaftError:  # the session has logged why the step is unsaved
        return False
    rows = reply.rows if isinstance(reply, ListReply) else []
    durable = [row for row in rows if "durable" in row.tiers and row.state == "committed"]
    return end.epoch > 0 and any(row.epoch >= end.epoch and row.step >= end.step for row in durable)


def _forget_in_child() -> None:
    global _process
    process, _process = _process, None
    if process is not None:
        process.order.leave_host()
        process.own_status.unwatch()


os.register_at_fork(after_in_child=_forget_in_child)
