"""Priority of background threads: they yield cores and disk to training, and get both back when time runs out.

On Linux the nice value, the scheduling policy and the input/output class belong to the thread, whatever POSIX says. A
lowered thread is of SCHED_IDLE: it has next to nothing of a core that another one wants, and a core that runs nothing
else counts as idle. That matters more than the share: beside a thread of nice 19 the kernel lets two that train wait
for each other on one core, for milliseconds, while the other core copies. Taking that back needs CAP_SYS_NICE or
RLIMIT_NICE; where it cannot be taken back a thread that is late would stay late, so it only gets a nice value, 10 above
the daemon's (weight 110 of 1024, in kernel/sched/core.c: a tenth). The idle class of input/output is honoured by
schedulers that know classes (BFQ), and anyone may leave it.

The daemon's own loop keeps its share of CPU, but makes way for whoever wakes up (`make_way`): training does not wait
for it where cores are few.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import struct
import threading
from dataclasses import dataclass

__all__ = ["Priorities", "Thread", "make_way"]

LOWEST = 19
_LITTLE = 10
_IOPRIO_WHO_PROCESS = 1
_CLASS_SHIFT = 13
_CLASS_NONE, _CLASS_IDLE = 0, 3
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30}
"""Syscall numbers of ioprio_set, which the C library does not wrap."""
_SET_ATTRIBUTES = {"x86_64": 314, "aarch64": 274}
"""The same of sched_setattr."""
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")
"""struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period."""
_SLICE = 20_000_000
"""ns. No kernel's default is above 3 ms."""

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(eq=False)
class Thread:
    """A thread whose priority is set here."""

    id: int
    lowered: bool | None = None
    """None: it has what it began with."""


class Priorities:
    """Lowers and raises threads. `nice`: of lowered threads; `refused`: what this process may not do. Thread-safe."""

    def __init__(self) -> None:
        self._base = os.getpriority(os.PRIO_PROCESS, 0)
        self._policy = os.sched_getscheduler(0)
        self._local = threading.local()
        self._lock = threading.Lock()
        self.refused: set[str] = set()
        """Of "nice", "raise" and "io"."""
        if not _can_come_back(self._base):
            self.refused.add("raise")
        self.nice = max(self._base, LOWEST if "raise" not in self.refused else min(LOWEST, self._base + _LITTLE))

    @property
    def mine(self) -> Thread:
        """The calling thread."""
        thread: Thread | None = getattr(self._local, "thread", None)
        if thread is None:
            thread = self._local.thread = Thread(threading.get_native_id())
        return thread

    def lower(self) -> None:
        """The calling thread yields from now on."""
        self._set(self.mine, lowered=True)

    def lift(self, thread: Thread | None = None) -> None:
        """The thread, or the calling one, has the daemon's own priority from now on, as far as that is allowed. Where
        all cores are busy one that yields may not come to do that itself for many seconds."""
        self._set(thread or self.mine, lowered=False)

    def _set(self, thread: Thread, *, lowered: bool) -> None:
        if thread.lowered is lowered:
            return
        with self._lock:
            thread.lowered = lowered
            with contextlib.suppress(ProcessLookupError):  # it has ended
                self._change(thread.id, lowered=lowered)

    def _change(self, thread: int, *, lowered: bool) -> None:
        if lowered or "raise" not in self.refused:
            try:
                os.setpriority(os.PRIO_PROCESS, thread, self.nice if lowered else self._base)
                if "raise" not in self.refused:
                    _change_policy(os.SCHED_IDLE if lowered else self._policy, thread)
            except ProcessLookupError:
                raise
            except OSError:  # in some sandboxes
                self.refused.add("nice")
        syscall = _IOPRIO_SET.get(platform.machine())
        wanted = (_CLASS_IDLE if lowered else _CLASS_NONE) << _CLASS_SHIFT
        if syscall is None or _libc.syscall(syscall, _IOPRIO_WHO_PROCESS, thread, wanted) != 0:
            self.refused.add("io")


def make_way() -> None:
    """The calling thread, and those that it starts, push nobody off a core by waking up (SCHED_BATCH), and leave theirs
    to whoever does: since Linux 6.12 a thread that wakes up takes the core of one with a longer slice at once. Older
    kernels take no notice of the slice. Never raises."""
    with contextlib.suppress(OSError):
        _change_policy(os.SCHED_BATCH)


def _change_policy(policy: int, thread: int = 0) -> None:
    """Of a thread (0: the calling one); its nice value stays. Raises `OSError`."""
    call = _SET_ATTRIBUTES.get(platform.machine())
    if call is not None and policy == os.SCHED_BATCH:
        nice = os.getpriority(os.PRIO_PROCESS, thread or threading.get_native_id())
        wish = _ATTRIBUTES.pack(_ATTRIBUTES.size, policy, 0, nice, 0, _SLICE, 0, 0)
        if _libc.syscall(call, thread, wish, 0) == 0:
            return
    os.sched_setscheduler(thread, policy, os.sched_param(0))


def _can_come_back(base: int) -> bool:
    """Tried in a thread of its own: whether a lowered thread may be raised again."""
    found: list[bool] = []

    def attempt() -> None:
        me, policy = threading.get_native_id(), os.sched_getscheduler(0)
        try:
            os.setpriority(os.PRIO_PROCESS, me, LOWEST)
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
