"""Puts the standard library on the simulated kernel: clocks, threads, randomness, processes, signals and file locks.

Files are real, so their modification times do not follow the virtual clock.
"""

import _thread
import collections
import dataclasses
import fcntl
import os
import pathlib
import queue
import random
import select
import signal
import struct
import sys
import threading
import time
import weakref
from concurrent import futures

from tests.site.kernel import Local, Lock, Thread, kernel, wait_for
from tests.site.loop import pidfd_open, serial_hash

UNIX_EPOCH = 1_700_000_000
CORES = 128
ZOMBIE_SECONDS = 0.1
"""torchrun polls its workers this often, so `baftd run` only sometimes sees which signal has killed one."""

real_cpu_time = time.process_time


def replace(owner, **values):
    """Set attributes that must exist, so that a renamed one does not silently stay real."""
    for name, value in values.items():
        getattr(owner, name)
        setattr(owner, name, value)


def install():
    """Replace the interfaces for good. Call this before baftd is imported, since it binds some of them."""
    assert "baftd" not in sys.modules
    sys.modules["baft_client._engine"] = None  # the native engine has real threads and reads the real clock
    _install_time()
    _install_threads()
    _install_randomness()
    _install_file_locks()
    _install_processes()


def _install_time():
    def now():
        return kernel.now

    def wall_time():
        node = kernel.process.node if kernel.thread else None
        return UNIX_EPOCH + kernel.now + (node.clock_offset if node else 0.0)

    def cpu_time():
        return kernel.now * 1e-6

    replace(time, monotonic=now, perf_counter=now, monotonic_ns=lambda: int(kernel.now * 1e9), sleep=kernel.sleep)
    replace(time, time=wall_time, thread_time=cpu_time, process_time=cpu_time)
    replace(time, thread_time_ns=lambda: int(cpu_time() * 1e9), process_time_ns=lambda: int(cpu_time() * 1e9))
    replace(threading, _time=now)
    replace(queue, time=now)


def _install_threads():
    replace(threading, Thread=Thread, Lock=Lock, _allocate_lock=Lock, RLock=threading._PyRLock, local=Local)
    replace(threading, current_thread=lambda: kernel.thread, main_thread=lambda: kernel.process.main_thread)
    replace(threading, get_ident=lambda: kernel.thread.ident if kernel.thread else 0)
    Thread.__hash__ = threading.Event.__hash__ = futures.Future.__hash__ = serial_hash
    replace(_thread, start_new_thread=lambda target, args: Thread(target, args=args).start())
    replace(sys, _current_frames=_current_frames)
    replace(queue, SimpleQueue=queue._PySimpleQueue)
    replace(os, sched_getaffinity=lambda pid: set(range(CORES)), sched_setscheduler=_ignore, setpriority=_ignore)


def _current_frames():
    """Return where the other threads of this process are blocked. The simulated kernel stands for native code."""
    frames = {}
    for ident, thread in kernel.process.threads.items():
        frame = thread.greenlet.gr_frame if thread.greenlet else None
        while frame is not None and frame.f_globals is wait_for.__globals__:
            frame = frame.f_back
        if frame is not None:
            frames[ident] = frame
    return frames


def _ignore(*args, **kwargs):
    """Stand in for a call whose effect is not simulated."""


def _install_randomness():
    entropy, seed = random.Random(kernel.random.random()), random.Random.seed
    replace(random, _urandom=entropy.randbytes)
    replace(random.Random, seed=lambda self, value=None: seed(self, entropy.random() if value is None else value))
    random.seed(entropy.random())


def _install_file_locks():
    """Make locks belong to simulated processes, whose exit releases them."""
    real_flock, real_close = fcntl.flock, os.close

    def flock(fd, operation):
        real_flock(fd, operation)
        kernel.process.resources[fd] = lambda: real_close(fd)

    def lockf(fd, operation, length, start):
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("@hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, start, length, 0))
        kernel.process.resources[fd] = lambda: real_close(fd)

    def close(fd):
        if kernel.thread:
            kernel.process.resources.pop(fd, None)
        real_close(fd)

    replace(fcntl, flock=flock, lockf=lockf)
    replace(os, close=close)


def _kill(pid, number):
    if pid == os.getpid():  # a trainer has restored the default action through libc
        kernel.process.exit(-number)
    kernel.processes[pid].send_signal(number)


def _set_handler(number, handler):
    previous, kernel.process.handlers[number] = signal.getsignal(number), handler
    return previous


def _stat_fields(pid):
    process = kernel.processes.get(pid)
    if process is None or (not process.alive and kernel.now > process.exited_at + ZOMBIE_SECONDS):
        return None
    if not process.alive:  # with PF_EXITING, and its wait status
        return [b"Z", *[b"1"] * 5, b"4", *[b"1"] * 42, b"%d" % max(-process.status, process.status << 8)]
    parent = process.parent.pid if process.parent and process.parent.alive else 1
    return [b"T" if process.stopped else b"S", b"%d" % parent, *[b"1"] * 50]


def _select(readable, writable, exceptional, timeout):
    ready = wait_for(lambda: [one for one in readable if one.is_readable()], [one.changed for one in readable], timeout)
    return ready, [], []


def _install_processes():
    replace(os, getpid=lambda: kernel.process.pid if kernel.thread else 0, kill=_kill)
    replace(signal, signal=_set_handler, getsignal=lambda number: kernel.process.handlers.get(number, signal.SIG_DFL))
    replace(signal, pthread_sigmask=_ignore, valid_signals=set, set_wakeup_fd=lambda fd, **_: 0)  # 0: it is taken
    replace(select, select=_select)

    from baftd.system import cgroups, procfs, syscalls

    replace(cgroups, levels=lambda *_: ())
    replace(procfs, stat_fields=_stat_fields)
    replace(syscalls, pidfd_open=pidfd_open)


def separate_processes():
    """Give each process its own copy of the state that baftd keeps per process."""
    from baft_client import session
    from baft_client.process import _work_between_steps, fork_hooks, run_reporter, sigterm
    from baftd.daemon.runtime import priority
    from baftd.memory.processes import ProcessHandle

    replace(ProcessHandle, alive=lambda self: kernel.processes[self.pid].alive, close=_ignore)
    replace(run_reporter, has_crashed=lambda: sys.exc_info()[1] is not None)
    replace(priority, _can_raise_priority=lambda base: True)
    replace(priority.ThreadPriorities, _change=_ignore)
    kernel.private_globals += [
        (vars(os), "environ", dict),
        (vars(sigterm), "_process", lambda: None),
        (vars(fork_hooks), "_sessions", weakref.WeakSet),
        (vars(_work_between_steps), "_noted", int),
        (vars(session), "_stages", collections.Counter),
    ]


class _PerProcess(dict):
    """Replaces a module's dictionary, so that no simulated process sees what another has left there."""

    def __setitem__(self, key, value):
        super().__setitem__((kernel.process, key), value)

    def pop(self, key, default):
        return super().pop((kernel.process, key), default)


def trust_file_systems():
    """Save the real time that baftd spends on guarding against broken file systems, which the site does not have."""
    from baftd.daemon.host.watcher import HostWatcher
    from baftd.supervision import rank_file
    from baftd.system import deadline

    def start(watcher, checks, real=HostWatcher.start):
        real(watcher, [dataclasses.replace(one, interval=30) if "_dir" in one.dependency else one for one in checks])

    replace(HostWatcher, start=start)
    replace(rank_file, call_with_deadline=lambda key, function, timeout: function())
    replace(deadline, _overdue=_PerProcess())


def stabilize_hashes():
    """Give `serial_hash` to the imported classes of baftd that hash by address."""
    pathlib.PurePath.__hash__ = lambda path: hash(path.name)  # the site's directory differs between runs
    for name, module in list(sys.modules.items()):
        for value in vars(module).values() if name.startswith("baft") and module else ():
            is_own_class = isinstance(value, type) and value.__module__ == name
            if is_own_class and value.__hash__ is object.__hash__ and value.__dictoffset__:
                value.__hash__ = serial_hash
