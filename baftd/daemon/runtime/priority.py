"""Thread priorities: background threads yield CPU and disk to training, and get them back near a deadline.

On Linux the nice value, scheduling policy and I/O class are per thread, contrary to POSIX. A lowered thread uses
SCHED_IDLE: it gets almost no time on a contended core, and a core that runs only such threads counts as idle. The
second effect matters more. Next to a nice-19 thread, the kernel can leave two training threads sharing one core for
milliseconds while the other core copies.

Raising a thread again needs CAP_SYS_NICE or RLIMIT_NICE. Without those, late work could never catch up, so threads only
get a nice value 10 above the daemon's (weight 110 of 1024 in kernel/sched/core.c, about a tenth). The idle I/O class
takes effect with schedulers that support classes (BFQ), and leaving it needs no privilege.

The event loop keeps its CPU share but can be preempted by any thread that wakes up (`use_batch_scheduling`), so that
training does not wait for it on hosts with few cores.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import struct
import threading
from dataclasses import dataclass

__all__ = ["ManagedThread", "ThreadPriorities", "use_batch_scheduling"]

MAX_NICE = 19
_NICE_INCREMENT = 10
_IOPRIO_WHO_PROCESS = 1
_CLASS_SHIFT = 13
_CLASS_NONE, _CLASS_IDLE = 0, 3
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30}
"""Syscall numbers of ioprio_set, which the C library does not wrap."""
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""Syscall numbers of sched_setattr."""
_SCHED_ATTR = struct.Struct("=IIQiIQQQ")
"""struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period."""
_TIME_SLICE_NS = 20_000_000
"""Longer than any kernel's default time slice, which is at most 3 ms."""

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(eq=False)
class ManagedThread:
    """A thread whose priority `ThreadPriorities` controls."""

    id: int
    lowered: bool | None = None
    """None if the priority was never changed."""


class ThreadPriorities:
    """Lowers and restores thread priorities. Thread-safe. `nice` is the nice value of lowered threads."""

    def __init__(self) -> None:
        self._base = os.getpriority(os.PRIO_PROCESS, 0)
        self._policy = os.sched_getscheduler(0)
        self._local = threading.local()
        self._lock = threading.Lock()
        self.denied: set[str] = set()
        """The operations that the OS denied: any of "nice", "raise" and "io"."""
        if not _can_raise_priority(self._base):
            self.denied.add("raise")
        self.nice = max(
            self._base, MAX_NICE if "raise" not in self.denied else min(MAX_NICE, self._base + _NICE_INCREMENT)
        )

    @property
    def current_thread(self) -> ManagedThread:
        """Return the calling thread."""
        thread: ManagedThread | None = getattr(self._local, "thread", None)
        if thread is None:
            thread = self._local.thread = ManagedThread(threading.get_native_id())
        return thread

    def lower(self) -> None:
        """Lower the priority of the calling thread."""
        self._set(self.current_thread, lowered=True)

    def restore(self, thread: ManagedThread | None = None) -> None:
        """Give `thread` (default: the caller) the daemon's own priority, if permitted.

        Other threads must be able to do this: when all cores are busy, a lowered thread may not run for many seconds.
        """
        self._set(thread or self.current_thread, lowered=False)

    def _set(self, thread: ManagedThread, *, lowered: bool) -> None:
        if thread.lowered is lowered:
            return
        with self._lock:
            thread.lowered = lowered
            with contextlib.suppress(ProcessLookupError):  # the thread has exited
                self._change(thread.id, lowered=lowered)

    def _change(self, thread: int, *, lowered: bool) -> None:
        if lowered or "raise" not in self.denied:
            try:
                os.setpriority(os.PRIO_PROCESS, thread, self.nice if lowered else self._base)
                if "raise" not in self.denied:
                    _change_policy(os.SCHED_IDLE if lowered else self._policy, thread)
            except ProcessLookupError:
                raise
            except OSError:  # in some sandboxes
                self.denied.add("nice")
        syscall = _IOPRIO_SET.get(platform.machine())
        wanted = (_CLASS_IDLE if lowered else _CLASS_NONE) << _CLASS_SHIFT
        if syscall is None or _libc.syscall(syscall, _IOPRIO_WHO_PROCESS, thread, wanted) != 0:
            self.denied.add("io")


def use_batch_scheduling() -> None:
    """Switch the calling thread, and threads that it starts later, to SCHED_BATCH with a long time slice.

    Such threads preempt no one when they wake up, and are themselves preempted: since Linux 6.12, a waking thread
    immediately takes the core from one with a longer slice. Older kernels ignore the slice. Never raises.
    """
    with contextlib.suppress(OSError):
        _change_policy(os.SCHED_BATCH)


def _change_policy(policy: int, thread: int = 0) -> None:
    """Set the scheduling policy of a thread (0 for the caller), keeping its nice value. Raises `OSError`."""
    call = _SCHED_SETATTR.get(platform.machine())
    if call is not None and policy == os.SCHED_BATCH:
        nice = os.getpriority(os.PRIO_PROCESS, thread or threading.get_native_id())
        attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, policy, 0, nice, 0, _TIME_SLICE_NS, 0, 0)
        if _libc.syscall(call, thread, attributes, 0) == 0:
            return
    os.sched_setscheduler(thread, policy, os.sched_param(0))


def _can_raise_priority(base: int) -> bool:
    """Test in a temporary thread whether a lowered thread can be raised again."""
    found: list[bool] = []

    def attempt() -> None:
        me, policy = threading.get_native_id(), os.sched_getscheduler(0)
        try:
            os.setpriority(os.PRIO_PROCESS, me, MAX_NICE)
            _change_policy(os.SCHED_IDLE)
            _change_policy(policy)
            os.setpriority(os.PRIO_PROCESS, me, base)
        except OSError:
            found.append(False)
        else:
            found.append(True)

    thread = threading.Thread(target=attempt, name="baftd-priority")
    thread.start()
    thread.join()
    return found == [True]
